//! Refuses a container whose links would redirect a mount onto or away from `/dev`, `/proc` or `/sys`. Everything here blocks.
//!
//! The OCI runtime trusts what it finds there. Through such links, the crun and runc of supported distributions can be made
//! to change the host's files (`docs/concepts/security.md`).

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{getxattr, readlinkat};
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::is_reserved;
use serde_json::Value;

use super::layers::{MAX_LINKS, entry, open_layers, path_of};

/// The deepest mount point. Each level holds a descriptor for each layer.
const MAX_DEPTH: usize = 64;
/// The attribute of a renamed directory, whose content the lower layers have under another name.
const REDIRECT: &str = "trusted.overlay.redirect";

/// A mount that the OCI runtime has made by the time of a later one.
struct Mounted {
    path: PathBuf,
    layers: Vec<PathBuf>,
    /// It is a host directory, in which others can replace a checked path with a link.
    is_shared: bool,
}

/// Follows the mounts of an OCI spec in their order. `root` has the layers of the root file system, the uppermost first.
/// `layers_of` gives those of a bind mount's source.
pub(in crate::runtime) fn check(
    spec: &Value,
    root: &[PathBuf],
    layers_of: impl Fn(&Path) -> Vec<PathBuf>,
) -> Result<(), SpecRefusal> {
    let top = open_layers(root);
    for name in ["dev", "proc", "sys"] {
        if entry(&top, name.as_ref()).first().is_some_and(|found| link_target(found).is_some()) {
            return Err(format!("/{name} is a link in the image; make it a directory").into());
        }
    }
    let mut mounted = Vec::new();
    for mount in spec["mounts"].as_array().into_iter().flatten() {
        let destination = Path::new(mount["destination"].as_str().unwrap_or_default());
        // Only the agent mounts anything there.
        if is_reserved(destination) {
            continue;
        }
        let path = resolve(destination, root, &mounted).map_err(|why| {
            format!("cannot mount {}: {why}; use a path without links", destination.display())
        })?;
        let has =
            |option: &str| mount["options"].as_array().is_some_and(|all| all.iter().any(|it| it == option));
        let layers = match mount["source"].as_str() {
            // It shows what it covers.
            _ if has("tmpcopyup") => continue,
            Some(source) if mount["type"] == "bind" => layers_of(source.as_ref()),
            _ => Vec::new(),
        };
        mounted.retain(|earlier: &Mounted| !earlier.path.starts_with(&path));
        // Only directories of the host are bound recursively, for the option `mount_hosts` or for a device.
        mounted.push(Mounted { path, layers, is_shared: has("rbind") });
    }
    Ok(())
}

/// Returns the path without links.
fn resolve(destination: &Path, root: &[PathBuf], mounted: &[Mounted]) -> Result<PathBuf, &'static str> {
    const RESERVED: &str = "a link leads from there to /, /dev, /proc or /sys";
    let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();
    let root = open_layers(root);
    // The names that remain to be followed, the next one last. The target of a link is pushed on top.
    let mut left = names(destination);
    let mut path = PathBuf::from("/");
    // For each level of `path`, its directory in every layer that has it.
    let mut entered: Vec<Vec<File>> = Vec::new();
    let mut links = 0;
    while let Some(name) = left.pop() {
        match name.as_bytes() {
            b"/" => {
                path = PathBuf::from("/");
                entered.clear();
            }
            b"." => {}
            b".." => {
                path.pop();
                entered.pop();
            }
            _ => {
                let next = path.join(&name);
                if is_reserved(&next) {
                    return Err(RESERVED);
                }
                let found = match mounted.iter().find(|mount| mount.path == next) {
                    Some(mount) if mount.is_shared => {
                        return Err("a link leads from there into a host directory");
                    }
                    Some(mount) => open_layers(&mount.layers),
                    None => entry(entered.last().unwrap_or(&root), &name),
                };
                if let Some(target) = found.first().and_then(link_target) {
                    links += 1;
                    left.extend(names(&target));
                } else if !left.is_empty() && found.iter().any(is_renamed) {
                    return Err("it is inside a directory of the image that was renamed");
                } else {
                    path = next;
                    entered.push(found);
                }
            }
        }
        if links > MAX_LINKS || entered.len() > MAX_DEPTH {
            return Err("it has more than 40 links or 64 levels");
        }
    }
    if is_reserved(&path) { Err(RESERVED) } else { Ok(path) }
}

fn link_target(file: &File) -> Option<PathBuf> {
    let target = readlinkat(file, "", Vec::new()).ok()?;
    Some(OsStr::from_bytes(target.as_bytes()).into())
}

fn is_renamed(directory: &File) -> bool {
    getxattr(path_of(directory), REDIRECT, &mut [0_u8; 0][..]).is_ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    /// Each link is in `upper`, `lower` or `volume`. The volume is mounted at each destination in turn.
    fn checked(links: &[(&str, &str)], destinations: &[&str]) -> Result<(), SpecRefusal> {
        let dir = tempfile::tempdir().unwrap();
        for (link, target) in links {
            let link = dir.path().join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            symlink(target, link).unwrap();
        }
        let bind = |path| json!({ "type": "bind", "source": dir.path().join("volume"), "destination": path });
        let spec = json!({ "mounts": destinations.iter().map(bind).collect::<Vec<_>>() });
        check(&spec, &[dir.path().join("upper"), dir.path().join("lower")], |source| vec![source.into()])
    }

    #[test]
    fn links_may_not_involve_the_kernels_file_systems() {
        assert!(checked(&[("lower/dev", "/tmp")], &[]).unwrap_err().reason.contains("/dev is a link"));
        for (links, destinations) in [
            (&[("lower/data", "/dev")][..], &["/data"][..]),
            (&[("upper/a/b", "../missing/../proc")], &["/a/b/sys"]),
            (&[("lower/data", "..")], &["/data"]),
            (&[("lower/data", "/proc/self/root/tmp")], &["/data"]),
            (&[("lower/data", "data")], &["/data"]),
            (&[("volume/inner", "/dev")], &["/data", "/data/inner"]),
            (&[("lower/data", "/srv"), ("volume/inner", "/dev")], &["/data", "/srv/inner"]),
        ] {
            assert!(checked(links, destinations).is_err(), "{links:?}");
        }
    }

    #[test]
    fn nothing_is_mounted_inside_a_host_directory() {
        let root = tempfile::tempdir().unwrap();
        symlink("/shared/inner", root.path().join("linked")).unwrap();
        let bind =
            |path| json!({ "type": "bind", "source": "/none", "destination": path, "options": ["rbind"] });
        let checked = |paths: [&'static str; 2]| {
            check(&json!({ "mounts": paths.map(bind) }), &[root.path().into()], |_| Vec::new())
        };
        assert!(checked(["/shared", "/linked"]).unwrap_err().reason.contains("into a host directory"));
        checked(["/other", "/linked"]).unwrap();
    }

    #[test]
    fn other_links_are_followed() {
        let links =
            [("lower/var/run", "../run"), ("lower/run/shm", "/dev/shm"), ("lower/data/log", "/dev/stdout")];
        checked(&links, &["/dev/shm", "/var/run/app", "/data", "/data/log"]).unwrap();
    }
}
