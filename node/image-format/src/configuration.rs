//! Parses an image's configuration, within the limits of agents.

use oci_spec::image::{Digest, ImageConfiguration};
use sandkeeper_vocabulary::labels;
use serde_json::{Value, json};

use crate::error::FormatError;

/// The largest configuration that is used, in bytes. Typical ones have about 10 KiB.
const MAX_CONFIGURATION_BYTES: u64 = 1 << 20;
/// The most layers of an image. overlayfs mounts no more.
const MAX_LAYERS: usize = 500;

/// Parses the configuration of an image whose manifest has `listed` layers. The error says why no agent can run it.
pub fn parse_configuration(bytes: &[u8], listed: usize) -> Result<ImageConfiguration, FormatError> {
    check_configuration(bytes.len() as u64)?;
    let mut config: ImageConfiguration = serde_json::from_slice(bytes)
        .map_err(|error| FormatError(format!("cannot parse the image configuration: {error}")))?;
    let diff_ids = config.rootfs().diff_ids();
    if diff_ids.len() != listed {
        return Err(FormatError(format!(
            "the manifest lists {listed} layers, but the configuration lists {}",
            diff_ids.len()
        )));
    }
    if listed > MAX_LAYERS {
        return Err(FormatError(format!("the image has {listed} layers (limit {MAX_LAYERS})")));
    }
    // The first one becomes the key of a layer.
    if diff_ids.iter().any(|id| id.parse::<Digest>().is_err()) {
        return Err(FormatError("the configuration lists a layer with an invalid digest".to_owned()));
    }
    keep_docker_fields(&mut config, bytes);
    Ok(config)
}

/// See [`labels::DOCKER_FIELDS`].
fn keep_docker_fields(image: &mut ImageConfiguration, bytes: &[u8]) {
    let Some(mut config) = image.config().clone() else { return };
    let document: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let fields =
        json!({ "Healthcheck": document["config"]["Healthcheck"], "Shell": document["config"]["Shell"] });
    config.labels_mut().get_or_insert_default().insert(labels::DOCKER_FIELDS.to_owned(), fields.to_string());
    image.set_config(Some(config));
}

/// Checks the size of a configuration, whose content goes into the container's record.
pub fn check_configuration(bytes: u64) -> Result<(), FormatError> {
    if bytes > MAX_CONFIGURATION_BYTES {
        return Err(FormatError(format!(
            "the image configuration has {bytes} bytes (limit {MAX_CONFIGURATION_BYTES})"
        )));
    }
    Ok(())
}
