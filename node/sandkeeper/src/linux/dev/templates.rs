//! `dev --install`: builds the templates that the cluster lacks, and gets them ready for the first create.
//!
//! Each build leaves a stamp with two digests: of the recipe, and of the flags with the resulting image. A template is
//! rebuilt if only the first differs, so an upgrade never replaces what the user has customized.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use sandkeeper_async::blocking;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{note, note_error, warning, with_progress};
use sandkeeper_client::{Client, ClientError, v1};
use sandkeeper_commands::template::build::find;
use sandkeeper_commands::template::install::Caller;
use sandkeeper_gateway::builtin;
use sandkeeper_pki::fingerprint;
use tokio::time::{sleep, timeout};

use super::DevArgs;
use super::layout::Layout;

const NAMESPACE: &str = "default";
/// How long the first sandbox of a template may take to start.
const FIRST_START: Duration = Duration::from_mins(5);
/// How long a pool may report a problem. After a restart, it briefly reports that the agents are cordoned.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);
const UNPACKING: &str = "Unpacking the image and starting it";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Installs the templates, and rebuilds those that another version of `dev` has built.
pub async fn install(args: &DevArgs, client: &Client, layout: &Layout) -> Result<(), CliError> {
    for name in &args.install {
        if let Some(image) = installed_image(client, name).await? {
            if !is_outdated(args, layout, name, &image).await? {
                note(format!(
                    "Template {name} is already installed. `sandkeeper template install {name}` rebuilds it."
                ));
                continue;
            }
            note(format!("Rebuilding template {name}, which another version of Sandkeeper has built."));
            if let Err(error) = Box::pin(build(args, client, layout, name)).await {
                note_error(&error.message().unwrap_or_default());
                warning(&format!(
                    "cannot rebuild template {name}; using the existing one until the next start"
                ));
                continue;
            }
        } else {
            let keep =
                if args.data_dir.is_some() { "" } else { " Add --data-dir to keep it for the next start." };
            note(format!("Installing template {name}.{keep}"));
            Box::pin(build(args, client, layout, name)).await?;
        }
        if args.warm_min.unwrap_or_default() == 0 {
            note(format!("Starting template {name} once, so that its image is unpacked."));
            if let Err(error) = with_progress(UNPACKING, start_once(client, name)).await {
                warning(&format!("cannot start a sandbox of template {name}: {error}"));
            }
        }
    }
    // The pools come last, so that they take no capacity from the builds.
    let Some(warm_min) = args.warm_min else { return Ok(()) };
    for name in &args.install {
        let request = v1::UpdateTemplateRequest {
            r#ref: Some(v1::TemplateRef { namespace: NAMESPACE.to_owned(), name: name.clone() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["warm_min".to_owned()] }),
            warm_min,
            ..Default::default()
        };
        Box::pin(client.update_template(request)).await?;
    }
    for name in args.install.iter().filter(|_| warm_min > 0) {
        note(format!("Waiting for a warm instance of {name}."));
        let warm = timeout(FIRST_START, with_progress(UNPACKING, until_warm(client, name))).await;
        if let Err(error) = warm.context("it is still starting").flatten() {
            warning(&format!(
                "template {name} has no warm instance: {error}; see `sandkeeper template get {name}`"
            ));
        }
    }
    Ok(())
}

async fn build(args: &DevArgs, client: &Client, layout: &Layout, name: &str) -> Result<(), CliError> {
    let began = Instant::now();
    let request = args.install_flags.prepare(name, client, NAMESPACE).await?;
    let caller = Caller::Dev { log_file: layout.logs().join(format!("build-{name}.log")) };
    Box::pin(args.install_flags.build(client, request, caller)).await?;
    note(format!("Built template {name} in {}.", human::duration(began.elapsed())));
    let image = installed_image(client, name).await?.unwrap_or_default();
    let path = stamp_file(layout, name);
    let text = stamp(args, name, &image)?.join(" ");
    blocking(move || fs::write(&path, text).with_context(|| format!("cannot write {}", path.display())))
        .await?;
    Ok(())
}

fn stamp_file(layout: &Layout, name: &str) -> PathBuf {
    layout.root().join(format!("template-{name}.stamp"))
}

fn stamp(args: &DevArgs, name: &str, image: &str) -> Result<[String; 2], CliError> {
    let recipe = builtin::find(name).and_then(|template| template.build_request(None, Vec::new()).recipe);
    let recipe = recipe.unwrap_or_default().dockerfile + env!("CARGO_PKG_VERSION");
    Ok([recipe, args.install_flags.inputs()? + image].map(|text| fingerprint(text.as_bytes())))
}

async fn is_outdated(args: &DevArgs, layout: &Layout, name: &str, image: &str) -> Result<bool, CliError> {
    let path = stamp_file(layout, name);
    let kept = blocking(move || fs::read_to_string(path)).await.unwrap_or_default();
    let [recipe, result] = stamp(args, name, image)?;
    Ok(kept.ends_with(&result) && !kept.starts_with(&recipe))
}

async fn installed_image(client: &Client, name: &str) -> Result<Option<String>, CliError> {
    let Some(template) = find(client, NAMESPACE, name).await? else { return Ok(None) };
    let image = template.spec.unwrap_or_default().image;
    if image.is_empty() {
        return Err(CliError::Usage(format!(
            "cannot install {name}: the cluster has a template of that name without an image, whose sandboxes are \
             not isolated; use another --data-dir, or start without --install and run \
             `sandkeeper template install {name}`"
        )));
    }
    Ok(Some(image))
}

async fn until_warm(client: &Client, name: &str) -> anyhow::Result<()> {
    let mut stalled = Duration::ZERO;
    loop {
        let pool = find(client, NAMESPACE, name).await?.context("it was deleted")?.pool.unwrap_or_default();
        if pool.ready > 0 {
            return Ok(());
        }
        if pool.starting == 0 && !pool.problem.is_empty() {
            stalled += POLL_INTERVAL;
            if stalled >= PROBLEM_TIMEOUT {
                bail!("{}", pool.problem);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts a sandbox and terminates it. A user's first create could otherwise outlast the timeout of E2B's SDKs.
async fn start_once(client: &Client, template: &str) -> Result<(), ClientError> {
    let request = v1::CreateSandboxRequest {
        namespace: NAMESPACE.to_owned(),
        name: format!("{template}-first-start"),
        template: template.to_owned(),
        expiry: FIRST_START.try_into().ok().map(v1::create_sandbox_request::Expiry::Ttl),
        ..Default::default()
    };
    let sandbox_id =
        client.with_deadline(FIRST_START).create(request).await?.sandbox.unwrap_or_default().sandbox_id;
    let terminate = v1::TerminateSandboxRequest {
        r#ref: Some(v1::SandboxRef { sandbox_id, ..Default::default() }),
        termination_grace: Duration::ZERO.try_into().ok(),
        ..Default::default()
    };
    client.terminate(terminate).await.map(drop)
}
