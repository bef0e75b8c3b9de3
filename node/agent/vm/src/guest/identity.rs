//! Gives the guest its host name, its files in `/etc`, its authorities and its environment.
//!
//! The originals of the files are in `/run`. The sandbox gets copies that it can edit or replace. Where that is
//! impossible, the originals are bound instead.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use sandkeeper_supervisor::trust::{self, BUNDLE, MAX_BUNDLE_BYTES};

use crate::context::Context;
use crate::protocol::Identity;

pub(super) const FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];
/// The environment after a restore. Process 1 and the sandbox share `/dev`.
pub(super) const ENVS_FILE: &str = "/dev/.sandkeeper.env";
/// The kernel's limit.
const MAX_HOSTNAME_BYTES: usize = 64;

/// Sets the host name, and writes the originals. Returns the names of those that have changed.
pub(super) fn set(identity: &Identity) -> io::Result<Vec<&'static str>> {
    let hostname = &identity.hostname[..identity.hostname.floor_char_boundary(MAX_HOSTNAME_BYTES)];
    nix::unistd::sethostname(hostname).cannot("set the host name")?;
    let mut changed = Vec::new();
    for (name, content) in
        FILES.into_iter().zip([&identity.hosts, &format!("{hostname}\n"), &identity.resolv_conf])
    {
        let path = Path::new("/run").join(name);
        if !fs::read(&path).is_ok_and(|old| old == content.as_bytes()) {
            fs::write(&path, content).cannot(format_args!("write {name}"))?;
            changed.push(name);
        }
    }
    Ok(changed)
}

/// Writes the bundle of authorities, if the sandbox has one, and returns the whole environment. `root` is the sandbox's
/// root directory. Blocks.
pub(super) fn environment(identity: &Identity, root: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut envs = identity.envs.clone();
    let Some(trust) = &identity.trust else { return Ok(envs) };
    let root = File::open(root)?;
    let contents = trust.contents(BUNDLE, |path| read_in(&root, path).unwrap_or_default());
    for (path, content) in trust::FILES.into_iter().zip(contents) {
        write(&content, path.as_ref()).cannot(format_args!("write {path}"))?;
    }
    envs.extend(trust.environment(BUNDLE));
    Ok(envs)
}

/// From inside the sandbox's root: adds [`trust::SUDO_RULE`], if the sandbox has a bundle.
pub(super) fn add_sudo_rule(identity: &Identity) -> io::Result<()> {
    if identity.trust.is_none() {
        return Ok(());
    }
    let (dir, name, rule) = trust::SUDO_RULE;
    let path = Path::new(dir).join(name);
    fs::create_dir_all(dir)
        .and_then(|()| write(rule.as_bytes(), &path))
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o440)))
        .cannot(format_args!("write {dir}/{name}"))
}

/// Reads a regular file as if `root` were `/`.
fn read_in(root: &File, path: &str) -> io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?);
    let mut bytes = Vec::new();
    if file.metadata()?.is_file() {
        file.take(MAX_BUNDLE_BYTES as u64).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Gives a restored sandbox, whose first process is `pid`, a new identity. It keeps its edits to unchanged files. Blocks.
pub(super) fn replace(identity: &Identity, pid: i32) -> io::Result<()> {
    for name in set(identity)? {
        // This fails for a bound file, which is already up to date, and must not keep a sandbox with a full disk down.
        let _ = copy(&Path::new("/run").join(name), format!("/proc/{pid}/root/etc/{name}").as_ref());
    }
    let envs = environment(identity, format!("/proc/{pid}/root").as_ref())?;
    let entries: Vec<_> = envs.iter().map(|(name, value)| format!("{name}={value}\0")).collect();
    let new = format!("{ENVS_FILE}.new");
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new);
    file.and_then(|mut file| file.write_all(entries.concat().as_bytes()))
        .and_then(|()| fs::rename(&new, ENVS_FILE))
        .cannot("replace the environment")
}

/// Replaces `target`, which may be a link, with a copy of `original`. A failure leaves it unchanged.
pub(super) fn copy(original: &Path, target: &Path) -> io::Result<()> {
    write(&fs::read(original)?, target)
}

/// Replaces `target`, which may be a link, with a file that has `content`. A failure leaves it unchanged.
fn write(content: &[u8], target: &Path) -> io::Result<()> {
    let new = target.with_file_name(".sandkeeper-new");
    let is_same_size = |found: fs::Metadata| found.is_file() && found.len() == content.len() as u64;
    if fs::symlink_metadata(target).is_ok_and(is_same_size) && fs::read(target)? == content {
        return Ok(());
    }
    match fs::remove_file(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let written = File::create_new(&new).and_then(|mut file| file.write_all(content));
    written.and_then(|()| fs::rename(&new, target)).inspect_err(|_| drop(fs::remove_file(&new)))
}
