//! Remembers the commits of one writable layer. A *commit* adds the container's changed files to its image as a layer.
//!
//! ```text
//! history.json   the layers that they have added
//! <hash>         an *index*: the list of changes as of one of those layers
//! ```
//! It is only a cache. Whatever is missing or damaged makes the next commit larger.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::references::Descriptor;
use serde::{Deserialize, Serialize};

use super::difference::Known;
use crate::files::{Change, Kind, Layer, Stamp};

const RECORD: &str = "history.json";
const VERSION: u32 = 1;
/// An index stores the kind of a change as its position in this array.
const KINDS: [Kind; 4] = [Kind::File, Kind::Directory, Kind::OpaqueDirectory, Kind::Whiteout];

/// The earlier commits of a container. The default has none, and is not stored.
#[derive(Debug, Default)]
pub struct History {
    dir: Option<PathBuf>,
    record: Record,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    version: u32,
    /// How many of the image's uppermost layers the steps replace.
    replaced: usize,
    steps: Vec<Step>,
}

/// One commit.
#[derive(Debug, Serialize, Deserialize)]
struct Step {
    layer: Layer,
    /// The approximate size of its files.
    bytes: u64,
    /// The hash of its list of changes.
    index: String,
}

impl History {
    /// Reads the history in a directory, which need not exist. Blocks.
    pub fn open(dir: PathBuf) -> Self {
        let record =
            fs::read(dir.join(RECORD)).ok().and_then(|text| serde_json::from_slice::<Record>(&text).ok());
        Self { record: record.filter(|record| record.version == VERSION).unwrap_or_default(), dir: Some(dir) }
    }

    /// The blobs that the next commit may share with earlier ones.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.layers().map(|layer| &layer.blob)
    }

    /// Forgets the first commit whose blob is gone, and all after it.
    pub fn retain_stored(&mut self, is_stored: impl Fn(&Descriptor) -> bool) {
        let stored = self.blobs().take_while(|blob| is_stored(blob)).count();
        self.record.steps.truncate(stored);
    }

    /// Stores it, and removes the lists that it no longer needs. Blocks.
    ///
    /// # Errors
    /// If its directory cannot be written.
    pub fn save(&self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        fs::create_dir_all(dir)?;
        fs::write(dir.join(RECORD), serde_json::to_vec(&self.record)?)?;
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            if name != RECORD && !self.record.steps.iter().any(|step| name == *step.index) {
                fs::remove_file(dir.join(name))?;
            }
        }
        Ok(())
    }

    pub(super) fn layers(&self) -> impl Iterator<Item = &Layer> {
        self.record.steps.iter().map(|step| &step.layer)
    }

    pub(super) fn replaced(&self) -> usize {
        self.record.replaced
    }

    pub(super) fn bytes(&self) -> u64 {
        self.record.steps.iter().map(|step| step.bytes).sum()
    }

    pub(super) fn last_bytes(&self) -> Option<u64> {
        self.record.steps.last().map(|step| step.bytes)
    }

    /// The changes as of the last commit.
    pub(super) fn last_index(&self) -> Option<Vec<Known>> {
        let name = &self.record.steps.last()?.index;
        let bytes = fs::read(self.dir.as_ref()?.join(name)).ok()?;
        let mut rest = Some(&bytes[..]).filter(|bytes| blake3::hash(bytes).to_hex().as_str() == name)?;
        let mut index = Vec::new();
        while let Some((kind, after)) = rest.split_first() {
            let (stamp, after) = after.split_first_chunk::<{ size_of::<Stamp>() }>()?;
            let end = after.iter().position(|byte| *byte == 0)?;
            let path = Path::new(OsStr::from_bytes(&after[..end])).to_owned();
            index.push(Known { path, kind: *KINDS.get(usize::from(*kind))?, stamp: *stamp });
            rest = &after[end + 1..];
        }
        Some(index)
    }

    /// Forgets all commits. The next one replaces this many layers of the image.
    pub(super) fn restart(&mut self, replaced: usize) {
        self.record = Record { version: VERSION, replaced, steps: Vec::new() };
    }

    pub(super) fn pop(&mut self) {
        self.record.steps.pop();
    }

    pub(super) fn push(&mut self, layer: Layer, bytes: u64, changes: &[Change]) -> io::Result<()> {
        let index = self.dir.as_deref().map(|dir| write_index(dir, changes)).transpose()?;
        self.record.steps.push(Step { layer, bytes, index: index.unwrap_or_default() });
        Ok(())
    }
}

/// Writes the kind, the stamp and the path of each change, and a zero. Returns the file's name.
fn write_index(dir: &Path, changes: &[Change]) -> io::Result<String> {
    fs::create_dir_all(dir)?;
    let partial = dir.join("partial");
    let mut file = BufWriter::new(fs::File::create(&partial)?);
    let mut hasher = blake3::Hasher::new();
    for change in changes {
        let kind = (0_u8..).zip(KINDS).find(|(_, kind)| *kind == change.kind).map_or(0, |(number, _)| number);
        for part in [&[kind][..], &change.stamp, change.path.as_os_str().as_bytes(), &[0]] {
            hasher.update(part);
            file.write_all(part)?;
        }
    }
    file.flush()?;
    let name = hasher.finalize().to_hex().to_string();
    fs::rename(partial, dir.join(&name))?;
    Ok(name)
}
