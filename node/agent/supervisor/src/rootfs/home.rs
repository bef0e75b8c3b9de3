//! Fills a new home with the image's files, as Docker fills a new volume. Containers and virtual machines share this.
//!
//! It runs before any process of the sandbox does. The image is untrusted, so its links are copied and never followed.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, readlinkat, statvfs, utimensat};

use super::layers::{entry, locate, path_of};

/// The mount path of a sandbox's home volume.
pub const VOLUME: &str = "/home/agent";
/// Marks a home that has received the files of [`SKELETON`], so that those which its user removes stay removed.
pub(crate) const SKELETON_MARKER: &str = ".sandkeeper-skel";
pub(crate) const SKELETON: &str = "/etc/skel";
/// Tells the user which entries were not copied.
const LEFT_OUT: &str = "sandkeeper-not-copied.txt";
/// Holds the copy until it is complete. A home that has nothing else is still new.
const STAGING: &str = ".sandkeeper-staging";
/// The start waits at most this long for the copy.
const TIMEOUT: Duration = Duration::from_mins(2);
/// Each level holds a descriptor for each layer.
const MAX_DEPTH: usize = 64;
/// The copy leaves one part in this many of the home's blocks and inodes free.
const FREE_SHARE: u64 = 10;
const BLOCK_BYTES: u64 = 4096;

/// What a new home is filled from.
pub struct Source<'a> {
    /// The image's layers, the uppermost first.
    pub layers: &'a [PathBuf],
    /// The user's home in the image.
    pub home: &'a Path,
    /// The user's id in the sandbox.
    pub uid: u32,
    /// The user's primary group in the sandbox.
    pub gid: u32,
    /// Converts an id of the sandbox or of the layers to the one that the volume stores.
    pub stored_id: &'a dyn Fn(u32) -> u32,
}

/// An entry at the top of the home. It is copied whole or not at all, because half a toolchain is worse than none.
struct Item {
    /// See [`entry`].
    found: Vec<File>,
    /// It comes from [`SKELETON`], and goes to the user.
    is_skeleton: bool,
}

#[derive(Clone, Copy, Default)]
struct Space {
    bytes: u64,
    inodes: u64,
}

/// Fills the directory `volume` if it is new: with the user's home, and then with what that lacks of `/etc/skel`. The
/// smallest entries come first. Returns the names of those that were left out. Blocks.
pub fn fill(volume: &Path, source: &Source<'_>) -> io::Result<Vec<OsString>> {
    let usage = statvfs(volume)?;
    let usable = |count: u64| count - count / FREE_SHARE;
    let space = Space { bytes: usable(usage.f_bavail * usage.f_frsize), inodes: usable(usage.f_favail) };
    fill_within(volume, source, space)
}

fn fill_within(volume: &Path, source: &Source<'_>, mut space: Space) -> io::Result<Vec<OsString>> {
    if fs::read_dir(volume)?.any(|found| !found.is_ok_and(|found| found.file_name() == STAGING)) {
        return Ok(Vec::new());
    }
    let staging = volume.join(STAGING);
    // An earlier start may have been interrupted.
    remove(&staging)?;
    let own = source.own_home();
    let skeleton = locate(source.layers, Path::new(SKELETON));
    let item = |name: &OsStr| {
        let found = entry(&own, name);
        let is_skeleton = found.is_empty();
        let found = if is_skeleton { entry(&skeleton, name) } else { found };
        (!found.is_empty()).then(|| Item { found, is_skeleton })
    };
    let mut copier = Copier { source, deadline: Instant::now() + TIMEOUT, links: HashMap::new() };
    // The first pass only measures, so that one large entry cannot crowd out many small ones.
    let mut sized = Vec::new();
    let mut left_out = Vec::new();
    for name in names(own.iter().chain(&skeleton)).into_iter().filter(|name| name != STAGING) {
        let Some(Item { found, .. }) = item(&name) else { continue };
        let mut size = Space::default();
        match copier.measure(&found, 0, &mut size, &mut HashSet::new()) {
            Ok(()) => sized.push((size, name)),
            Err(_) => left_out.push(name),
        }
    }
    if sized.is_empty() && left_out.is_empty() {
        return Ok(left_out);
    }
    sized.sort_by_key(|(size, _)| size.bytes);

    fs::create_dir(&staging)?;
    for (size, name) in sized {
        let Some(item) = item(&name) else { continue };
        let target = staging.join(&name);
        let fits = size.bytes <= space.bytes && size.inodes <= space.inodes;
        let is_copied = fits && copier.copy(&item.found, &target, item.is_skeleton).is_ok();
        if is_copied {
            space = Space { bytes: space.bytes - size.bytes, inodes: space.inodes - size.inodes };
        } else {
            remove(&target)?;
            left_out.push(name);
        }
    }
    if !skeleton.is_empty() {
        source.add_note(&staging.join(SKELETON_MARKER), b"");
    }
    if !left_out.is_empty() {
        source.add_note(&staging.join(LEFT_OUT), &note(source.home, &left_out));
    }
    for found in fs::read_dir(&staging)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(found.path(), volume.join(found.file_name()))?;
    }
    fs::remove_dir(&staging).map(|()| left_out)
}

fn note(home: &Path, left_out: &[OsString]) -> Vec<u8> {
    let heading = format!(
        "These entries of the image's {} or {SKELETON} were not copied into this home, because they were too large for it \
         or took too long.\nA sandbox with a larger --home-size may get them. You can delete this file.\n\n",
        home.display()
    );
    let lines = left_out.iter().flat_map(|name| [name.as_bytes(), b"\n"]);
    [heading.as_bytes()].into_iter().chain(lines).collect::<Vec<_>>().concat()
}

impl Source<'_> {
    /// The directories of the user's home. Service accounts name ones such as `/` or `/usr/sbin`, which are not theirs.
    fn own_home(&self) -> Vec<File> {
        let found = locate(self.layers, self.home);
        let root = locate(self.layers, Path::new("/"));
        let top = |files: &[File]| files.first().and_then(|file| file.metadata().ok());
        let home = top(&found);
        let root = top(&root);
        let Some(home) = home else { return Vec::new() };
        let Some(root) = root else { return Vec::new() };
        let is_own =
            self.home.starts_with("/home") || (self.stored_id)(home.uid()) == (self.stored_id)(self.uid);
        if home.is_dir() && is_own && Inode::from_metadata(&home) != Inode::from_metadata(&root) {
            found
        } else {
            Vec::new()
        }
    }

    /// Creates a file of the user's, unless the name is taken.
    fn add_note(&self, path: &Path, content: &[u8]) {
        let _ = File::create_new(path)
            .and_then(|mut file| io::Write::write_all(&mut file, content))
            .and_then(|()| lchown(path, Some((self.stored_id)(self.uid)), Some((self.stored_id)(self.gid))));
    }
}

#[derive(PartialEq, Eq, Hash)]
struct Inode {
    device: u64,
    number: u64,
}

impl Inode {
    fn from_metadata(file: &Metadata) -> Self {
        Self { device: file.dev(), number: file.ino() }
    }
}

struct Copier<'a> {
    source: &'a Source<'a>,
    deadline: Instant,
    /// The copies of the files that have several hard links.
    links: HashMap<Inode, PathBuf>,
}

impl Copier<'_> {
    /// The metadata of an entry. Fails after the deadline.
    fn inspect(&self, found: &[File]) -> io::Result<Metadata> {
        if Instant::now() > self.deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        found.first().ok_or(ErrorKind::NotFound)?.metadata()
    }

    fn measure(
        &self,
        found: &[File],
        depth: usize,
        size: &mut Space,
        linked: &mut HashSet<Inode>,
    ) -> io::Result<()> {
        let metadata = self.inspect(found)?;
        if depth > MAX_DEPTH {
            return Err(ErrorKind::InvalidFilename.into());
        }
        // The hard links of a file count once.
        let has_links = metadata.is_file() && metadata.nlink() != 1;
        let is_first = if has_links { linked.insert(Inode::from_metadata(&metadata)) } else { true };
        if is_first {
            size.bytes = size.bytes.saturating_add(metadata.len().next_multiple_of(BLOCK_BYTES));
            size.inodes += 1;
        }
        children(found).try_for_each(|(_, child)| self.measure(&child, depth + 1, size, linked))
    }

    /// Keeps links, modes, modification times and owners. With `for_user`, the user becomes the owner.
    fn copy(&mut self, found: &[File], target: &Path, for_user: bool) -> io::Result<()> {
        let metadata = self.inspect(found)?;
        if metadata.is_dir() {
            fs::create_dir(target)?;
            children(found).try_for_each(|(name, child)| self.copy(&child, &target.join(name), for_user))?;
        } else if metadata.is_symlink() {
            symlink(OsStr::from_bytes(readlinkat(&found[0], "", Vec::new())?.as_bytes()), target)?;
        } else {
            if metadata.nlink() > 1 && !for_user {
                let earlier = self.links.insert(Inode::from_metadata(&metadata), target.to_owned());
                if earlier.is_some_and(|earlier| fs::hard_link(earlier, target).is_ok()) {
                    return Ok(());
                }
            }
            io::copy(&mut File::open(path_of(&found[0]))?, &mut File::create_new(target)?)?;
        }
        let Source { uid, gid, stored_id, .. } = *self.source;
        let uid = if for_user { uid } else { metadata.uid() };
        let gid = if for_user { gid } else { metadata.gid() };
        lchown(target, Some(stored_id(uid)), Some(stored_id(gid)))?;
        if !metadata.is_symlink() {
            fs::set_permissions(target, metadata.permissions())?;
        }
        let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// The names in these directories. Any other file has none.
fn names<'a>(directories: impl Iterator<Item = &'a File>) -> BTreeSet<OsString> {
    let directories = directories.filter(|file| file.metadata().is_ok_and(|found| found.is_dir()));
    let entries = directories.filter_map(|directory| fs::read_dir(path_of(directory)).ok()).flatten();
    entries.flatten().map(|found| found.file_name()).collect()
}

/// The visible files, links and directories in merged directories.
fn children(directories: &[File]) -> impl Iterator<Item = (OsString, Vec<File>)> {
    names(directories.iter()).into_iter().filter_map(|name| {
        let found = entry(directories, &name);
        (!found.is_empty()).then_some((name, found))
    })
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::UNIX_EPOCH;

    use tempfile::TempDir;

    use super::*;

    const ROOMY: Space = Space { bytes: 1 << 20, inodes: 100 };

    /// Two layers and an empty volume. A content that begins with `->` is the target of a link.
    fn image(entries: &[(&str, &str)]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in ["upper", "lower", "volume"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        for (path, content) in entries {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let link = content.strip_prefix("->");
            link.map_or_else(|| fs::write(&path, content), |target| symlink(target, &path)).unwrap();
        }
        dir
    }

    /// The names in the volume after a fill.
    fn filled(dir: &TempDir, home: &str, space: Space) -> String {
        let owner = dir.path().metadata().unwrap();
        let source = Source {
            layers: &["upper", "lower"].map(|name| dir.path().join(name)),
            home: Path::new(home),
            uid: owner.uid(),
            gid: owner.gid(),
            stored_id: &|id| id,
        };
        let volume = dir.path().join("volume");
        fill_within(&volume, &source, space).unwrap();
        let names = names([File::open(volume).unwrap()].iter());
        names.iter().map(|name| name.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_new_home_gets_the_merged_home_and_then_the_skeleton() {
        let dir = image(&[
            ("upper/home/app/.rc", "upper"),
            ("lower/home/app/.rc", "lower"),
            ("lower/home/app/bin/tool", "tool"),
            ("upper/home/app/bin/host", "->/etc"),
            ("lower/etc/skel/.rc", "skeleton"),
            ("lower/etc/skel/.profile", "skeleton"),
            ("volume/.sandkeeper-staging/interrupted", ""),
        ]);
        let tool = dir.path().join("lower/home/app/bin/tool");
        File::open(&tool).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1000)).unwrap();
        fs::set_permissions(&tool, Permissions::from_mode(0o751)).unwrap();
        fs::hard_link(&tool, tool.with_file_name("alias")).unwrap();

        assert_eq!(filled(&dir, "/home/app", ROOMY), ".profile .rc .sandkeeper-skel bin");
        let volume = dir.path().join("volume");
        let read = |name| fs::read_to_string(volume.join(name)).unwrap();
        assert_eq!([".rc", ".profile", "bin/alias"].map(read), ["upper", "skeleton", "tool"]);
        let copy = volume.join("bin/tool").metadata().unwrap();
        assert_eq!((copy.mode() & 0o7777, copy.mtime(), copy.nlink()), (0o751, 1000, 2));
        assert_eq!(fs::read_link(volume.join("bin/host")).unwrap(), Path::new("/etc"));

        fs::remove_file(volume.join(".rc")).unwrap();
        assert_eq!(filled(&dir, "/home/app", ROOMY), ".profile .sandkeeper-skel bin");
    }

    #[test]
    fn an_entry_that_does_not_fit_is_left_out_whole_and_named() {
        let large = "x".repeat(100_000);
        for space in [Space { bytes: 50_000, ..ROOMY }, Space { inodes: 3, ..ROOMY }] {
            let dir = image(&[
                ("lower/root/a-large/small", ""),
                ("lower/root/a-large/large", &large),
                ("lower/root/z-small", "small"),
            ]);
            assert_eq!(filled(&dir, "/root", space), "sandkeeper-not-copied.txt z-small");
            let note = fs::read_to_string(dir.path().join("volume").join(LEFT_OUT)).unwrap();
            assert!(note.ends_with("\n\na-large\n"), "{note}");
        }
    }

    #[test]
    fn neither_the_root_nor_the_host_is_copied() {
        let dir = image(&[("lower/file", ""), ("lower/home/root", "->/"), ("lower/home/host", "->/etc")]);
        for home in ["/", "/home/root", "/home/host", "/file", "/nonexistent"] {
            assert_eq!(filled(&dir, home, ROOMY), "", "{home}");
        }
    }
}
