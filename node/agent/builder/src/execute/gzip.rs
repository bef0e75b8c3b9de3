//! Converts layers to gzip for clients that cannot read zstd. Steps have the same cache entries for either compression.

use std::io;
use std::path::Path;
use std::sync::Arc;

use sandkeeper_dockerfile::image::GZIP_LAYER_TYPE;
use sandkeeper_dockerfile::references::Descriptor;

use super::workspace::Workspace;
use crate::cache::{Entry, Value};
use crate::files::write_gzip;

/// A layer with gzip.
pub(super) struct Converted {
    pub(super) blob: Descriptor,
    /// Holds the blob's file.
    pub(super) entry: Arc<Entry>,
}

/// Converts a layer, unless the cache has the result. Without `file`, the layer is a blob of the namespace.
pub(super) fn convert(
    layer: &Descriptor,
    file: Option<&Path>,
    workspace: Workspace<'_>,
) -> io::Result<Converted> {
    let Workspace { host, cache, .. } = workspace;
    let key = workspace.key("gzip", &layer.digest)?;
    let entry = if let Some(entry) = cache.get(&key) {
        entry
    } else {
        let fetched = workspace.scratch()?;
        let converted = workspace.scratch()?;
        if file.is_none() {
            host.fetch_blob(&layer.digest, &fetched.blob())?;
        }
        let blob = write_gzip(file.unwrap_or(&fetched.blob()), &converted.blob(), host)?;
        cache.put(key, converted, Value::Digest(blob.digest), false)?
    };
    let Value::Digest(digest) = entry.value() else {
        return Err(io::Error::other("the build cache has an invalid entry"));
    };
    let digest = digest.clone();
    let size = entry.blob().metadata()?.len();
    Ok(Converted { blob: Descriptor { media_type: GZIP_LAYER_TYPE.to_owned(), digest, size }, entry })
}
