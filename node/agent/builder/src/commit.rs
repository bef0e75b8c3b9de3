//! Adds the writable layer of a container to its image.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::digest::Digesting;
use crate::files::{PackHost, write_layer};
use crate::host::{BaseImage, Container, Descriptor};
use crate::image::{self, CONFIG_TYPE, Lineage, MANIFEST_TYPE, MAX_LAYERS, Metadata};

/// Writes the new blobs of the image into the empty directory `dir`, and returns them. The manifest comes last. Blocks.
///
/// # Errors
/// If the files cannot be read or written, or do not fit into an image.
pub fn commit(
    base: &BaseImage,
    container: &Container<'_>,
    dir: &Path,
) -> io::Result<Vec<(Descriptor, PathBuf)>> {
    if base.layers.len() >= MAX_LAYERS {
        return Err(io::Error::other(format!(
            "its image has the limit of {MAX_LAYERS} layers, and each fork of a fork adds one; use a disk"
        )));
    }
    let metadata: Metadata = serde_json::from_slice(&base.config)?;
    let mut lineage: Lineage = serde_json::from_slice(&base.config)?;
    let (mut layers, mut blobs, path) = (base.layers.clone(), Vec::new(), dir.join("layer"));
    if let Some(layer) = write_layer(container.upper, &path, PackHost::Container(container))? {
        lineage.created = Some(layer.created);
        lineage.push("sandkeeper fork", Some(layer.diff_id));
        layers.push(layer.blob.clone());
        blobs.push((layer.blob, path));
    }
    let write = |name: &str, media_type: &str, text: String| {
        let mut file = Digesting::new(File::create_new(dir.join(name))?);
        file.write_all(text.as_bytes())?;
        io::Result::Ok((file.descriptor(media_type), dir.join(name)))
    };
    let config = write("config", CONFIG_TYPE, image::configuration(&metadata, &lineage))?;
    let manifest = write("manifest", MANIFEST_TYPE, image::manifest(&config.0, layers, &BTreeMap::new()))?;
    blobs.extend([config, manifest]);
    Ok(blobs)
}
