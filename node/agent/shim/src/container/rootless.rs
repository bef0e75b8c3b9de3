//! Lets an ordinary user run containers: the process becomes root of a user namespace, with a mount namespace.
//!
//! It then creates networks, overlays and files of other users as a root agent does. Its containers share the user
//! namespace. Their shims keep both namespaces alive, and a restarted agent joins them again.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{User, getegid, geteuid};
use sandkeeper_agent_base::userns::ROOTLESS_IDS;
use sandkeeper_agent_base::{apparmor, files, netns, overlay};

use crate::forking::client::ForkClient;
use crate::{REMOVE, SandboxDir, StageError};

const APPARMOR_SWITCH: &str = "kernel.apparmor_restrict_unprivileged_userns";
const SWITCHES: [Switch; 3] = [
    Switch { name: "user.max_user_namespaces", forbidding: "0", allowing: "15000" },
    Switch { name: "kernel.unprivileged_userns_clone", forbidding: "0", allowing: "1" },
    Switch { name: APPARMOR_SWITCH, forbidding: "1", allowing: "0" },
];

/// A kernel setting, with its value that forbids user namespaces and one that allows them.
struct Switch {
    name: &'static str,
    forbidding: &'static str,
    allowing: &'static str,
}

/// Enters the namespaces for the agent of `data_dir`, unless this process is root. It must have only one thread.
/// `host_programs`: the agent also runs sandboxes without an image, which stay outside.
///
/// # Errors
/// If the host forbids user namespaces. The message has the remedy.
pub fn enter(data_dir: &Path, host_programs: bool) -> io::Result<()> {
    if geteuid().is_root() {
        return Ok(());
    }
    files::create_private_directory(data_dir).map_err(io::Error::other)?;
    let data_dir = data_dir.canonicalize()?;
    if host_programs {
        ForkClient::keep_outside(data_dir.clone())?;
    }
    netns::set_directory(data_dir.join("netns"));
    let Some([user, mounts]) = namespaces_of_containers(&data_dir) else {
        return enter_new().map_err(io::Error::other);
    };
    let working_dir = std::env::current_dir();
    setns(user, CloneFlags::CLONE_NEWUSER)?;
    setns(mounts, CloneFlags::CLONE_NEWNS)?;
    // If it is gone or closed to this user, no relative path has worked before either.
    let _ = working_dir.and_then(std::env::set_current_dir);
    record_ids()
}

/// Enters new namespaces with the same ids as an agent's, unless this process is root. It must have only one thread.
///
/// # Errors
/// As for [`enter`].
pub fn enter_for_images() -> io::Result<()> {
    enter_new().map_err(io::Error::other)
}

/// Removes a directory that may have files of this user's subordinate ids. Blocks.
///
/// # Errors
/// If some files remain.
pub fn remove_dir(dir: &Path) -> io::Result<()> {
    let output = Command::new("/proc/self/exe").arg(REMOVE).arg(dir).stdin(Stdio::null()).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// The helper of [`remove_dir`].
pub(crate) fn remove_inside(dir: &Path) -> Result<(), StageError> {
    enter_new()?;
    Ok(files::remove(dir)?)
}

/// The user and mount namespaces of any running container's shim.
fn namespaces_of_containers(data_dir: &Path) -> Option<[File; 2]> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    fs::read_dir(data_dir.join("sandboxes")).ok()?.flatten().find_map(|entry| {
        let dir = SandboxDir::new(entry.path());
        dir.read_spec().ok()?.filter(|spec| spec.container.is_some() && spec.boot_id == boot_id.trim())?;
        let shim = dir.read_process().ok()??;
        let [user, mounts] =
            ["user", "mnt"].map(|kind| File::open(format!("/proc/{}/ns/{kind}", shim.pid)).ok());
        // Checked after opening, because the id may have been reused.
        shim.is_running().then_some([user?, mounts?])
    })
}

pub(crate) fn enter_new() -> Result<(), StageError> {
    if geteuid().is_root() {
        return Ok(());
    }
    create().map_err(|error| {
        let setting =
            |name: &str| fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/"))).ok();
        StageError::context("cannot create a user namespace")(io::Error::other(format!(
            "{error}; {}",
            remedy(setting)
        )))
    })
}

fn create() -> io::Result<()> {
    let uid = geteuid().as_raw();
    let gid = getegid().as_raw();
    let mapper = start_mapper(uid, gid);
    unshare(CloneFlags::CLONE_NEWUSER)?;
    let has_ranges = mapper.is_some_and(|mut mapper| {
        let released = mapper.stdin.take().is_some_and(|mut stdin| stdin.write_all(b"\n").is_ok());
        mapper.wait().is_ok_and(|status| status.success()) && released
    });
    if !has_ranges {
        // Without the setuid helpers, a process may map only its own ids, and its group only after this.
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("0 {uid} 1"))?;
        fs::write("/proc/self/gid_map", format!("0 {gid} 1"))?;
    }
    overlay::unshare_mounts()?;
    record_ids()
}

/// Starts a process that maps the user's subordinate ids once it reads a line. The setuid helpers work only from outside
/// the new namespace. `None`: the user has no such ids.
fn start_mapper(uid: u32, gid: u32) -> Option<Child> {
    let name = User::from_uid(uid.into()).ok()??.name;
    let range = |file| subordinate_range(&fs::read_to_string(file).ok()?, &[&name, &uid.to_string()]);
    let (first_uid, uids) = range("/etc/subuid")?;
    let (first_gid, gids) = range("/etc/subgid")?;
    let pid = std::process::id();
    let count = uids.min(gids);
    let script = format!(
        "read _ && newuidmap {pid} 0 {uid} 1 1 {first_uid} {count} && newgidmap {pid} 0 {gid} 1 1 {first_gid} {count}"
    );
    Command::new("/bin/sh")
        .args(["-c", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()
}

/// The first id and the length of the largest range that a subuid(5) file gives to one of `owners`.
fn subordinate_range(file: &str, owners: &[&str]) -> Option<(u32, u32)> {
    let range = |line: &str| {
        let (owner, rest) = line.trim().split_once(':')?;
        let (first, count) = rest.split_once(':').filter(|_| owners.contains(&owner))?;
        first.parse().ok().zip(count.parse().ok())
    };
    file.lines().rev().filter_map(range).max_by_key(|(_, count)| *count)
}

fn record_ids() -> io::Result<()> {
    let map = fs::read_to_string("/proc/self/uid_map")?;
    ROOTLESS_IDS.get_or_init(|| {
        map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u32>().ok()).sum()
    });
    Ok(())
}

/// How to allow user namespaces. `setting` reads a kernel setting.
fn remedy(setting: impl Fn(&str) -> Option<String>) -> String {
    let forbids =
        |switch: &Switch| setting(switch.name).is_some_and(|value| value.trim() == switch.forbidding);
    let Some(Switch { name, allowing, .. }) = SWITCHES.into_iter().find(forbids) else {
        return "run as root, or outside a container that forbids user namespaces".to_owned();
    };
    if name == APPARMOR_SWITCH {
        return format!("AppArmor restricts them, so run `{}`", apparmor::install_command());
    }
    format!("allow user namespaces with `sudo sysctl -w {name}={allowing}`, or run as root")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_range_of_the_user_is_chosen() {
        let file =
            "# comment\nother:100000:999999\nme:1000:1\n1000:200000:65536\r\nme:300000:65536\nme:broken\n";
        assert_eq!(subordinate_range(file, &["me", "1000"]), Some((200_000, 65_536)));
        assert_eq!(subordinate_range(file, &["you", "1001"]), None);
    }

    #[test]
    fn the_remedy_names_the_setting_that_forbids_namespaces() {
        let ubuntu = remedy(|_| Some("1\n".to_owned()));
        assert!(ubuntu.ends_with(" setup --apparmor`"), "{ubuntu}");
        assert!(remedy(|_| Some("0\n".to_owned())).contains("user.max_user_namespaces=15000"));
        assert!(remedy(|_| None).starts_with("run as root"));
    }
}
