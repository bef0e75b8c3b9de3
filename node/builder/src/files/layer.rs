//! Converts the upper directory of an overlay to an OCI layer.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::archive::compress;
use super::pack::{PackOptions, Packer};
use super::walk::walk;
use crate::digest::Digesting;
use crate::host::{Descriptor, Host};
use crate::image::LAYER_TYPE;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub(crate) blob: Descriptor,
    /// The digest of the uncompressed stream.
    pub(crate) diff_id: String,
    /// In RFC 3339 format.
    pub(crate) created: String,
}

/// Writes the changes in `upper` to the new file `blob`. Returns `None` if there are none.
pub(crate) fn write_layer(upper: &Path, blob: &Path, host: &dyn Host) -> io::Result<Option<Layer>> {
    if upper.read_dir()?.next().is_none() {
        return Ok(None);
    }
    let opaque = if host.is_rootless() { "user.overlay.opaque" } else { "trusted.overlay.opaque" };
    let mut out = Digesting::new(compress(Digesting::new(File::create_new(blob)?))?);
    let mut packer = Packer::new(&mut out, PackOptions { host: Some(host), ..PackOptions::default() });
    walk(upper, &mut |path, node| {
        if node.metadata.file_type().is_char_device() && node.metadata.rdev() == 0 {
            let mut whiteout = OsString::from(".wh.");
            whiteout.extend(path.file_name());
            return packer.add_marker(&path.with_file_name(whiteout)).map(|()| false);
        }
        packer.add(path, node)?;
        let mut value = [0_u8];
        if node.metadata.is_dir()
            && rustix::fs::lgetxattr(&node.path, opaque, &mut value[..]).is_ok()
            && value == *b"y"
        {
            packer.add_marker(&path.join(".wh..wh..opq"))?;
        }
        Ok(true)
    })?;
    packer.finish()?;
    let created = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    Ok(Some(Layer { diff_id: out.digest(), blob: out.inner.finish()?.descriptor(LAYER_TYPE), created }))
}
