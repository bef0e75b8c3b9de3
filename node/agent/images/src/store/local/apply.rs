//! Applies a layer's tar stream to a directory (OCI image specification, "Applying Changesets"). Everything here blocks.
//!
//! Architecture invariant: layers are untrusted. The kernel resolves each entry's parent as if the directory were the
//! root, and the last name of a path is never followed.

mod directory;
pub(super) mod headers;
pub(super) mod sparse;

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Read, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Uid, XattrFlags, chmodat, chownat,
    lremovexattr, lsetxattr, mkdirat, mknodat, openat, openat2, symlinkat,
};
use rustix::io::Errno;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_builder::exact::{self, ATTRIBUTE, Content, MARK, MAX_HOLE_BYTES};
use tar::{Entry, EntryType};

use self::directory::{Directory, Place, Visit};
use self::headers::{Extensions, Headers};
use super::if_exists;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &str = ".wh..wh..opq";
/// The most entries of a layer.
pub(super) const MAX_ENTRIES: usize = 5_000_000;
/// The most links that one path may lead through, as in Linux.
const MAX_LINKS: u32 = 40;
/// The disk space that an entry counts for, besides its content.
const ENTRY_BYTES: u64 = 4_096;
/// The bytes between two checks of the disk.
const STEP_BYTES: u64 = 4 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// What a layer may use.
pub(crate) struct Limits<'a> {
    /// The most unpacked bytes.
    pub(crate) bytes: u64,
    /// Only a layer may have `..` in its paths.
    pub(crate) content: Content,
    /// Asked before up to this many more bytes are written.
    pub(crate) check: &'a dyn Fn(u64) -> io::Result<()>,
}

/// Why a tar stream cannot be applied.
#[derive(Debug)]
pub(crate) struct ApplyError {
    /// The path of the entry that has failed, escaped and shortened.
    pub(crate) entry: Option<String>,
    pub(crate) error: io::Error,
}

impl From<ApplyError> for io::Error {
    fn from(ApplyError { entry, error }: ApplyError) -> Self {
        match entry {
            Some(path) => Self::new(error.kind(), format!("entry {path}: {error}")),
            None => error,
        }
    }
}

/// Applies all of `tar` below `root`, and returns the unpacked size.
pub(crate) fn apply(
    tar: &mut dyn Read,
    root: &File,
    ids: IdMap,
    limits: &Limits<'_>,
) -> Result<u64, ApplyError> {
    apply_index(tar, root, ids, limits, None)
}

/// The type of an index's entry that stands for a file. Its link name is the number of its content.
pub(super) const PLACEHOLDER: u8 = b'C';

/// Called for each new regular file before it gets its attributes, with the number of its content if it is a placeholder.
pub(super) type OnFile<'a> = &'a dyn Fn(&File, Option<usize>) -> io::Result<()>;

/// Like [`apply`]. With `on_file`, the stream may have placeholders.
pub(super) fn apply_index(
    tar: &mut dyn Read,
    root: &File,
    ids: IdMap,
    limits: &Limits<'_>,
    on_file: Option<OnFile<'_>>,
) -> Result<u64, ApplyError> {
    let unnamed = |error| ApplyError { entry: None, error };
    let headers = Headers::new();
    let mut layer = Applier {
        root,
        ids,
        limits,
        on_file,
        bytes: 0,
        hole_bytes: 0,
        checked: 0,
        created: HashSet::new(),
        devices: HashSet::new(),
        hasher: RandomState::new(),
        visit: None,
        buffer: vec![0; BUFFER_BYTES],
    };
    let mut archive = tar::Archive::new(headers.watch(tar));
    for entry in archive.entries().map_err(unnamed)? {
        let mut entry = entry.map_err(unnamed)?;
        let mut path = entry.path().map_err(unnamed)?.into_owned();
        let applied = headers.during_entry(|extensions| {
            let stated = sparse::name(extensions).unwrap_or(&path);
            let has_parent = stated.components().any(|part| part == Component::ParentDir);
            path = clean(stated);
            if has_parent && limits.content != Content::Layer {
                return Err(io::Error::other("its path contains `..`"));
            }
            layer.apply_entry(&path, &mut entry, extensions)?;
            layer.copy(&mut entry, &mut io::sink())
        });
        applied.map_err(|error| {
            let escaped = path.to_string_lossy().escape_debug().to_string();
            ApplyError { entry: Some(format!("{escaped:.200}")), error }
        })?;
    }
    drop(archive);
    layer.leave().map_err(unnamed)?;
    // The digest covers the padding after the last entry.
    layer.copy(tar, &mut io::sink()).map_err(unnamed)?;
    Ok(layer.bytes)
}

struct Applier<'a> {
    root: &'a File,
    ids: IdMap,
    limits: &'a Limits<'a>,
    on_file: Option<OnFile<'a>>,
    bytes: u64,
    hole_bytes: u64,
    /// The value of `bytes` up to which the disk is known to have space.
    checked: u64,
    /// Hashes of this layer's paths and their parents. Whiteouts apply only to lower layers.
    created: HashSet<u64>,
    /// Hashes of the paths of the devices that were left out.
    devices: HashSet<u64>,
    hasher: RandomState,
    /// The directory of the previous entry, unless that entry may have changed where its path leads.
    visit: Option<Visit>,
    buffer: Vec<u8>,
}

impl Applier<'_> {
    fn apply_entry(
        &mut self,
        path: &Path,
        entry: &mut Entry<'_, impl Read>,
        extensions: &Extensions,
    ) -> io::Result<()> {
        self.charge(ENTRY_BYTES)?;
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            // Only a commit changes the root directory.
            if self.is_exact(extensions) && entry.header().entry_type().is_dir() {
                self.leave()?;
                return self.set_attributes(self.open(path)?.itself(), entry.header(), extensions);
            }
            return Ok(());
        };
        if entry.header().entry_type() == EntryType::XGlobalHeader {
            return Ok(());
        }
        let visit = self.enter(parent)?;
        let mut has_removed = true;
        match name.as_bytes().strip_prefix(WHITEOUT).filter(|_| self.limits.content != Content::Nested) {
            Some(_) if self.limits.content == Content::Files => {
                return Err(io::Error::other("an image cannot contain a name that starts with `.wh.`"));
            }
            Some(_) if name == OPAQUE => self.remove_lower(parent, true)?,
            Some(b"" | b"." | b"..") => return Err(io::Error::other("invalid whiteout")),
            Some(hidden) => self.remove_lower(&parent.join(OsStr::from_bytes(hidden)), false)?,
            None => {
                let hashes = path.ancestors().map(|path| self.hasher.hash_one(path));
                let new: Vec<u64> = hashes.take_while(|hash| !self.created.contains(hash)).collect();
                self.created.extend(new);
                if self.created.len() > MAX_ENTRIES {
                    return Err(io::Error::other(format!("the layer has more than {MAX_ENTRIES} entries")));
                }
                if matches!(entry.header().entry_type(), EntryType::Char | EntryType::Block) {
                    self.devices.insert(self.hasher.hash_one(path));
                }
                let place = visit.directory.at(name);
                let kind = kind_of(entry);
                let old = if_exists(place.stat())?.map(|old| FileType::from_raw_mode(old.st_mode));
                let is_merged = kind.is_dir() && old == Some(FileType::Directory);
                has_removed = old.is_some() && !is_merged;
                if has_removed {
                    remove(&place.path())?;
                }
                if is_merged {
                    self.set_attributes(place, entry.header(), extensions)?;
                } else {
                    self.create(place, kind, entry, extensions)?;
                }
            }
        }
        self.visit = Some(visit);
        if has_removed { self.leave() } else { Ok(()) }
    }

    /// Opens the directory of an entry. Most entries have that of the previous one, and its lookup costs more than a file.
    fn enter(&mut self, path: &Path) -> io::Result<Visit> {
        if let Some(visit) = self.visit.take_if(|visit| visit.path == path) {
            return Ok(visit);
        }
        self.leave()?;
        Visit::begin(path, self.create_directories(path)?)
    }

    fn leave(&mut self) -> io::Result<()> {
        self.visit.take().map_or(Ok(()), Visit::end)
    }

    /// Creates the entry at a place that is free.
    fn create(
        &mut self,
        place: Place<'_>,
        kind: EntryType,
        entry: &mut Entry<'_, impl Read>,
        extensions: &Extensions,
    ) -> io::Result<()> {
        let Place { directory, name } = place;
        let link = entry.link_name()?.unwrap_or_default().into_owned();
        let create_file = || {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            openat(directory, name, flags, Mode::from(0o644)).map(File::from)
        };
        match kind {
            EntryType::Directory => mkdirat(directory, name, Mode::from(0o755))?,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                if entry.size() > self.limits.bytes {
                    return self.charge(entry.size());
                }
                let mut file = create_file()?;
                match sparse::Map::read(extensions, entry)? {
                    Some(map) if self.is_exact(extensions) => self.copy_parts(map, entry, &mut file)?,
                    Some(map) => self.copy(&mut map.expand(entry), &mut file)?,
                    None => self.copy(entry, &mut file)?,
                }
                self.on_file.map_or(Ok(()), |on_file| on_file(&file, None))?;
            }
            _ if let Some(on_file) = self.on_file.filter(|_| kind.as_byte() == PLACEHOLDER) => {
                let number =
                    link.to_str().and_then(|number| number.parse().ok()).ok_or(ErrorKind::InvalidData)?;
                on_file(&create_file()?, Some(number))?;
            }
            EntryType::Symlink => symlinkat(link, directory, name)?,
            EntryType::Link => return self.hard_link(&clean(&link), &place.path(), extensions),
            EntryType::Fifo => mknodat(directory, name, FileType::Fifo, Mode::empty(), 0)?,
            // The number 0 is a whiteout, which opens no device. The entry's own number is ignored.
            EntryType::Char if self.limits.content == Content::Nested => {
                mknodat(directory, name, FileType::CharacterDevice, Mode::empty(), 0)?;
            }
            // A container gets its own /dev, and can open no other device.
            EntryType::Char | EntryType::Block => return Ok(()),
            other => return Err(io::Error::other(format!("unsupported entry type {other:?}"))),
        }
        self.set_attributes(place, entry.header(), extensions)
    }

    /// Whether a commit has written the entry. See [`MARK`].
    fn is_exact(&self, extensions: &Extensions) -> bool {
        self.limits.content != Content::Files && extensions.iter().any(|(key, _)| key == MARK)
    }

    /// Writes a sparse file with its holes.
    fn copy_parts(&mut self, map: sparse::Map, data: &mut dyn Read, file: &mut File) -> io::Result<()> {
        let mut end = 0;
        for part in map.parts() {
            self.hole_bytes = self.hole_bytes.saturating_add(part.start - end);
            if self.hole_bytes > MAX_HOLE_BYTES {
                return Err(io::Error::other(format!("it has over {} GiB of holes", MAX_HOLE_BYTES >> 30)));
            }
            end = part.end;
            if !part.is_empty() {
                // A part takes whole blocks.
                self.charge(part.start % ENTRY_BYTES + part.end.wrapping_neg() % ENTRY_BYTES)?;
            }
            file.seek(SeekFrom::Start(part.start))?;
            self.copy(&mut data.take(end - part.start), file)?;
            if file.stream_position()? != end {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        file.set_len(end)
    }

    fn hard_link(&mut self, existing: &Path, target: &Path, extensions: &Extensions) -> io::Result<()> {
        let (parent, name) = existing.parent().zip(existing.file_name()).ok_or(ErrorKind::InvalidData)?;
        let directory = self.open(parent)?;
        let source = directory.path().join(name);
        if self.devices.contains(&self.hasher.hash_one(existing)) {
            return Ok(());
        }
        // The overlay copies a file of a lower layer. A path of this layer can lead to one too, through a later link.
        let found = fs::symlink_metadata(&source)?;
        let bytes = if self.is_exact(extensions) { found.blocks() * 512 } else { found.len() };
        (self.limits.check)(bytes)?;
        if !self.created.contains(&self.hasher.hash_one(existing)) {
            self.charge(bytes)?;
        }
        fs::hard_link(source, target)
    }

    fn set_attributes(
        &mut self,
        place: Place<'_>,
        header: &tar::Header,
        extensions: &Extensions,
    ) -> io::Result<()> {
        let target = &place.path();
        let content = self.limits.content;
        let is_exact = self.is_exact(extensions);
        if is_exact || (content == Content::Layer && header.entry_type().is_dir()) {
            // A directory has those of lower layers, and a new file inherits an access control list.
            for name in exact::attribute_names(target)?.iter().filter(|name| content.keeps(name)) {
                lremovexattr(target, name)?;
            }
        }
        // Some tools leave numeric fields empty.
        let id = |id: io::Result<u64>| self.ids.host(id.ok().and_then(|id| id.try_into().ok()).unwrap_or(0));
        let user = id(header.uid());
        let group = id(header.gid());
        // Most files have the right owner and mode already, and a change costs ten times as much as this look.
        let found = place.stat()?;
        if found.st_uid != user || found.st_gid != group {
            // This comes first, because it clears setuid bits and capabilities.
            let user = (user != u32::MAX).then(|| Uid::from_raw(user));
            let group = (group != u32::MAX).then(|| Gid::from_raw(group));
            chownat(place.directory, place.name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if !header.entry_type().is_symlink() {
            let mode = header.mode()? & 0o7777;
            if found.st_mode & 0o7777 != mode {
                chmodat(place.directory, place.name, Mode::from(mode), AtFlags::empty())?;
            }
        }
        let mut time = Timespec { tv_sec: header.mtime().unwrap_or(0).cast_signed(), tv_nsec: 0 };
        for (key, value) in extensions {
            if key == "mtime" {
                time = str::from_utf8(value).ok().and_then(parse_time).unwrap_or(time);
            } else if let Some(name) = key.strip_prefix(ATTRIBUTE).filter(|name| content.keeps(name)) {
                self.charge(value.len() as u64)?;
                let value = exact::map_ids(name, value.clone(), |id| self.ids.host(id));
                match lsetxattr(target, name, &value, XattrFlags::empty()) {
                    Err(error) if is_exact => {
                        let why = format!("cannot set the extended attribute {name:?} of a file: {error}");
                        return Err(io::Error::new(ErrorKind::Unsupported, why));
                    }
                    // The file system or the user namespace cannot represent it.
                    Ok(()) | Err(Errno::NOTSUP | Errno::PERM | Errno::INVAL) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        place.set_time(time)
    }

    /// Removes what lower layers have at and below `top`.
    fn remove_lower(&mut self, top: &Path, keep_top: bool) -> io::Result<()> {
        let mut pending = if keep_top { self.children(top)? } else { vec![top.to_owned()] };
        while let Some(path) = pending.pop() {
            self.charge(ENTRY_BYTES)?;
            let Some((parent, name)) = path.parent().zip(path.file_name()) else { continue };
            let directory = self.open(parent)?;
            let target = directory.path().join(name);
            if !self.created.contains(&self.hasher.hash_one(&path)) {
                remove(&target)?;
            } else if fs::symlink_metadata(target).is_ok_and(|own| own.is_dir()) {
                pending.extend(self.children(&path)?);
            }
        }
        Ok(())
    }

    fn children(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(self.open(path)?.path())?.map(|child| Ok(path.join(child?.file_name()))).collect()
    }

    fn open(&self, path: &Path) -> io::Result<Directory> {
        let directory = match self.open_in_root(path) {
            // The kernel gives up at a `..` if any mount or rename coincides, and in a detached mount it may always do so.
            Err(Errno::AGAIN) => self.open_in_root(&self.resolve(path)?)?,
            opened => opened?,
        };
        // This fails beyond PATH_MAX. Links could otherwise build a tree that is too deep to remove.
        fs::read_link(directory.path())?;
        Ok(directory)
    }

    fn open_in_root(&self, path: &Path) -> Result<Directory, Errno> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        openat2(self.root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)
            .map(Directory)
    }

    /// Resolves the links and `..` in a path, without leaving the root.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let mut resolved = PathBuf::from("/");
        let mut pending = names(path);
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if matches!(name.as_bytes(), b"/" | b"." | b"..") {
                resolved = clean(&resolved.join(name));
                continue;
            }
            let parent = self.open_in_root(&resolved)?;
            match fs::read_link(parent.path().join(&name)) {
                Ok(_) if links == MAX_LINKS => return Err(Errno::LOOP.into()),
                Ok(link) => {
                    links += 1;
                    pending.extend(names(&link));
                }
                Err(error) if error.kind() == ErrorKind::InvalidInput => resolved.push(name),
                Err(error) => return Err(error),
            }
        }
        Ok(resolved)
    }

    /// Opens a directory, and creates it and its parents if they are missing, also behind dangling links.
    fn create_directories(&mut self, path: &Path) -> io::Result<Directory> {
        // Each path needs the one after it, which is its parent or the target of its link.
        let mut missing = vec![path.to_owned()];
        let mut links = 0;
        while let Some(path) = missing.last().cloned() {
            if let Some(directory) = if_exists(self.open(&path))? {
                missing.pop();
                if missing.is_empty() {
                    return Ok(directory);
                }
                continue;
            }
            let (parent, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::NotFound)?;
            let Some(directory) = if_exists(self.open(parent))? else {
                missing.push(parent.to_owned());
                continue;
            };
            let target = directory.path().join(name);
            // The parent exists, so the name is either a dangling link or missing.
            match if_exists(fs::read_link(&target))? {
                Some(_) if links == MAX_LINKS => break,
                Some(link) => {
                    links += 1;
                    missing.push(parent.join(link));
                }
                None => {
                    self.charge(ENTRY_BYTES)?;
                    fs::create_dir(&target)?;
                    lchown(&target, Some(self.ids.host(0)), Some(self.ids.host(0)))?;
                    fs::set_permissions(&target, Permissions::from_mode(0o755))?;
                }
            }
        }
        Err(Errno::LOOP.into())
    }

    fn copy(&mut self, from: &mut dyn Read, to: &mut dyn io::Write) -> io::Result<()> {
        loop {
            let mut filled = 0;
            while filled < BUFFER_BYTES {
                match from.read(&mut self.buffer[filled..]) {
                    Ok(0) => break,
                    Ok(count) => filled += count,
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            self.charge(filled as u64)?;
            to.write_all(&self.buffer[..filled])?;
            if filled < BUFFER_BYTES {
                return Ok(());
            }
        }
    }

    /// Counts bytes against the limits.
    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.limits.bytes {
            let limit = self.limits.bytes >> 20;
            return Err(io::Error::other(format!(
                "it expands beyond {limit} MiB, the limit for an archive of its size"
            )));
        }
        if self.bytes > self.checked {
            (self.limits.check)(bytes + STEP_BYTES)?;
            self.checked = self.bytes + STEP_BYTES;
        }
        Ok(())
    }
}

/// The absolute path without `.` and `..`.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            _ => {}
        }
    }
    clean
}

/// Parses seconds with an optional fraction.
fn parse_time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some(Timespec {
        tv_sec: seconds.parse().ok()?,
        tv_nsec: format!("{fraction:0<9.9}").parse::<u32>().ok()?.into(),
    })
}

fn kind_of(entry: &Entry<'_, impl Read>) -> EntryType {
    match entry.header().entry_type() {
        // Old archives mark a directory only by its name.
        EntryType::Regular if entry.path_bytes().ends_with(b"/") => EntryType::Directory,
        kind => kind,
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match if_exists(fs::symlink_metadata(path))? {
        Some(old) if old.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
