//! Keeps a home its user's, for containers and virtual machines.
//!
//! It runs before any process of the sandbox does, so nothing changes the home meanwhile. No link in it is followed.
//! Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown, lchown};
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{Mode, OFlags, XattrFlags, lgetxattr, lsetxattr, mkdirat, openat};
use rustix::io::Errno;

use super::home::VOLUME;
use super::layers::path_of;

/// A user and its primary group, by the ids that a volume stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Owner {
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

impl Owner {
    /// An owner with these ids.
    pub fn new(uid: u32, gid: u32) -> Self {
        Self { uid, gid }
    }

    fn from_metadata(file: &fs::Metadata) -> Self {
        Self::new(file.uid(), file.gid())
    }
}

/// The attribute of a volume's directory that has the user ID of its last hand-over. Sandboxes cannot see it.
const LAST_USER: &str = "trusted.sandkeeper.user";

/// Gives `user` the directory `volume`. If another user had it, as after a change of the image, that one's files follow.
pub fn hand_over(volume: &Path, user: Owner) -> io::Result<()> {
    let previous = Owner::from_metadata(&fs::symlink_metadata(volume)?);
    // A user who gives its own home away, as to a service, must find the files as it has left them.
    if previous.uid != user.uid && last_user(volume) != Some(user.uid) {
        replace_owner(volume, previous, user)?;
    }
    // This comes last, so that the next start completes a change that was interrupted.
    claim(volume, user)
}

/// Gives `user` the directory `volume`, and none of its files.
pub fn claim(volume: &Path, user: Owner) -> io::Result<()> {
    // Any write would cause another checkpoint.
    if Owner::from_metadata(&fs::symlink_metadata(volume)?) != user {
        lchown(volume, Some(user.uid), Some(user.gid))?;
    }
    if last_user(volume) != Some(user.uid) {
        // A full volume must still start. The owner of the directory then stands in for the attribute.
        let _ = lsetxattr(volume, LAST_USER, &user.uid.to_be_bytes(), XattrFlags::empty());
    }
    Ok(())
}

fn last_user(volume: &Path) -> Option<u32> {
    let mut value = [0; 4];
    lgetxattr(volume, LAST_USER, &mut value).ok()?;
    Some(u32::from_be_bytes(value))
}

fn replace_owner(top: &Path, previous: Owner, user: Owner) -> io::Result<()> {
    // Each path starts at its open parent, so the tree may be deeper than the longest path.
    let mut directories: Vec<(Option<Rc<File>>, PathBuf)> = vec![(None, top.to_owned())];
    while let Some((_parent, path)) = directories.pop() {
        let directory = Rc::new(File::open(path)?);
        for entry in fs::read_dir(path_of(&directory))? {
            let entry = entry?;
            let found = entry.metadata()?;
            if found.uid() == previous.uid {
                lchown(entry.path(), Some(user.uid), (found.gid() == previous.gid).then_some(user.gid))?;
            }
            if found.is_dir() {
                directories.push((Some(Rc::clone(&directory)), entry.path()));
            }
        }
    }
    Ok(())
}

/// Creates the parents of a mount point for the home's owner, if it is in the home. They would otherwise be root's, and
/// those that are root's already are handed over. `root`: its id on the volume.
pub fn create_parents(volume: &Path, mount_point: &Path, root: u32) -> io::Result<()> {
    let Some(parents) = mount_point.strip_prefix(VOLUME).ok().and_then(Path::parent) else { return Ok(()) };
    let mut directory = File::open(volume)?;
    let user = Owner::from_metadata(&directory.metadata()?);
    for component in parents.components() {
        let Component::Normal(name) = component else { break };
        let is_new = mkdirat(&directory, name, Mode::from_raw_mode(0o755)).is_ok();
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        directory = match openat(&directory, name, flags, Mode::empty()) {
            // The user has put a link or a file there.
            Err(Errno::LOOP | Errno::NOTDIR) => break,
            opened => opened?.into(),
        };
        if is_new || (user.uid != root && directory.metadata()?.uid() == root) {
            fchown(&directory, Some(user.uid), Some(user.gid))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_user_who_has_given_its_files_away_does_not_get_them_back() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        hand_over(dir.path(), Owner::new(0, 0)).unwrap();
        fs::write(&file, "").unwrap();
        for path in [dir.path(), &file] {
            lchown(path, Some(5), Some(5)).unwrap();
        }
        hand_over(dir.path(), Owner::new(0, 0)).unwrap();
        assert_eq!(Owner::from_metadata(&file.metadata().unwrap()), Owner::new(5, 5));
    }

    #[test]
    #[ignore = "needs root"]
    fn only_the_previous_users_files_change_and_no_link_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let owner = |name: &str| Owner::from_metadata(&fs::symlink_metadata(path(name)).unwrap());
        let own = [("home", 5, 5), ("home/roots", 0, 0), ("home/roots/own", 5, 5), ("home/shared", 5, 50)];
        for (name, uid, gid) in own.into_iter().chain([("outside", 5, 5), ("outside/own", 5, 5)]) {
            fs::create_dir(path(name)).unwrap();
            lchown(path(name), Some(uid), Some(gid)).unwrap();
        }
        symlink(path("outside"), path("home/link")).unwrap();

        hand_over(&path("home"), Owner::new(6, 7)).unwrap();
        let names = ["home", "home/roots", "home/roots/own", "home/shared", "outside/own"];
        let expected = [(6, 7), (0, 0), (6, 7), (6, 50), (5, 5)];
        assert_eq!(names.map(owner), expected.map(|(uid, gid)| Owner::new(uid, gid)));

        for mount_point in ["/home/agent/roots/new/data", "/home/agent/link/new/data", "/srv/new/data"] {
            create_parents(&path("home"), mount_point.as_ref(), 0).unwrap();
        }
        assert_eq!(["home/roots", "home/roots/new"].map(owner), [Owner::new(6, 7); 2]);
        assert!(["home/roots/new/data", "outside/new", "home/new"].iter().all(|name| !path(name).exists()));
    }
}
