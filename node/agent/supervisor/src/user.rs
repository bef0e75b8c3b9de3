//! Users and groups, from the sandbox's own `/etc/passwd` and `/etc/group`. NSS is not used: it would load the image's
//! libraries into the supervisor.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, geteuid, seteuid, setgid, setgroups, setuid};
use rustix::thread::{CapabilitySets, capabilities, set_capabilities};
use sandkeeper_proto::v1::{ErrorCause, TunnelFailureKind};
use serde::{Deserialize, Serialize};

use crate::message::Failure;

/// Only this much of `/etc/passwd` and `/etc/group` is read.
pub(crate) const MAX_FILE_BYTES: u64 = 4 << 20;
/// The kernel's limit of supplementary groups.
const MAX_GROUPS: usize = 65536;

/// A user of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The supplementary groups. The primary group is always added.
    pub groups: Vec<u32>,
    /// The home directory.
    pub home: String,
}

impl User {
    /// Resolves the user that a task names. An empty name selects `default`, which is `Config::user`. The result `None`
    /// means that the task keeps the supervisor's identity.
    pub(crate) fn resolve(name: &str, default: Option<&Self>) -> Result<Option<Self>, Failure> {
        if name.is_empty() {
            return Ok(default.cloned());
        }
        if default.is_none() {
            let reason = "cannot select a user: only containers have users of their own";
            return Err(Failure::new(TunnelFailureKind::NotSupported, reason));
        }
        let found = Accounts::load().find(name);
        found.map(Some).map_err(|reason| Failure {
            cause: ErrorCause::NoSuchUser,
            ..Failure::new(TunnelFailureKind::NotFound, reason)
        })
    }

    /// This user with the groups that `/etc/group` has for it now, as after a login. One without an account is unchanged.
    pub(crate) fn logged_in(self) -> Self {
        let accounts = Accounts::load();
        match accounts.user_name(self.uid).and_then(|_| accounts.find(&self.uid.to_string()).ok()) {
            Some(Self { groups, .. }) => Self { groups, ..self },
            None => self,
        }
    }

    /// This user with further supplementary groups.
    pub(crate) fn with_groups(mut self, groups: &[u32]) -> Self {
        for group in groups {
            if !self.groups.contains(group) {
                self.groups.push(*group);
            }
        }
        self
    }

    /// Switches the calling process to this user permanently. A user other than root loses all capabilities.
    pub fn assume(&self) -> io::Result<()> {
        self.assume_groups()?;
        setuid(Uid::from_raw(self.uid))?;
        // A change of user resets this flag to the host's default. gVisor may lack it.
        let _ = prctl::set_dumpable(false);
        Ok(())
    }

    /// Makes this user the owner of the files that the calling process creates, and keeps the process's capabilities. The
    /// real user stays root, so this user can neither signal nor trace the process. It must not run any program.
    pub(crate) fn assume_with_capabilities(&self) -> io::Result<()> {
        if self.uid == 0 || !geteuid().is_root() {
            return self.assume();
        }
        self.assume_groups()?;
        seteuid(Uid::from_raw(self.uid))?;
        let _ = prctl::set_dumpable(false);
        let held = capabilities(None)?;
        Ok(set_capabilities(None, CapabilitySets { effective: held.permitted, ..held })?)
    }

    fn assume_groups(&self) -> io::Result<()> {
        let mut groups = vec![Gid::from_raw(self.gid)];
        let others = self.groups.iter().filter(|gid| **gid != self.gid).take(MAX_GROUPS - 1);
        groups.extend(others.map(|gid| Gid::from_raw(*gid)));
        // Only root may set groups. Any other supervisor must keep its identity, which the next calls enforce.
        if geteuid().is_root() {
            // A user namespace with a single id forbids the call. Only root exists there.
            let is_denied =
                || std::fs::read("/proc/self/setgroups").is_ok_and(|text| text.starts_with(b"deny"));
            setgroups(&groups).or_else(|error| if is_denied() { Ok(()) } else { Err(error) })?;
        }
        Ok(setgid(Gid::from_raw(self.gid))?)
    }
}

/// The content of `/etc/passwd` and `/etc/group`.
#[derive(Clone, Debug, Default)]
pub struct Accounts {
    passwd: String,
    group: String,
}

impl Accounts {
    /// Takes the content of the two files.
    pub fn new(passwd: String, group: String) -> Self {
        Self { passwd, group }
    }

    /// Reads the two files. One that is missing, unreadable or not a regular file counts as empty.
    pub fn load() -> Self {
        Self::new(read_regular("/etc/passwd".as_ref()), read_regular("/etc/group".as_ref()))
    }

    /// Finds `USER` or `USER:GROUP`, each a name or a number. As in Docker, a number needs no entry, and a user with an
    /// explicit group is in no other group.
    pub fn find(&self, name: &str) -> Result<User, String> {
        let (user, group) = name.split_once(':').unwrap_or((name, ""));
        let user = if user.is_empty() { "0" } else { user };
        let entry = find_entry(&self.passwd, user);
        // An image without these files still has root.
        let id = |text: &str| if text == "root" { Some(0) } else { id(text) };
        let uid = id(entry.map_or(user, |entry| entry[ID]))
            .ok_or_else(|| format!("user {user:?} was not found in the sandbox's /etc/passwd"))?;
        let home = entry.map(|entry| entry[HOME]).filter(|home| !home.is_empty()).unwrap_or("/").to_owned();
        if !group.is_empty() {
            let gid = id(find_entry(&self.group, group).map_or(group, |entry| entry[ID]))
                .ok_or_else(|| format!("group {group:?} was not found in the sandbox's /etc/group"))?;
            return Ok(User { uid, gid, groups: vec![gid], home });
        }
        let gid = entry.and_then(|entry| id(entry[PRIMARY_GROUP])).unwrap_or(0);
        let is_member = |group: &Entry| {
            entry.is_some_and(|user| group[MEMBERS].split(',').any(|name| name == user[NAME]))
        };
        let mut groups: Vec<_> =
            entries(&self.group).filter(is_member).filter_map(|group| id(group[ID])).collect();
        groups.push(gid);
        groups.sort_unstable();
        groups.dedup();
        Ok(User { uid, gid, groups, home })
    }

    /// The name of a user id.
    pub fn user_name(&self, uid: u32) -> Option<&str> {
        entries(&self.passwd).find(|entry| id(entry[ID]) == Some(uid)).map(|entry| entry[NAME])
    }

    /// The login shell of a user id.
    pub(crate) fn shell(&self, uid: u32) -> Option<&str> {
        find_entry(&self.passwd, &uid.to_string()).map(|entry| entry[SHELL])
    }

    /// The name of a group id.
    pub fn group_name(&self, gid: u32) -> Option<&str> {
        entries(&self.group).find(|entry| id(entry[ID]) == Some(gid)).map(|entry| entry[NAME])
    }
}

/// The fields of a line. Missing ones are empty.
type Entry<'a> = [&'a str; 7];

// The positions of the fields: in both files, in `/etc/passwd`, and in `/etc/group`.
const NAME: usize = 0;
const ID: usize = 2;
const PRIMARY_GROUP: usize = 3;
const HOME: usize = 5;
const SHELL: usize = 6;
const MEMBERS: usize = 3;

fn entries(file: &str) -> impl Iterator<Item = Entry<'_>> {
    let split = file.lines().map(|line| {
        let mut fields = line.trim().split(':');
        std::array::from_fn(|_| fields.next().unwrap_or_default())
    });
    split.filter(|entry: &Entry| {
        !entry[NAME].is_empty() && !entry[NAME].starts_with('#') && id(entry[ID]).is_some()
    })
}

/// A number is always an id, so that an entry named "1000" cannot turn user 1000 into root.
fn find_entry<'a>(file: &'a str, key: &str) -> Option<Entry<'a>> {
    let number = id(key);
    entries(file).find(|entry| if number.is_some() { id(entry[ID]) == number } else { entry[NAME] == key })
}

/// The largest number is not an id: to system calls it means "unchanged".
fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Never blocks on a FIFO or reads a device, which the sandbox may have put there.
pub(crate) fn read_regular(path: &Path) -> String {
    let mut bytes = Vec::new();
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    if let Ok(file) = OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)
        && file.metadata().is_ok_and(|metadata| metadata.is_file())
        && file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).is_ok()
    {
        return String::from_utf8_lossy(&bytes).into_owned();
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n\n7:x:0:0:::\napp:x:1000:1001:app:/srv:/bin/sh\n";
    const GROUP: &str = "root:x:0:\napp:x:1001:\nstaff:x:50:app,other\n";

    #[test]
    fn users_are_found_by_name_and_number() {
        let accounts = Accounts::new(PASSWD.into(), GROUP.into());
        let find = |name| accounts.find(name).map(|user| (user.uid, user.gid, user.groups, user.home));
        assert_eq!(find("app"), Ok((1000, 1001, vec![50, 1001], "/srv".into())));
        assert_eq!(find("1000"), find("app"));
        assert_eq!(find("app:staff"), Ok((1000, 50, vec![50], "/srv".into())));
        assert_eq!(find("7:8"), Ok((7, 8, vec![8], "/".into())));
        assert_eq!(find("7"), Ok((7, 0, vec![0], "/".into())));
        assert!(find("nobody").unwrap_err().contains("user \"nobody\""));
        assert!(find("app:nobody").unwrap_err().contains("group \"nobody\""));
        assert!(find("4294967295").is_err());
        assert_eq!((accounts.user_name(1000), accounts.group_name(50)), (Some("app"), Some("staff")));
    }

    #[test]
    fn fifos_and_devices_count_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("passwd");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(read_regular(&fifo), "");
        assert_eq!(read_regular("/dev/zero".as_ref()), "");
    }

    #[test]
    fn fuzz_guest_accounts() {
        test_fuzz::fuzz!("guest accounts", vec![PASSWD.as_bytes().to_vec()], |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes).into_owned();
            Accounts::new(text.clone(), text).find("app").is_ok()
        });
    }
}
