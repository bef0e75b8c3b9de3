//! Adds what programs expect to a container's root file system: its files in `/etc`, and the image's `VOLUME` directories.
//!
//! They go into the overlay's upper directory before it is mounted. They are therefore ordinary files, which the container
//! can edit or replace within the limits of its root file system. Where that is impossible, the files are bound read-only.
//!
//! Architecture invariant: images and disks are untrusted, so no symbolic link in them is followed.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec, trust_files_in};
use sandkeeper_agent_images::Image;
use sandkeeper_agent_network::Attached;
use sandkeeper_async::blocking;
use sandkeeper_supervisor::trust::{self, BUNDLE, SUDO_RULE};
use sandkeeper_supervisor::{Tmpfs, passwd, profile};

use super::inputs::Inputs;
use super::layers::{locate, path_of, read_bytes, read_file};
use super::mounts::scratch_size;
use super::user::User;
use crate::runtime::images::{StartError, environment, image_variables, image_volumes};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The target of `/etc/mtab`.
const MOUNTS: &str = "/proc/mounts";
/// The files that every container gets.
const FILES: [&str; 3] = ["/etc/hosts", "/etc/hostname", RESOLV_CONF];

/// The most memory that the image's files in one `VOLUME` path may take in a tmpfs.
const MAX_COPIED_BYTES: u64 = 4 << 20;

/// The mounts that depend on an image's files.
#[derive(Default)]
pub(in crate::runtime) struct Layout {
    /// The `VOLUME` paths that get a tmpfs.
    pub(in crate::runtime) scratch: Vec<PathBuf>,
    /// See [`has_odd_etc`].
    pub(in crate::runtime) odd_etc: bool,
}

/// What [`inspect`] has found in an image's files.
pub(in crate::runtime) struct Inspection {
    pub(in crate::runtime) user: User,
    pub(in crate::runtime) layout: Layout,
}

/// A file of the agent that a container has as a read-only mount.
#[derive(Clone, Debug)]
pub(in crate::runtime) struct BoundFile {
    pub(in crate::runtime) source: PathBuf,
    /// Its path in the container.
    pub(in crate::runtime) destination: &'static str,
}

/// Finds the image's user, and which of `volumes` get a tmpfs. `copies_up`: see [`coverable`].
pub(in crate::runtime) async fn inspect(
    sandbox: &SandboxSpec,
    inputs: &Inputs,
    layers: Vec<PathBuf>,
    volumes: Vec<PathBuf>,
    copies_up: bool,
) -> Result<Inspection, StartError> {
    let name = inputs.as_docker.user_name(&inputs.image.config);
    let size = scratch_size(sandbox, volumes.len());
    blocking(move || {
        let layout =
            Layout { scratch: coverable(&layers, volumes, copies_up, size), odd_etc: has_odd_etc(&layers) };
        let user = User::of_image(&name, &layers).map_err(|error| StartError::Permanent(error.reason))?;
        Ok(Inspection { user, layout })
    })
    .await
}

/// Whether the image's `/etc` is a link or a file, which a directory in the upper layer would hide. Blocks.
fn has_odd_etc(layers: &[PathBuf]) -> bool {
    let etc = layers.iter().find_map(|layer| fs::symlink_metadata(layer.join("etc")).ok());
    etc.is_some_and(|found| found.is_symlink() || found.is_file())
}

/// The `volumes` that a tmpfs can cover without hiding files or filling the memory. `copies_up`: the runtime fills a
/// tmpfs with the image's files. Blocks.
fn coverable(
    layers: &[PathBuf],
    mut volumes: Vec<PathBuf>,
    copies_up: bool,
    size: Option<Tmpfs>,
) -> Vec<PathBuf> {
    // Files take whole pages, which can double their size.
    let capacity = size.map_or(u64::MAX, |size| size.bytes() / 2);
    let limit = if copies_up { MAX_COPIED_BYTES.min(capacity) } else { 0 };
    volumes.retain(|path| fits(layers, path, limit).unwrap_or(false));
    volumes
}

fn fits(layers: &[PathBuf], path: &Path, limit: u64) -> io::Result<bool> {
    const PAGE: u64 = 4_096;
    let tops = locate(layers, path);
    let mut bytes = 0_u64;
    let mut directories: Vec<PathBuf> = tops.iter().map(path_of).collect();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let found = entry.metadata()?;
            bytes = bytes.saturating_add(found.len().max(PAGE));
            if bytes > limit {
                return Ok(false);
            }
            directories.extend(found.is_dir().then(|| entry.path()));
        }
    }
    Ok(true)
}

/// The files in `dir` that must be bound into the container. `no_etc`: the agent cannot write
/// to the container's `/etc`.
pub(in crate::runtime) fn binds(dir: &Path, sandbox: &SandboxSpec, no_etc: bool) -> Vec<BoundFile> {
    let mut binds = etc_binds(dir, sandbox, no_etc);
    if sandbox.authority.is_some() {
        let files = trust_files_in(dir).into_iter().zip(trust::FILES);
        binds.extend(files.map(|(source, destination)| BoundFile { source, destination }));
    }
    binds
}

fn etc_binds(dir: &Path, sandbox: &SandboxSpec, no_etc: bool) -> Vec<BoundFile> {
    let is_hidden = sandbox.volumes.iter().any(|volume| Path::new(&volume.path) == Path::new("/etc"));
    let bind = |destination| BoundFile { source: dir.join(name(destination)), destination };
    if is_hidden || no_etc { FILES.map(bind).to_vec() } else { Vec::new() }
}

/// Writes the bundle of authorities into `dir`, if the sandbox has one. `of_image`: the image's variables. `layers`: the
/// uppermost first. Blocks.
pub(in crate::runtime) fn write_bundle(
    dir: &Path,
    sandbox: &SandboxSpec,
    of_image: &[String],
    layers: &[PathBuf],
) -> Result<(), FileFault> {
    sandbox.write_trust(dir, BUNDLE, of_image, |path| read_bytes(layers, path))
}

/// Does [`write_bundle`] for a container.
pub(in crate::runtime) async fn write_trust(
    dir: &Path,
    sandbox: &SandboxSpec,
    image: &Image,
    layers: Option<&Layers>,
) -> Result<(), FileFault> {
    if sandbox.authority.is_none() {
        return Ok(());
    }
    let dir = dir.to_owned();
    let sandbox = sandbox.clone();
    let of_image = image_variables(&image.config);
    let all: Vec<_> =
        layers.iter().flat_map(|layers| [&layers.upper].into_iter().chain(&layers.lower)).cloned().collect();
    blocking(move || write_bundle(&dir, &sandbox, &of_image, &all)).await
}

/// Writes the files and directories. `dir` is the sandbox's directory. `layers` is `None` if the agent cannot see them.
pub(in crate::runtime) async fn write(
    dir: &Path,
    sandbox: &SandboxSpec,
    inputs: &Inputs,
    network: &Attached,
    layers: Option<Layers>,
) -> Result<(), FileFault> {
    let Inputs { image, as_docker, .. } = inputs;
    write_trust(dir, sandbox, image, layers.as_ref()).await?;
    let resolv_conf = match sandbox.network {
        NetworkMode::Host => Some(PathBuf::from(RESOLV_CONF)),
        _ => network.resolv_conf.clone(),
    };
    let usual = etc_binds(dir, sandbox, layers.is_none());
    let all = etc_binds(dir, sandbox, true);
    let volumes = image_volumes(sandbox, &image.config);
    let hostname = as_docker.hostname(sandbox);
    let hosts = as_docker.hosts(sandbox);
    let user = as_docker.user_name(&image.config);
    let as_docker = as_docker.is_on();
    let variables = environment(sandbox, &image.config, None);
    let value = |prefix: &str| variables.iter().find_map(|variable| variable.strip_prefix(prefix));
    // A caller that sets another `HOME` keeps the image's entry.
    let home = sandbox.home().filter(|home| sandbox.read_only_root || value("HOME=") == Some(home));
    let path = value("PATH=").unwrap_or_default().to_owned();
    let sandbox_id = sandbox.sandbox_id.clone();
    let has_authority = sandbox.authority.is_some();
    let written = blocking(move || {
        let binds =
            if layers.as_ref().is_some_and(|layers| has_odd_etc(&layers.lower)) { all } else { usual };
        let name_servers = resolv_conf.and_then(|path| fs::read(path).ok()).unwrap_or_default();
        let contents = [hosts.into_bytes(), format!("{hostname}\n").into_bytes(), name_servers];
        binds
            .iter()
            .zip(&contents)
            .try_for_each(|(bind, content)| files::write_for_all(&bind.source, content))?;
        let Some(layers) = layers else { return Ok(()) };
        layers.fill(&contents, &volumes)?;
        if as_docker {
            // Programs recognize Docker by this file.
            layers.update("/", ".dockerenv", "")?;
        }
        if has_authority {
            layers.add_sudo_rule()?;
        }
        // The sandbox works without these, and its user may have put anything in their place.
        let entered = home.map_or(Ok(()), |home| layers.set_home(&user, home));
        if let Err(fault) = entered.and(layers.keep_path(&path)) {
            tracing::warn!(sandbox_id, %fault, "cannot prepare the account of a container's user");
        }
        Ok::<_, FileFault>(())
    });
    match written.await {
        // The sandbox must start, so that its user can free space.
        Err(fault) if fault.source.kind() == ErrorKind::StorageFull => {
            tracing::warn!(sandbox_id = sandbox.sandbox_id, %fault, "a container's disk is too full for its files in /etc");
            Ok(())
        }
        written => written,
    }
}

fn name(path: &str) -> &str {
    path.trim_start_matches("/etc/")
}

/// The directories of an overlay that is not mounted.
pub(in crate::runtime) struct Layers {
    pub(in crate::runtime) upper: PathBuf,
    /// The uppermost comes first.
    pub(in crate::runtime) lower: Vec<PathBuf>,
    /// The host id of container root.
    pub(in crate::runtime) root: u32,
}

impl Layers {
    /// `contents` are those of [`FILES`]. Blocks.
    fn fill(&self, contents: &[Vec<u8>], volumes: &[PathBuf]) -> Result<(), FileFault> {
        if let Some(etc) = self.directory(Path::new("/etc"))? {
            for (path, content) in FILES.iter().zip(contents) {
                let path = etc.join(name(path));
                // An unchanged file is not rewritten, because the disk may be full.
                let is_same_size =
                    |found: fs::Metadata| found.is_file() && found.len() == content.len() as u64;
                let is_same = fs::symlink_metadata(&path).is_ok_and(is_same_size)
                    && fs::read(&path).is_ok_and(|found| found == *content);
                if !is_same {
                    self.replace(&path, |path| files::write_for_all(path, content))?;
                }
            }
            let mtab = etc.join("mtab");
            if !fs::read_link(&mtab).is_ok_and(|target| target == Path::new(MOUNTS)) {
                self.replace(&mtab, |path| symlink(MOUNTS, path).map_err(FileFault::of("create", path)))?;
            }
        }
        for path in volumes.iter().filter(|path| locate(&self.lower, path).is_empty()) {
            self.directory(path)?;
        }
        Ok(())
    }

    /// Adds [`SUDO_RULE`]. Blocks.
    pub(in crate::runtime) fn add_sudo_rule(&self) -> Result<(), FileFault> {
        let (dir, name, rule) = SUDO_RULE;
        let Some(dir) = self.directory(Path::new(dir))? else { return Ok(()) };
        self.replace(&dir.join(name), |path| {
            // `visudo --check` demands this mode.
            let written =
                fs::write(path, rule).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o440)));
            written.map_err(FileFault::of("write", path))
        })
    }

    /// Enters the home of the image's user in `/etc/passwd`, if the container has that file. Blocks.
    fn set_home(&self, user: &str, home: &str) -> Result<(), FileFault> {
        let old = self.read("etc/passwd");
        let user = User::of_image(user, &self.lower).ok().filter(|_| !old.is_empty());
        let new = user.and_then(|user| passwd::updated(&old, (user.uid, user.gid), home, true));
        new.map_or(Ok(()), |new| self.update("/etc", "passwd", &new))
    }

    /// Makes login shells keep `path`. Blocks.
    fn keep_path(&self, path: &str) -> Result<(), FileFault> {
        let script = profile::script(path, |file| self.read(file));
        script.map_or(Ok(()), |script| self.update(profile::DIRECTORY, profile::SCRIPT, &script))
    }

    /// Reads a file as the container sees it. On a disk, its user may have changed it.
    fn read(&self, path: &str) -> String {
        read_file(&[std::slice::from_ref(&self.upper), &self.lower].concat(), path)
    }

    /// Writes a file. A full disk keeps the old one.
    fn update(&self, dir: &str, name: &str, content: &str) -> Result<(), FileFault> {
        let Some(dir) = self.directory(Path::new(dir))? else { return Ok(()) };
        let path = dir.join(name);
        let temporary = dir.join(".sandkeeper-new");
        self.replace(&temporary, |path| files::write_for_all(path, content))
            .and_then(|()| fs::rename(&temporary, &path).map_err(FileFault::of("replace", &path)))
            .inspect_err(|_| _ = fs::remove_file(&temporary))
    }

    fn replace(&self, path: &Path, create: impl Fn(&Path) -> Result<(), FileFault>) -> Result<(), FileFault> {
        files::remove(path)?;
        create(path)?;
        lchown(path, Some(self.root), Some(self.root)).map_err(FileFault::of("set the owner of", path))
    }

    /// Creates a directory and its parents in the upper layer, with the owners and modes that the image gives them.
    /// `None`: one of them is a link or a file.
    fn directory(&self, path: &Path) -> Result<Option<PathBuf>, FileFault> {
        let mut upper = self.upper.clone();
        let mut lower = self.lower.clone();
        // An idmapped image is stored with the container's ids.
        let host = |id: u32| if id < self.root { self.root + id } else { id };
        for name in path.iter().skip(1) {
            upper.push(name);
            for layer in &mut lower {
                layer.push(name);
            }
            let of_image = lower.iter().find_map(|layer| fs::symlink_metadata(layer).ok());
            lower.retain(|layer| fs::symlink_metadata(layer).is_ok_and(|found| found.is_dir()));
            let (mode, uid, gid) = match (fs::symlink_metadata(&upper), of_image) {
                (Ok(found), _) if found.is_dir() => continue,
                (Ok(_), _) => return Ok(None),
                (_, Some(found)) if found.is_dir() => (found.mode(), host(found.uid()), host(found.gid())),
                (_, Some(found)) if found.is_file() || found.is_symlink() => return Ok(None),
                // It is missing, or a whiteout has deleted it.
                _ => (0o755, self.root, self.root),
            };
            create_dir(&upper, mode, uid, gid).map_err(FileFault::of("create", &upper))?;
        }
        Ok(Some(upper))
    }
}

fn create_dir(path: &Path, mode: u32, uid: u32, gid: u32) -> io::Result<()> {
    fs::create_dir(path)?;
    lchown(path, Some(uid), Some(gid))?;
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tmpfs_covers_only_volume_paths_whose_files_it_can_hold() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["empty", "small", "big"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("small/file"), "").unwrap();
        fs::File::create(dir.path().join("big/file")).unwrap().set_len(MAX_COPIED_BYTES + 1).unwrap();
        let volumes = ["/missing", "/empty", "/small", "/big"].map(PathBuf::from);
        let layers = [dir.path().to_owned()];
        assert_eq!(coverable(&layers, volumes.to_vec(), true, None), volumes[..3]);
        assert_eq!(coverable(&layers, volumes.to_vec(), false, None), volumes[..2]);
        assert_eq!(coverable(&layers, volumes.to_vec(), true, Some(Tmpfs::scratch(4_096, 1))), volumes[..2]);
    }

    #[test]
    #[ignore = "needs root"]
    fn links_in_an_image_or_on_a_disk_are_not_followed() {
        for link in ["upper/etc", "lower/etc", "upper/etc/hosts", "upper/var", "lower/var"] {
            let dir = tempfile::tempdir().unwrap();
            let [upper, lower, outside] = ["upper", "lower", "outside"].map(|name| dir.path().join(name));
            let link = dir.path().join(link);
            for path in [&upper, &lower, &outside, link.parent().unwrap()] {
                fs::create_dir_all(path).unwrap();
            }
            symlink(if link.ends_with("hosts") { outside.join("file") } else { outside.clone() }, &link)
                .unwrap();
            let layers = Layers { upper, lower: vec![lower], root: 0 };
            layers.fill(&[vec![1], vec![2], vec![3]], &["/var/data".into(), "/srv/data".into()]).unwrap();
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{}", link.display());
            assert!(layers.upper.join("srv/data").is_dir());
        }
    }
}
