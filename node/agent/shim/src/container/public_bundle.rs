//! Bundles that the root of a user namespace can use, who cannot enter the agent's directories.
//!
//! gVisor opens the sources of bind mounts as the container's root, so each source is bound to a public path first. Hooks
//! read `config.json` as that user. Only the launcher's mount namespace has these mounts.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, chown};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use serde_json::Value;

use crate::SandboxDir;

const DIR: &str = "/run/sandkeeper-bundle";
const CONFIG: &str = "config.json";

/// Returns the directory of a bundle that is like `bundle`, but has only public sources.
pub(super) fn create(bundle: &SandboxDir) -> io::Result<&'static Path> {
    let dir = mount_dir()?;
    let mut config: Value = serde_json::from_slice(&fs::read(bundle.oci_config())?)?;
    if config["root"]["readonly"] == true {
        // gVisor's remount drops `nodev`, which a user namespace may not do. It opens no device of the root file system.
        let root = config["root"]["path"].as_str().unwrap_or_default();
        mount(None::<&str>, root, None::<&str>, MsFlags::MS_REMOUNT | MsFlags::MS_BIND, None::<&str>)?;
    }
    let binds = config["mounts"].as_array_mut().into_iter().flatten().filter(|entry| entry["type"] == "bind");
    for (number, entry) in binds.enumerate() {
        let source = bundle.path().join(entry["source"].as_str().unwrap_or_default());
        let target = dir.join(number.to_string());
        if source.is_dir() {
            fs::create_dir(&target)?;
        } else {
            File::create(&target)?;
        }
        // gVisor's own mount decides whether the mounts below the source are visible.
        mount(Some(&source), &target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
        entry["source"] = target.to_string_lossy().into();
    }
    write_config(dir, &serde_json::to_vec(&config)?)?;
    Ok(dir)
}

/// Returns the directory of a copy of `bundle` that the host id `root` can read.
pub(super) fn for_hooks(bundle: &SandboxDir, root: u32) -> io::Result<&'static Path> {
    let dir = mount_dir()?;
    write_config(dir, &fs::read(bundle.oci_config())?)?;
    chown(dir.join(CONFIG), Some(root), Some(root))?;
    Ok(dir)
}

fn mount_dir() -> io::Result<&'static Path> {
    let dir = Path::new(DIR);
    fs::create_dir_all(dir)?;
    mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=711"))?;
    Ok(dir)
}

fn write_config(dir: &Path, config: &[u8]) -> io::Result<()> {
    File::options().write(true).create_new(true).mode(0o600).open(dir.join(CONFIG))?.write_all(config)
}
