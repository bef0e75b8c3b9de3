//! Lists what the upper directories of an overlay change in the lower ones, by the rules of overlayfs.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use sandkeeper_dockerfile::error::because;
use sandkeeper_dockerfile::files::{Node, list};

use super::pack::PackHost;
use super::walk::{is_whiteout, open_below, open_top, path_of, size_on_disk, walk_live};

/// The most memory for a list of changes. That is about five million files.
const MAX_LIST_BYTES: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Anything but a directory.
    File,
    /// A directory through which the lower layers show.
    Directory,
    OpaqueDirectory,
    Whiteout,
}

/// A fingerprint that differs whenever a file's content or attributes may differ.
pub(crate) type Stamp = [u8; 16];

/// A file's `ctime`.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeTime {
    pub(crate) seconds: i64,
    pub(crate) nanos: i64,
}

/// All files of a tree, as if they were one.
pub(crate) struct TreeSummary {
    pub(crate) stamp: Stamp,
    /// Their approximate disk usage.
    pub(crate) bytes: u64,
}

/// A path in one of the layers, which are numbered from the top.
#[derive(Clone)]
struct Place {
    layer: usize,
    path: PathBuf,
}

/// One entry of a layer that replaces the upper directories.
pub(crate) struct Change {
    /// Empty for the root.
    pub(crate) path: PathBuf,
    pub(crate) kind: Kind,
    pub(crate) stamp: Stamp,
    /// Its approximate disk usage.
    pub(crate) bytes: u64,
    /// The device and the inode of a file that has several names.
    pub(crate) shared_inode: Option<(u64, u64)>,
    layer: usize,
    /// Its path in that layer, if a directory above it was renamed.
    origin: Option<PathBuf>,
}

impl Change {
    /// An entry that is in none of the layers.
    pub(crate) fn generated(path: PathBuf, kind: Kind, stamp: Stamp, bytes: u64) -> Self {
        Self { path, kind, stamp, bytes, shared_inode: None, layer: 0, origin: None }
    }
}

/// A directory that has yet to be read.
struct Directory {
    path: PathBuf,
    /// The directories that it merges, the uppermost first.
    parts: Vec<Place>,
    /// It is in a renamed directory. An image cannot express that, so it has to hold all the files.
    is_whole: bool,
}

/// The open parts of a directory.
type Opened = Vec<(Place, OwnedFd)>;

pub(crate) struct Changes<'a> {
    /// In the order of their paths.
    pub(crate) entries: Vec<Change>,
    /// For each layer that stays, the size of the files in it that the changes overwrite or delete.
    pub(crate) hidden_bytes: Vec<u64>,
    /// The latest change time of any file.
    pub(crate) newest: ChangeTime,
    layers: Vec<OwnedFd>,
    /// How many of the layers have changes.
    changed: usize,
    host: PackHost<'a>,
    list_bytes: usize,
}

impl<'a> Changes<'a> {
    /// Lists what the first `changed` of `layers` do to the rest. Only the first may have renamed directories.
    pub(crate) fn scan(layers: &[PathBuf], changed: usize, host: PackHost<'a>) -> io::Result<Self> {
        let mut changes = Self {
            entries: Vec::new(),
            hidden_bytes: vec![0; layers.len()],
            newest: ChangeTime::default(),
            layers: layers.iter().map(|layer| open_top(layer)).collect::<io::Result<_>>()?,
            changed,
            host,
            list_bytes: 0,
        };
        let parts = changes.roots();
        changes.add(PathBuf::new(), &parts[0], &Node::at(layers[0].clone())?, Kind::Directory)?;
        let mut pending = vec![Directory { path: PathBuf::new(), parts, is_whole: false }];
        while let Some(directory) = pending.pop() {
            host.check(0)?;
            let read = changes.read(&directory, &mut pending);
            read.map_err(|error| because(format_args!("{:.200}", directory.path.to_string_lossy()), &error))?;
        }
        changes.entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        Ok(changes)
    }

    /// Runs `work` on the file of an entry.
    pub(crate) fn with_node(
        &self,
        entry: &Change,
        work: impl FnOnce(&Node) -> io::Result<()>,
    ) -> io::Result<()> {
        let path = entry.origin.as_ref().unwrap_or(&entry.path);
        let directory = open_below(&self.layers[entry.layer], path.parent().unwrap_or(path))?;
        work(&Node::at(path_of(&directory).join(path.file_name().unwrap_or(OsStr::new("."))))?)
    }

    /// Summarizes a tree that is not part of the overlay.
    pub(crate) fn stamp_tree(&mut self, top: &Path) -> io::Result<TreeSummary> {
        let mut hasher = blake3::Hasher::new();
        let mut bytes = 0;
        let mut add = |path: &Path, node: &Node| {
            hasher.update(path.as_os_str().as_bytes()).update(&[0]).update(&self.stamp(&node.metadata));
            bytes += size_on_disk(node);
            Ok(true)
        };
        add(Path::new(""), &Node::at(top.to_owned())?)?;
        walk_live(top, &mut add)?;
        Ok(TreeSummary { stamp: finish(&hasher), bytes })
    }

    fn roots(&self) -> Vec<Place> {
        (0..self.layers.len()).map(|layer| Place { layer, path: PathBuf::new() }).collect()
    }

    fn open(&self, parts: &[Place]) -> io::Result<Opened> {
        parts
            .iter()
            .map(|part| Ok((part.clone(), open_below(&self.layers[part.layer], &part.path)?)))
            .collect()
    }

    /// Adds the entries of one directory, and queues its subdirectories.
    fn read(&mut self, directory: &Directory, pending: &mut Vec<Directory>) -> io::Result<()> {
        let parts = self.open(&directory.parts)?;
        let changed = parts.partition_point(|(part, _)| directory.is_whole || part.layer < self.changed);
        let mut names = BTreeSet::<OsString>::new();
        for (_, part) in &parts[..changed] {
            names.extend(list(&path_of(part), 0)?.names);
        }
        for name in names {
            let path = directory.path.join(&name);
            let found = find(&parts, &name)?;
            let Some((top, node)) = found.first() else { continue };
            let kept = found.iter().find(|(place, _)| !directory.is_whole && place.layer >= self.changed);
            let kept = kept.filter(|(_, node)| !is_whiteout(node));
            let kind = if is_whiteout(node) || node.metadata.file_type().is_socket() {
                // Whiteouts that hide nothing would accumulate.
                if kept.is_none() {
                    continue;
                }
                Kind::Whiteout
            } else if !node.metadata.is_dir() {
                Kind::File
            } else if let Some(origin) = self.host.redirect(node).filter(|_| top.layer == 0) {
                let parts = [vec![top.clone()], self.follow(&directory.parts, &origin)?].concat();
                pending.push(Directory { path: path.clone(), parts, is_whole: true });
                Kind::OpaqueDirectory
            } else {
                let (parts, end) = self.merge(&found);
                pending.push(Directory { path: path.clone(), parts, is_whole: directory.is_whole });
                if end.is_some_and(|layer| layer < self.changed) {
                    Kind::OpaqueDirectory
                } else {
                    Kind::Directory
                }
            };
            if let Some((place, hidden)) = kept.filter(|_| kind != Kind::Directory) {
                self.hidden_bytes[place.layer] += content_bytes(hidden)?;
            }
            self.add(path, top, node, kind)?;
        }
        Ok(())
    }

    /// The directories that overlayfs merges of these files with one name, and the layer that hides the rest.
    fn merge(&self, found: &[(Place, Node)]) -> (Vec<Place>, Option<usize>) {
        let mut parts = Vec::new();
        for (place, node) in found {
            if node.metadata.is_dir() {
                parts.push(place.clone());
            }
            if !node.metadata.is_dir() || self.host.is_opaque(node) {
                return (parts, Some(place.layer));
            }
        }
        (parts, None)
    }

    /// The lower parts of a renamed directory. `origin` is its former path, or its former name in `parent`.
    fn follow(&self, parent: &[Place], origin: &Path) -> io::Result<Vec<Place>> {
        let mut parts = if origin.is_absolute() { self.roots() } else { parent.to_vec() };
        parts.retain(|part| part.layer > 0);
        for component in origin.components().filter(|component| *component != Component::RootDir) {
            let Component::Normal(name) = component else {
                return Err(io::Error::other("a renamed directory has an invalid origin"));
            };
            (parts, _) = self.merge(&find(&self.open(&parts)?, name)?);
        }
        Ok(parts)
    }

    fn add(&mut self, path: PathBuf, place: &Place, node: &Node, kind: Kind) -> io::Result<()> {
        let metadata = &node.metadata;
        let origin = (place.path != path).then(|| place.path.clone());
        self.list_bytes += size_of::<Change>()
            + path.as_os_str().len()
            + origin.iter().map(|origin| origin.as_os_str().len()).sum::<usize>();
        if self.list_bytes > MAX_LIST_BYTES {
            let limit = MAX_LIST_BYTES >> 20;
            return Err(io::Error::other(format!(
                "the list of changed files exceeds {limit} MiB; use --disk"
            )));
        }
        let stamp = if kind == Kind::Whiteout { Stamp::default() } else { self.stamp(metadata) };
        let shared_inode =
            (kind == Kind::File && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
        self.entries.push(Change {
            path,
            kind,
            stamp,
            bytes: size_on_disk(node),
            shared_inode,
            layer: place.layer,
            origin,
        });
        Ok(())
    }

    /// Computes a file's stamp, and advances `newest`.
    ///
    /// No process can set the change time. The device is left out, because a reboot may renumber it.
    fn stamp(&mut self, metadata: &Metadata) -> Stamp {
        self.newest = self.newest.max(ChangeTime { seconds: metadata.ctime(), nanos: metadata.ctime_nsec() });
        let mut hasher = blake3::Hasher::new();
        for time in [metadata.ctime(), metadata.ctime_nsec(), metadata.mtime(), metadata.mtime_nsec()] {
            hasher.update(&time.to_le_bytes());
        }
        for number in [metadata.ino(), metadata.len(), metadata.mode().into()] {
            hasher.update(&number.to_le_bytes());
        }
        finish(&hasher)
    }
}

fn finish(hasher: &blake3::Hasher) -> Stamp {
    let mut stamp = Stamp::default();
    hasher.finalize_xof().fill(&mut stamp);
    stamp
}

/// The files with this name in the parts of a directory, the uppermost first.
fn find(parts: &Opened, name: &OsStr) -> io::Result<Vec<(Place, Node)>> {
    let mut found = Vec::new();
    for (part, directory) in parts {
        match Node::at(path_of(directory).join(name)) {
            Ok(node) => found.push((Place { layer: part.layer, path: part.path.join(name) }, node)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// The bytes in a file, or in all files of a directory.
fn content_bytes(top: &Node) -> io::Result<u64> {
    let own =
        |node: &Node| if node.metadata.is_file() { node.metadata.len().min(size_on_disk(node)) } else { 0 };
    let mut bytes = own(top);
    if top.metadata.is_dir() {
        walk_live(&top.path, &mut |_, node| {
            bytes += own(node);
            Ok(true)
        })?;
    }
    Ok(bytes)
}
