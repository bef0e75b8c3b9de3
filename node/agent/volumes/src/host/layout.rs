//! The files in the volume directory.
//!
//! ```text
//! lock                      held by the agent and by the programs that it runs
//! copies/ID.json            the record of a copy
//! mounts/ID/data            what a sandbox sees of a mounted copy
//! images.xfs                mounted on images/ if the directory's own file system has no reflinks
//! images/ID.img             a copy
//! images/ID.checkpoint      a complete and verified image of a checkpoint
//! images/*.tmp              a snapshot, a download or a prepared clone
//! ```

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use uuid::Uuid;

use super::kernel::Kernel;
use super::ledger::Ledger;
use super::tools::Tools;
use crate::config::Reserve;
use crate::record::Record;
use crate::temp_file::TempFile;

/// The volume directory of an agent.
#[derive(Debug)]
pub(crate) struct Host {
    pub(super) dir: PathBuf,
    pub(super) tools: Tools,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) reserve: Reserve,
    /// Set only in a simulation.
    pub(super) kernel: Option<Arc<dyn Kernel>>,
}

impl Host {
    pub(crate) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self::on(std::path::absolute(dir)?, None))
    }

    pub(crate) fn on(dir: PathBuf, kernel: Option<Arc<dyn Kernel>>) -> Self {
        Self { dir, tools: Tools::default(), ledger: Mutex::default(), reserve: Reserve::default(), kernel }
    }

    pub(crate) fn with_reserve(self, reserve: Reserve) -> Self {
        Self { reserve, ..self }
    }

    /// Creates the directory, which only root may enter, and locks it.
    pub(super) fn lock(&self) -> Result<()> {
        for dir in [self.records(), self.mounts()] {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.with_context(|| format!("cannot create {}", dir.display()))?;
        }
        self.tools.lock(&self.dir.join("lock"))
    }

    pub(crate) fn unlock(&self) {
        self.tools.unlock();
    }

    pub(super) fn records(&self) -> PathBuf {
        self.dir.join("copies")
    }

    pub(super) fn record(&self, copy_id: Uuid) -> PathBuf {
        self.records().join(format!("{copy_id}.json"))
    }

    pub(super) fn mounts(&self) -> PathBuf {
        self.dir.join("mounts")
    }

    pub(super) fn mount_point(&self, copy_id: Uuid) -> PathBuf {
        self.mounts().join(copy_id.to_string())
    }

    /// This directory exists only while the copy is mounted. Using it keeps `lost+found` out of the sandbox.
    pub(crate) fn data(&self, copy_id: Uuid) -> PathBuf {
        self.mount_point(copy_id).join("data")
    }

    pub(super) fn backing_file(&self) -> PathBuf {
        self.dir.join("images.xfs")
    }

    pub(super) fn images(&self) -> PathBuf {
        self.dir.join("images")
    }

    pub(crate) fn image(&self, copy_id: Uuid) -> PathBuf {
        self.images().join(format!("{copy_id}.img"))
    }

    pub(super) fn checkpoint_image(&self, id: &str) -> PathBuf {
        self.images().join(format!("{id}.checkpoint"))
    }

    /// Names a new temporary image without creating it.
    pub(crate) fn temp_file(&self) -> TempFile {
        TempFile::new(self.images().join(format!("{}.tmp", Uuid::new_v4())))
    }

    /// Replaces a record atomically and durably.
    pub(super) fn save(&self, record: &Record) -> Result<()> {
        let path = self.record(record.copy_id);
        let next = path.with_extension("tmp");
        let text = record.encode()?;
        let written = File::create(&next).and_then(|mut file| file.write_all(text.as_bytes()));
        written.with_context(|| format!("cannot write {}", next.display()))?;
        commit(&next, &path)
    }

    /// Turns a complete image into the checkpoint image with this id.
    pub(crate) fn cache_checkpoint(&self, image: &Path, id: &str) -> Result<()> {
        commit(image, &self.checkpoint_image(id))
    }

    /// Like [`reflink`], also in a simulation.
    pub(super) fn reflink(&self, from: &Path, to: &Path) -> Result<()> {
        let Some(kernel) = &self.kernel else { return reflink(from, to) };
        kernel.reflink(from, to).with_context(|| format!("cannot reflink {}", from.display()))
    }
}

pub(super) fn sync(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .with_context(|| format!("cannot sync {}", path.display()))
}

/// Renames a file. After a crash, `to` is either what it was or the whole new file.
pub(super) fn commit(from: &Path, to: &Path) -> Result<()> {
    sync(from)?;
    fs::rename(from, to).with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))?;
    to.parent().map_or(Ok(()), sync)
}

/// Creates `to` as a copy-on-write clone of `from`.
pub(super) fn reflink(from: &Path, to: &Path) -> Result<()> {
    let clone = || Ok::<_, io::Error>(rustix::fs::ioctl_ficlone(File::create_new(to)?, File::open(from)?)?);
    clone().with_context(|| format!("cannot reflink {}", from.display()))
}

/// Creates a file in `dir` that has no name, and ends when it is closed.
pub(super) fn unnamed_file(dir: &Path) -> rustix::io::Result<File> {
    rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR).map(File::from)
}

/// Deletes a file if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", path.display())),
    }
}

/// The entries of a directory. A missing directory has none.
pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    match entries {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        result => result.with_context(|| format!("cannot list {}", dir.display())),
    }
}

/// The name of a file, split at its first dot.
pub(super) struct FileName<'a> {
    pub id: &'a str,
    pub extension: &'a str,
}

pub(super) fn split_name(path: &Path) -> FileName<'_> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let (id, extension) = name.split_once('.').unwrap_or((name, ""));
    FileName { id, extension }
}
