//! Lists and classifies the files of a data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::{VerifiedFiles, length};
use crate::inspect::InspectError;
use crate::inspect::copy::list;

/// The kind of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Identity,
    Log,
    Places,
    Journal,
    Meta,
    End,
    Snapshot,
    Index,
    Lock,
    Other,
}

impl Kind {
    fn for_path(path: &Path) -> Self {
        let parts: Vec<_> = path.iter().map(|part| part.to_string_lossy()).collect();
        let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
        let ends_with = |end: &str| path.extension().is_some_and(|extension| extension == end);
        match parts[..] {
            ["node.toml"] => Self::Identity,
            ["LOCK"] => Self::Lock,
            ["log", "end"] => Self::End,
            ["log", "journal"] => Self::Journal,
            ["log", "meta", ..] => Self::Meta,
            ["log", database, "places"] if database.starts_with("log-") => Self::Places,
            ["log", database, _, ..] if database.starts_with("log-") => Self::Log,
            ["snapshots", name] if name.starts_with("snapshot-") && ends_with("sk") => Self::Snapshot,
            ["index", name] if name.starts_with("section-") && !ends_with("tmp") => Self::Index,
            _ => Self::Other,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Identity => "node.toml",
            Self::Log => "log databases",
            Self::Places => "places",
            Self::Journal => "log/journal",
            Self::Meta => "log/meta",
            Self::End => "log/end",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Lock => "LOCK",
            Self::Other => "not read",
        }
    }
}

struct ListedFile {
    kind: Kind,
    bytes: u64,
}

/// Every file of a data directory.
pub(super) struct Listing {
    files: BTreeMap<PathBuf, ListedFile>,
}

impl Listing {
    pub(super) fn read(data_dir: &Path) -> Result<Self, InspectError> {
        let mut files = BTreeMap::new();
        let mut directories = vec![data_dir.to_owned()];
        while let Some(directory) = directories.pop() {
            for path in list(&directory)? {
                if path.is_dir() {
                    directories.push(path);
                } else {
                    let kind = Kind::for_path(path.strip_prefix(data_dir).unwrap_or(&path));
                    let bytes = length(&path);
                    files.insert(path, ListedFile { kind, bytes });
                }
            }
        }
        Ok(Self { files })
    }

    /// The total bytes to read.
    pub(super) fn bytes(&self) -> u64 {
        let is_read = |kind| matches!(kind, Kind::Log | Kind::Journal | Kind::Snapshot | Kind::Index);
        self.files.values().filter(|file| is_read(file.kind)).map(|file| file.bytes).sum()
    }

    pub(super) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Path> {
        self.files.iter().filter(move |(_, file)| file.kind == kind).map(|(path, _)| path.as_path())
    }

    pub(super) fn length(&self, path: &Path) -> u64 {
        self.files.get(path).map_or(0, |file| file.bytes)
    }

    /// The total size of the log files below `directory`.
    pub(super) fn below(&self, directory: &Path) -> u64 {
        let inside =
            self.files.iter().filter(|(path, file)| file.kind == Kind::Log && path.starts_with(directory));
        inside.map(|(_, file)| file.bytes).sum()
    }

    pub(super) fn summary(&self, entries: &BTreeMap<Kind, u64>) -> Vec<VerifiedFiles> {
        let mut by_kind = BTreeMap::<Kind, VerifiedFiles>::new();
        for ListedFile { kind, bytes } in self.files.values() {
            let new = || VerifiedFiles {
                what: kind.name(),
                files: 0,
                bytes: 0,
                entries: entries.get(kind).copied(),
            };
            let of_kind = by_kind.entry(*kind).or_insert_with(new);
            of_kind.files += 1;
            of_kind.bytes += bytes;
        }
        by_kind.into_values().collect()
    }
}
