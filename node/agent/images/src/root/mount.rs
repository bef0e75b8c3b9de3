//! Mounts a writable copy of an image's files. Everything here blocks.

use std::io;
use std::path::Path;

use containerd_api::types::Mount;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use sandkeeper_agent_base::overlay::with_own_directory;

use crate::store::local::Layers;

/// The option of an overlay that lists its layers.
const LAYERS: &str = "lowerdir=";

/// The files of an image in either kind of store.
pub(super) enum Snapshot {
    Containerd(Vec<Mount>),
    Local(Layers),
}

impl Snapshot {
    /// Mounts it at `target`. The changes may be kept in the directory that this covers.
    pub(super) fn mount(&self, target: &Path) -> io::Result<()> {
        match self {
            Self::Containerd(mounts) => mount(mounts, target),
            Self::Local(layers) => with_own_directory(|| layers.scratch_overlay(target)?.mount(target)),
        }
    }
}

fn mount(mounts: &[Mount], target: &Path) -> io::Result<()> {
    let [mount] = mounts else {
        return Err(io::Error::other("the snapshotter is not supported; use overlayfs"));
    };
    let source = Some(mount.source.as_str());
    let kind = Some(mount.r#type.as_str());
    if mount.r#type == "bind" {
        return Ok(nix::mount::mount(source, target, kind, MsFlags::MS_BIND, None::<&str>)?);
    }
    let (base, options) = shorten(&mount.options);
    let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    let target = std::path::absolute(target)?;
    with_own_directory(|| {
        std::env::set_current_dir(base)?;
        Ok(nix::mount::mount(source, &target, kind, flags, Some(options.as_str()))?)
    })
}

/// Unmounts `target`, if anything is mounted there.
pub(super) fn unmount(target: &Path) -> io::Result<()> {
    match umount2(target, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The directory that contains all layers, and the options with the layers relative to it. The kernel reads only one
/// page of options, which holds about 50 absolute paths.
fn shorten(options: &[String]) -> (&Path, String) {
    let listed = options.iter().filter_map(|option| option.strip_prefix(LAYERS));
    let layers: Vec<&Path> = listed.flat_map(|list| list.split(':')).map(Path::new).collect();
    let mut candidates = layers.first().into_iter().flat_map(|layer| layer.ancestors().skip(1));
    let base = candidates.find(|base| layers.iter().all(|layer| layer.starts_with(base)));
    let base = base.unwrap_or(Path::new("/"));
    let relative = layers.iter().map(|layer| layer.strip_prefix(base).unwrap_or(layer).to_string_lossy());
    let shortened = format!("{LAYERS}{}", relative.collect::<Vec<_>>().join(":"));
    let options = options.iter().map(|option| if option.starts_with(LAYERS) { &shortened } else { option });
    (base, options.map(String::as_str).collect::<Vec<_>>().join(","))
}
