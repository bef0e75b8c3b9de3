//! Decides whether a container starts before its cluster image is downloaded.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::metrics::ON_DEMAND;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::{Image, Images, is_placeholder};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::profile;
use sandkeeper_supervisor::trust::BUNDLE;

use super::layers::{locate, path_of, read_bytes};
use crate::runtime::images::{StartError, ensure, image_variables};
use crate::runtime::waiting::Waiting;

/// An image, and why it is not loaded on demand.
pub(super) struct Obtained {
    pub(super) image: Arc<Image>,
    pub(super) whole_reason: Option<String>,
}

impl Obtained {
    pub(super) fn whole(image: Arc<Image>, reason: impl Into<String>) -> Self {
        Self { image, whole_reason: Some(reason.into()) }
    }
}

impl From<Arc<Image>> for Obtained {
    fn from(image: Arc<Image>) -> Self {
        Self { image, whole_reason: None }
    }
}

/// The sandbox's cluster image, which is unpacked whole unless it can be loaded on demand.
pub(super) async fn obtain(
    waiting: &Waiting,
    images: &Images,
    sandbox: &SandboxSpec,
) -> Result<Obtained, StartError> {
    let name = sandbox.stored_image();
    let reason = match waiting.unless_given_up(&sandbox.sandbox_id, try_on_demand(images, sandbox)).await {
        Some(Ok(image)) => {
            ON_DEMAND.starts.inc();
            return Ok(image.into());
        }
        Some(Err(reason)) => reason,
        // `ensure` reports the cancellation.
        None => String::new(),
    };
    let image = ensure(waiting, images, sandbox, name).await?;
    ON_DEMAND.fallbacks.inc();
    Ok(Obtained::whole(image, sandbox.for_user(&reason)))
}

/// The error is the reason, for users.
async fn try_on_demand(images: &Images, sandbox: &SandboxSpec) -> Result<Arc<Image>, String> {
    if let Some(reason) = obstacle(sandbox) {
        return Err(reason.to_owned());
    }
    let image = images.ensure_on_demand(&sandbox.namespace, sandbox.stored_image()).await;
    let image = image.map_err(|fallback| fallback.to_string())?;
    let layers = images.layers(&image).await.map_err(|error| error.to_string())?;
    let sandbox = sandbox.clone();
    let variables = image_variables(&image.config);
    let needs_contents =
        move || layers.is_some_and(|layers| reads_placeholder(&sandbox, &variables, &layers.lower));
    if blocking(needs_contents).await {
        return Err("its accounts or certificates are in unusual places".to_owned());
    }
    Ok(image)
}

fn obstacle(sandbox: &SandboxSpec) -> Option<&'static str> {
    let obstacles = [
        // An overlay cannot be idmapped.
        (sandbox.nesting(), "the sandbox may run containers"),
        // CRIU identifies open and mapped files by their device and inode.
        (sandbox.saves_memory(), "the sandbox can save its memory"),
        // Linux stacks at most two overlays.
        (sandbox.may_run_cases, "the sandbox may run a judge's cases"),
        // Copying them needs the whole image, for which an agent that is about to leave may have no time or space.
        (sandbox.keeps_files(), "the sandbox keeps its files"),
        // The agent copies the image's files into it.
        (sandbox.home().is_some(), "the sandbox has a home"),
    ];
    obstacles.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Whether a file that the agent reads from the unmounted layers is a placeholder. An index has the usual ones whole. Blocks.
fn reads_placeholder(sandbox: &SandboxSpec, variables: &[String], layers: &[PathBuf]) -> bool {
    let found = Cell::new(false);
    let read = |path: &str| {
        if locate(layers, Path::new(path)).first().is_some_and(|file| is_placeholder(&path_of(file))) {
            found.set(true);
        }
        read_bytes(layers, path)
    };
    let script = format!("{}/{}", profile::DIRECTORY, profile::SCRIPT);
    for path in ["/etc/passwd", "/etc/group", "/etc/profile", &script] {
        read(path);
    }
    if let Some(trust) = sandbox.trust(variables) {
        trust.contents(BUNDLE, read);
    }
    found.get()
}
