//! The mounts that a container has from its host. CRIU records only their names, and a restore binds the new host's files.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs::process::Process;
use sandkeeper_agent_shim::container::restore::among_files_of;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One such mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct External {
    /// Its path in the OCI spec.
    pub(super) destination: PathBuf,
    pub(super) is_dir: bool,
}

/// The sources of the bind mounts in a list of an OCI spec, by their destinations.
pub(super) fn binds<'a>(mounts: impl IntoIterator<Item = &'a Value>) -> BTreeMap<PathBuf, PathBuf> {
    let path = |value: &Value| PathBuf::from(value.as_str().unwrap_or_default());
    let binds = mounts.into_iter().filter(|mount| mount["type"] == "bind");
    binds.map(|mount| (path(&mount["destination"]), path(&mount["source"]))).collect()
}

/// The external mounts of the container of `pid` and `config`, by the paths that they have after links. Blocks.
pub(super) fn find(pid: i32, config: &Value) -> io::Result<BTreeMap<PathBuf, External>> {
    let table = Process::new(pid).and_then(|process| process.mountinfo()).map_err(io::Error::other)?.0;
    let masked = config["linux"]["maskedPaths"].as_array().into_iter().flatten().filter_map(Value::as_str);
    // runc binds control groups by itself.
    let groups = table.iter().filter(|mount| mount.fs_type.starts_with("cgroup"));
    let destinations: Vec<_> = binds(config["mounts"].as_array().into_iter().flatten())
        .into_keys()
        .chain(masked.map(PathBuf::from))
        .chain(groups.map(|mount| mount.mount_point.clone()))
        .collect();
    let is_read_only =
        |mount: &&Value| mount["options"].as_array().is_some_and(|options| options.contains(&"ro".into()));
    let read_only = binds(config["mounts"].as_array().into_iter().flatten().filter(is_read_only));
    among_files_of(&pid, || {
        let mut found = BTreeMap::new();
        for destination in destinations {
            let Ok(path) = fs::canonicalize(&destination) else { continue };
            // A restore gives each source the flags of the mount that was at its path, and the container can move mounts.
            let escaped = PathBuf::from(path.to_string_lossy().replace(' ', "\\040"));
            let mount = table.iter().rfind(|mount| [&path, &escaped].contains(&&mount.mount_point));
            if read_only.contains_key(&destination)
                && !mount.is_some_and(|mount| mount.mount_options.contains_key("ro"))
            {
                let path = destination.display();
                return Err(io::Error::other(format!("the mount at {path} was moved; move it back")));
            }
            found.insert(path.clone(), External { is_dir: path.is_dir(), destination });
        }
        Ok(found)
    })
}

/// The options of a dump that name each mount by its position.
pub(super) fn dump_options(mounts: &BTreeMap<PathBuf, External>) -> impl Iterator<Item = String> {
    mounts.keys().enumerate().map(|(index, path)| format!("--external=mnt[{}]:mount-{index}", path.display()))
}

/// The options of a restore. A mount without a source is masked, for which `empty` is a directory.
pub(super) fn restore_options(
    mounts: &[External],
    sources: &BTreeMap<PathBuf, PathBuf>,
    empty: &Path,
) -> Vec<String> {
    let option = |(index, mount): (usize, &External)| {
        let mask = if mount.is_dir { empty } else { Path::new("/dev/null") };
        let source = sources.get(&mount.destination).map_or(mask, PathBuf::as_path);
        format!("--external=mnt[mount-{index}]:{}", source.display())
    };
    mounts.iter().enumerate().map(option).collect()
}
