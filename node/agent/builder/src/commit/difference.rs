//! Finds the entries of the layer that leads from an earlier list of changes to the present one. Pure.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use crate::files::{Change, Kind, Stamp};

/// The entry for a [`Change`] in the index of a commit.
pub(super) struct Known {
    pub(super) path: PathBuf,
    pub(super) kind: Kind,
    pub(super) stamp: Stamp,
}

pub(super) struct Written {
    /// In the present list.
    pub(super) position: usize,
    /// It is a directory that must hide what all earlier layers have in it.
    pub(super) is_emptied: bool,
}

pub(super) struct Difference {
    /// In the order of the present list.
    pub(super) written: Vec<Written>,
    pub(super) deleted: Vec<PathBuf>,
    /// The approximate size of the layer's files.
    pub(super) bytes: u64,
}

impl Difference {
    /// Both lists are in the order of their paths.
    pub(super) fn between(earlier: &[Known], present: &[Change]) -> Self {
        let position_of = |path: &Path| present.binary_search_by(|entry| entry.path.as_path().cmp(path)).ok();
        let mut is_written = vec![false; present.len()];
        let mut is_emptied = vec![false; present.len()];
        // Whether the earlier layers still show in a directory.
        let mut is_merged = vec![false; present.len()];
        for (position, entry) in present.iter().enumerate() {
            let parent = entry.path.parent().and_then(position_of);
            let known = earlier
                .binary_search_by(|known| known.path.cmp(&entry.path))
                .ok()
                .map(|found| &earlier[found]);
            let known = known.filter(|_| parent.is_none_or(|parent| is_merged[parent]));
            let earlier_kind = known.map(|known| known.kind);
            is_emptied[position] =
                entry.kind == Kind::OpaqueDirectory && earlier_kind != Some(Kind::OpaqueDirectory);
            is_merged[position] =
                is_directory(entry.kind) && earlier_kind.is_some_and(is_directory) && !is_emptied[position];
            is_written[position] =
                known.is_none_or(|known| (known.kind, known.stamp) != (entry.kind, entry.stamp));
        }

        // The names of one file must be in one layer, and renaming the directory of one changes no stamp.
        let linked: HashSet<_> = present
            .iter()
            .zip(&is_written)
            .filter_map(|(entry, written)| entry.shared_inode.filter(|_| *written))
            .collect();
        for (entry, written) in present.iter().zip(&mut is_written) {
            *written |= entry.shared_inode.is_some_and(|inode| linked.contains(&inode));
        }

        let mut deleted = Vec::new();
        for known in
            earlier.iter().filter(|known| known.kind != Kind::Whiteout && position_of(&known.path).is_none())
        {
            if let Some(parent) =
                known.path.parent().and_then(position_of).filter(|parent| is_merged[*parent])
            {
                is_written[parent] = true;
                deleted.push(known.path.clone());
            }
        }

        // Other tools give a directory default attributes unless the layer has it.
        for position in (0..present.len()).rev() {
            if is_written[position]
                && let Some(parent) = present[position].path.parent().and_then(position_of)
            {
                is_written[parent] = true;
            }
        }
        let positions = || (0..present.len()).filter(|position| is_written[*position]);
        Self {
            written: positions()
                .map(|position| Written { position, is_emptied: is_emptied[position] })
                .collect(),
            deleted,
            bytes: positions().map(|position| present[position].bytes).sum(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty()
    }
}

fn is_directory(kind: Kind) -> bool {
    matches!(kind, Kind::Directory | Kind::OpaqueDirectory)
}
