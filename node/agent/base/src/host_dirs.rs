//! The directories that an agent offers to containers (`agent --host-dir`).
//!
//! Architecture invariant: sandboxes change these directories at any time, so no path in them is followed twice, and no
//! link at all. [`open`] resolves a subdirectory once, and the launcher mounts that descriptor.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstatvfs, openat2};
use rustix::io::Errno;

use crate::errors::HostProblem;
use crate::userns::{FIRST_HOST_ID, IdMap};

/// The most offers of an agent, as the control nodes accept them.
const MAX_OFFERS: usize = 32;
/// The most namespaces of one offer, likewise.
const MAX_NAMESPACES: usize = 64;
/// The longest name of an offer or a namespace.
const MAX_NAME: usize = 63;

/// A directory on offer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostDir {
    /// The name by which sandboxes mount it.
    pub name: String,
    /// Its absolute path.
    pub path: PathBuf,
    /// The namespaces whose sandboxes may mount it.
    pub namespaces: BTreeSet<String>,
    /// Whether sandboxes may change its files.
    pub writable: bool,
    /// A container's user acts as the directory's owner.
    pub as_owner: bool,
}

impl HostDir {
    /// The syntax of an offer.
    pub const SYNTAX: &str = "NAME=PATH[:ro|:rw][:owner][:namespace=NAME]...";

    /// Parses the two sides of [`Self::SYNTAX`]. `writable` applies if the text has neither `:ro` nor `:rw`.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn parse(name: &str, text: &str, writable: bool) -> Result<Self, String> {
        let mut path = text;
        let mut modes = BTreeSet::new();
        let mut namespaces = BTreeSet::new();
        let mut as_owner = false;
        // From the right, because a path may contain colons.
        while let Some((rest, option)) = path.rsplit_once(':') {
            match (option, option.strip_prefix("namespace=")) {
                ("ro" | "rw", _) => _ = modes.insert(option),
                ("owner", _) => as_owner = true,
                (_, Some(namespace)) => _ = namespaces.insert(checked_name("namespace", namespace)?),
                _ => break,
            }
            path = rest;
        }
        if path.is_empty() || modes.len() > 1 {
            return Err(format!("`{name}={text}` is not {}", Self::SYNTAX));
        }
        if namespaces.is_empty() {
            namespaces.insert("default".to_owned());
        }
        let writable = modes.first().map_or(writable, |mode| *mode == "rw");
        Ok(Self { name: checked_name("name", name)?, path: path.into(), namespaces, writable, as_owner })
    }
}

impl fmt::Display for HostDir {
    /// Writes it in [`Self::SYNTAX`].
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.writable { "rw" } else { "ro" };
        let owner = if self.as_owner { ":owner" } else { "" };
        write!(f, "{}={}:{mode}{owner}", self.name, self.path.display())?;
        self.namespaces.iter().try_for_each(|namespace| write!(f, ":namespace={namespace}"))
    }
}

fn checked_name(what: &str, text: &str) -> Result<String, String> {
    let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if (1..=MAX_NAME).contains(&text.len()) && text.chars().all(is_inner) && text.trim_matches('-') == text {
        return Ok(text.to_owned());
    }
    Err(format!(
        "the {what} {text:?} must have 1 to {MAX_NAME} of a-z, 0-9 and '-', and start and end with a letter or digit"
    ))
}

/// The user and group of a file.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// An offer that has passed [`check`].
#[derive(Debug)]
pub struct Offer {
    /// Its path has no links.
    pub dir: HostDir,
    /// Whom a container's user acts as.
    pub owner: Option<Owner>,
    /// A container can leave a setuid file of the host's root in it, so the host's mount must have `nosuid`.
    pub needs_nosuid: bool,
}

/// Why an offer's directory cannot be reached now, such as a share that is not mounted. Blocks.
pub fn unavailable(dir: &HostDir) -> Option<String> {
    // A relative path or a mistyped option is a mistake in the settings, which `check` refuses.
    let is_mistake = dir.path.is_relative() || dir.path.to_string_lossy().contains(':');
    let error = dir.path.metadata().err().filter(|_| !is_mistake)?;
    Some(format!(
        "the host directory {} is not offered, because {} is unavailable: {error}; restore it or correct the offer \
         ({}), and restart the agent",
        dir.name,
        dir.path.display(),
        HostDir::SYNTAX
    ))
}

/// Checks the offers of an agent with this map of ids, and leaves out those that are [`unavailable`]. No sandbox may reach
/// the `private` paths. Blocks.
pub fn check(dirs: &[HostDir], ids: IdMap, private: &[PathBuf]) -> Result<Vec<Offer>, HostProblem> {
    if dirs.len() > MAX_OFFERS {
        return Err(format!("--host-dir is given {} times; the limit is {MAX_OFFERS}", dirs.len()).into());
    }
    let private: Vec<PathBuf> = private.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let mut offers = Vec::new();
    for (index, dir) in dirs.iter().enumerate() {
        if let Some(why) = unavailable(dir) {
            tracing::warn!("{why}");
            continue;
        }
        let offer = check_against(dir, &dirs[..index], dirs).and_then(|()| check_one(dir, ids, &private));
        offers.push(offer.map_err(|why| {
            format!("cannot offer {} as host directory {}: {why}", dir.path.display(), dir.name)
        })?);
    }
    Ok(offers)
}

/// Checks that an offer conflicts with no other.
fn check_against(dir: &HostDir, earlier: &[HostDir], all: &[HostDir]) -> Result<(), String> {
    if dir.namespaces.len() > MAX_NAMESPACES {
        return Err(format!("it has more than {MAX_NAMESPACES} namespaces"));
    }
    let namesakes = earlier.iter().filter(|other| other.name == dir.name);
    if let Some(namespace) = namesakes.flat_map(|other| other.namespaces.intersection(&dir.namespaces)).next()
    {
        return Err(format!("namespace {namespace} is already offered a directory of that name"));
    }
    // A sandbox could put a link in its place, which the agent would follow at its next start.
    let resolved = dir.path.canonicalize().unwrap_or_default();
    let parents = dir.path.ancestors().skip(1).filter(|_| dir.path.file_name().is_some());
    let parents: Vec<PathBuf> =
        parents.chain(resolved.parent()).filter_map(|parent| parent.canonicalize().ok()).collect();
    let contains_it = |other: &&HostDir| {
        other.writable
            && other
                .path
                .canonicalize()
                .is_ok_and(|top| parents.iter().any(|parent| parent.starts_with(&top)))
    };
    all.iter().find(contains_it).map_or(Ok(()), |other| {
        Err(format!(
            "its path leads through the writable host directory {}, whose sandboxes could replace it; offer \
             directories that are side by side",
            other.name
        ))
    })
}

/// Checks that an offer gives sandboxes neither the agent's files nor the host's root.
fn check_one(dir: &HostDir, ids: IdMap, private: &[PathBuf]) -> Result<Offer, String> {
    if !dir.path.is_absolute() {
        return Err("the path must be absolute".to_owned());
    }
    let unusable = |error: io::Error| format!("{error}; expected a directory, as in {}", HostDir::SYNTAX);
    let path = dir.path.canonicalize().map_err(unusable)?;
    if let Some(own) = private.iter().find(|own| own.starts_with(&path) || path.starts_with(own)) {
        return Err(format!(
            "sandboxes would reach the agent's own files in {}; offer another directory, or move --data-dir",
            own.display()
        ));
    }
    let opened = open_root(&path).map_err(unusable)?;
    let found = opened.metadata().map_err(unusable)?;
    let owner = dir.as_owner.then(|| Owner { uid: found.uid(), gid: found.gid() });
    if owner.is_some() && matches!(ids, IdMap::Rootless(_)) {
        return Err(
            "`:owner` needs root; without root, container root is already the agent's user".to_owned()
        );
    }
    if owner.is_some_and(|owner| owner.uid.max(owner.gid) >= FIRST_HOST_ID) {
        return Err("it belongs to an id of containers; remove `:owner`".to_owned());
    }
    // With `:owner`, new files belong to that owner. Otherwise container root is the host's unless ids are mapped.
    let writes_as_root = owner.map_or(ids == IdMap::Identity, |owner| owner.uid == 0 || owner.gid == 0);
    let needs_nosuid = dir.writable && writes_as_root;
    if needs_nosuid && !mount_flags(&opened).map_err(unusable)?.contains(StatVfsMountFlags::NOSUID) {
        let userns = if owner.is_some() { "" } else { "use --userns and give it to the id 2000000000, " };
        return Err(format!(
            "a container could leave a setuid program of root in it; offer it with `:ro`, {userns}give it to an \
             ordinary user and group and offer it with `:owner`, or run `mount --bind -o nosuid {0} {0}`",
            path.display()
        ));
    }
    Ok(Offer { dir: HostDir { path, ..dir.clone() }, owner, needs_nosuid })
}

/// Opens the directory of an [`Offer`]. Blocks.
pub fn open_root(root: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(CWD, root, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
}

/// Opens a directory beneath `root`, or `root` itself if `subdir` is empty. Blocks.
pub fn open(root: &File, subdir: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match openat2(root, Path::new(".").join(subdir), flags, Mode::empty(), resolve) {
        Ok(opened) => Ok(opened.into()),
        Err(Errno::LOOP) => Err(io::Error::other("its path contains a symbolic link")),
        Err(Errno::XDEV) => Err(io::Error::other("its path leads out of the host directory")),
        Err(error) => Err(error.into()),
    }
}

/// The flags of the mount that a file is on. Blocks.
pub fn mount_flags(file: &File) -> io::Result<StatVfsMountFlags> {
    Ok(fstatvfs(file)?.f_flag)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn parsed(text: &str) -> Result<HostDir, String> {
        let (name, rest) = text.split_once('=').unwrap();
        HostDir::parse(name, rest, false)
    }

    #[test]
    fn an_offer_is_read_only_and_for_the_default_namespace_unless_it_says_otherwise() {
        for (text, full) in [
            ("a=/srv", "a=/srv:ro:namespace=default"),
            ("a=/x:y:namespace=c:rw:namespace=b:owner", "a=/x:y:rw:owner:namespace=b:namespace=c"),
        ] {
            assert_eq!(parsed(text).unwrap().to_string(), full);
            assert_eq!(parsed(full), parsed(text));
        }
        for text in
            ["A=/srv", "-a=/srv", "a=", "a=:rw", "a=/srv:ro:rw", "a=/srv:namespace=", "a=/s:namespace=*"]
        {
            assert!(parsed(text).is_err(), "{text}");
        }
    }

    #[test]
    fn offers_that_sandboxes_could_abuse_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a/inner", "b", "agent/data/work"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        symlink("../b", dir.path().join("a/link")).unwrap();
        let checked = |texts: &[&str]| {
            let at = |text: &&str| parsed(&text.replace('$', dir.path().to_str().unwrap())).unwrap();
            let dirs: Vec<_> = texts.iter().map(at).collect();
            check(&dirs, IdMap::Shifted, &[dir.path().join("agent/data")])
        };
        checked(&["a=$/a:rw", "a=$/a:namespace=other", "b=$/b"]).unwrap();
        checked(&["a=$/a", "inner=$/a/inner:rw"]).unwrap();
        let offers = checked(&["gone=$/missing", "b=$/b"]).unwrap();
        assert_eq!(offers.iter().map(|offer| &offer.dir.name).collect::<Vec<_>>(), ["b"]);
        for (texts, why) in [
            (&["a=$/a:writable"][..], HostDir::SYNTAX),
            (&["a=relative"], "absolute"),
            (&["a=$/agent"], "agent's own files"),
            (&["a=$/agent/data/work"], "agent's own files"),
            (&["a=$/a", "a=$/b"], "already offered"),
            (&["inner=$/a/inner", "a=$/a:rw"], "could replace it"),
            (&["a=$/a:rw", "b=$/a/link"], "could replace it"),
            (&["a=$/a"; MAX_OFFERS + 1], "the limit is 32"),
        ] {
            let refusal = checked(texts).unwrap_err();
            assert!(refusal.reason.contains(why), "{texts:?}: {refusal}");
        }
    }

    #[test]
    fn a_subdirectory_is_opened_only_beneath_its_root_and_without_links() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("root/a/b")).unwrap();
        symlink("a", top.join("root/inward")).unwrap();
        symlink(&top, top.join("root/a/outward")).unwrap();
        symlink("root", top.join("linked")).unwrap();
        let root = open_root(&top.join("root")).unwrap();
        for good in ["", "a", "a/b"] {
            open(&root, good.as_ref()).unwrap();
        }
        for bad in ["..", "a/../..", "/", "inward", "inward/b", "a/outward", "a/outward/root", "missing"] {
            assert!(open(&root, bad.as_ref()).is_err(), "{bad}");
        }
        assert!(open_root(&top.join("linked")).is_err());
    }
}
