//! Converts the upper directory of an overlay to an OCI layer.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use flate2::write::GzEncoder;
use sandkeeper_dockerfile::digest::Digesting;
use sandkeeper_dockerfile::files::{compress, decompress, walk};
use sandkeeper_dockerfile::image::{GZIP_LAYER_TYPE, LAYER_TYPE};
use sandkeeper_dockerfile::references::Descriptor;
use serde::{Deserialize, Serialize};

use super::archive::max_unpacked;
use super::pack::{PackHost, PackOptions, Packer};
use crate::host::Host;

/// The overhead that an agent adds to a layer's unpacked size for each entry, besides the content.
const ENTRY_BYTES: u64 = 4_096;
/// The most entries that an agent unpacks from one layer, besides the root.
const MAX_ENTRIES: u64 = 4_999_999;
/// The bytes between two checks for cancellation and disk space.
const STEP_BYTES: u64 = 4 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub(crate) blob: Descriptor,
    /// The digest of the uncompressed stream.
    pub(crate) diff_id: String,
    /// In RFC 3339 format.
    pub(crate) created: String,
}

/// Writes the changes in `upper` to the new file `blob`. Returns `None` if there are none.
pub(crate) fn write_layer(upper: &Path, blob: &Path, host: PackHost<'_>) -> io::Result<Option<Layer>> {
    if upper.read_dir()?.next().is_none() {
        return Ok(None);
    }
    let options = PackOptions { host: Some(host), ..PackOptions::default() };
    let fill = |packer: &mut Packer<'_>| {
        walk(upper, &mut |path, node| packer.add_change(path, node, host.is_opaque(node)).map(|()| true))
    };
    write_archive(blob, options, fill).map(Some)
}

/// Writes the entries that `fill` adds to the new file `blob`, compressed.
pub(crate) fn write_archive(
    blob: &Path,
    options: PackOptions<'_>,
    fill: impl FnOnce(&mut Packer<'_>) -> io::Result<()>,
) -> io::Result<Layer> {
    let mut out = Digesting::new(compress(Digesting::new(File::create_new(blob)?))?);
    let mut packer = Packer::new(&mut out, options);
    fill(&mut packer)?;
    let entries = packer.entries;
    packer.finish()?;
    let created = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    let stream = out.descriptor(LAYER_TYPE);
    let blob = out.inner.finish()?.descriptor(LAYER_TYPE);
    check_expansion(stream.size, entries, blob.size)?;
    Ok(Layer { diff_id: stream.digest, blob, created })
}

/// Writes the layer in the file `from` to the new file `to`, with gzip. The same layer gives the same bytes.
pub(crate) fn write_gzip(from: &Path, to: &Path, host: &dyn Host) -> io::Result<Descriptor> {
    let mut stream = decompress(from)?;
    let size = from.metadata()?.len();
    let mut bytes = 0;
    let mut out = GzEncoder::new(Digesting::new(File::create_new(to)?), flate2::Compression::new(3));
    loop {
        host.check(STEP_BYTES)?;
        match io::copy(&mut stream.by_ref().take(STEP_BYTES), &mut out)? {
            0 => break,
            copied => bytes += copied,
        }
        check_expansion(bytes, 0, size)?;
    }
    let blob = out.finish()?.descriptor(GZIP_LAYER_TYPE);
    check_expansion(bytes, 0, blob.size)?;
    Ok(blob)
}

/// Rejects a layer that agents would refuse to unpack.
fn check_expansion(bytes: u64, entries: u64, compressed: u64) -> io::Result<()> {
    if entries > MAX_ENTRIES {
        return Err(io::Error::other(format!("it has more than {MAX_ENTRIES} entries; divide the step")));
    }
    let limit = max_unpacked(compressed);
    if bytes + entries * ENTRY_BYTES > limit {
        return Err(io::Error::other(format!(
            "it expands beyond {} MiB, the limit for its compressed size; divide the step, or create large empty files \
             when the sandbox starts",
            limit >> 20
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_that_agents_would_refuse_is_rejected() {
        check_expansion(5 << 30, 1, 1 << 30).unwrap();
        check_expansion(5 << 30, MAX_ENTRIES, 1 << 30).unwrap();
        check_expansion(5 << 30, MAX_ENTRIES + 1, 1 << 30).unwrap_err();
        check_expansion(5 << 30, 1, 1 << 20).unwrap_err();
        check_expansion(1 << 30, 1 << 20, 1 << 20).unwrap_err();
    }
}
