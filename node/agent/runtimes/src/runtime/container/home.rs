//! Prepares a container's home: the image's files for a new one, and the parents of the mount points in it.

use std::path::{Path, PathBuf};

use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_agent_base::userns::{FIRST_HOST_ID, IdMap};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::home::{self, Source};
use sandkeeper_supervisor::home_owner;
use serde_json::Value;

use super::inputs::Inputs;
use super::user::User;
use crate::runtime::images::image_variables;

/// Does nothing to a home that has files. A failure is logged, and never fails the start. `layers`: those of the image,
/// the uppermost first. `ids`: the agent's, with which volumes are stored.
pub(in crate::runtime) async fn fill(sandbox: &SandboxSpec, inputs: &Inputs, layers: &[PathBuf], ids: IdMap) {
    let volume = inputs.binds.iter().find(|volume| volume.spec.kind == VolumeKind::Home);
    // Saved memory needs its files unchanged.
    let Some(volume) = volume.filter(|_| sandbox.restore.is_none()) else { return };
    let directory = volume.source.clone();
    let layers = layers.to_vec();
    let name = inputs.as_docker.user_name(&inputs.image.config);
    let variables = image_variables(&inputs.image.config);
    let filled = blocking(move || {
        let user = User::of_image(&name, &layers).map_err(|error| error.reason)?;
        let of_image = variables.iter().rev().find_map(|variable| variable.strip_prefix("HOME="));
        let source = Source {
            layers: &layers,
            home: Path::new(of_image.unwrap_or(&user.home)),
            uid: user.uid,
            gid: user.gid,
            // Layers have host ids unless they are idmapped.
            stored_id: &|id| ids.host(id.checked_sub(FIRST_HOST_ID).unwrap_or(id)),
        };
        home::fill(&directory, &source).map_err(|error| error.to_string())
    });
    let sandbox_id = &sandbox.sandbox_id;
    match filled.await {
        Ok(left_out) if left_out.is_empty() => {}
        Ok(left_out) => {
            tracing::warn!(
                sandbox_id,
                entries = left_out.len(),
                "some of an image's files do not fit into a new home"
            );
        }
        Err(error) => tracing::warn!(sandbox_id, error, "cannot copy an image's files into a new home"),
    }
}

/// Call it after [`fill`], once the home has its owner. A failure is logged, and never fails the start.
pub(in crate::runtime) async fn create_parents(
    sandbox: &SandboxSpec,
    inputs: &Inputs,
    spec: &Value,
    ids: IdMap,
) {
    let volume = inputs.binds.iter().find(|volume| volume.spec.kind == VolumeKind::Home);
    let Some(volume) = volume.filter(|_| sandbox.restore.is_none()) else { return };
    let directory = volume.source.clone();
    let mounts = spec["mounts"].as_array().into_iter().flatten();
    let paths: Vec<PathBuf> =
        mounts.filter_map(|mount| Some(mount["destination"].as_str()?.into())).collect();
    let create = move |path: &PathBuf| home_owner::create_parents(&directory, path, ids.host(0));
    if let Err(error) = blocking(move || paths.iter().try_for_each(create)).await {
        tracing::warn!(sandbox_id = sandbox.sandbox_id, %error, "cannot create the parents of a mount point in a home");
    }
}
