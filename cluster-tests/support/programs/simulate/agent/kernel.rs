//! The model of a host's file systems for volumes. An image is a sparse file with random ballast in its first block, which
//! checkpoints share, and the records of its writers from the second block on. Every write is durable at once.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::ensure;
use cluster_tests::chaos::volumes::image::last_record;
use cluster_tests::chaos::volumes::write_log::Position;
use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use sandkeeper_volumes::disk_space::Space;
use test_interpose::DISK_BYTES;

use crate::disk;

const MAGIC: &[u8] = b"simulated file system";
/// The size of a block in the store.
const RECORDS_AT: u64 = 256 << 10;
const PAGE: [u8; 4096] = [0; 4096];

/// The number of writes to each mounted image. An open image holds a second reference.
#[derive(Debug, Default)]
pub(super) struct Kernel(Mutex<BTreeMap<PathBuf, Arc<AtomicU64>>>);

impl Kernel {
    pub(super) fn cut_power(&self) {
        self.0.lock().clear();
    }

    pub(super) fn mounted(&self) -> Vec<PathBuf> {
        self.0.lock().keys().cloned().collect()
    }

    /// Opens a mounted image, and finds its last record.
    pub(super) fn open(&self, image: &Path) -> anyhow::Result<(OpenImage, Position)> {
        let writes = self.0.lock().get(image).cloned().ok_or_else(|| anyhow::anyhow!("it is not mounted"))?;
        let file = File::options().read(true).write(true).open(image)?;
        let records = records(&file)?;
        let end = RECORDS_AT + records.len() as u64;
        Ok((OpenImage { file, end, writes }, last_record(&records)?.0))
    }
}

impl sandkeeper_volumes::Kernel for Kernel {
    fn reflink(&self, from: &Path, to: &Path) -> io::Result<()> {
        copy(from, to)
    }

    fn format(&self, image: &Path) -> io::Result<()> {
        let ballast: [u8; 4000] = rand::random();
        File::options().write(true).open(image)?.write_all_at(&[MAGIC, &ballast].concat(), 0)
    }

    fn mount(&self, image: &Path) -> io::Result<()> {
        self.0.lock().entry(image.to_owned()).or_default();
        Ok(())
    }

    fn unmount(&self, image: &Path) -> io::Result<()> {
        let mut mounts = self.0.lock();
        if mounts.get(image).is_some_and(|writes| Arc::strong_count(writes) > 1) {
            return Err(ErrorKind::ResourceBusy.into());
        }
        mounts.remove(image);
        Ok(())
    }

    fn writes(&self, image: &Path) -> Option<u64> {
        Some(self.0.lock().get(image)?.load(Ordering::Relaxed))
    }

    fn space(&self) -> Space {
        let free = disk::free_bytes();
        Space { total: DISK_BYTES, free, used: DISK_BYTES - free, inodes: 0, free_inodes: 0 }
    }
}

/// An image that a process uses.
pub(super) struct OpenImage {
    file: File,
    end: u64,
    writes: Arc<AtomicU64>,
}

impl OpenImage {
    pub(super) fn append(&mut self, record: &str) -> io::Result<()> {
        self.file.write_all_at(record.as_bytes(), self.end)?;
        self.end += record.len() as u64;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Checks a restored image, and returns its last record and the length of a torn one after it.
pub fn inspect(image: &Path) -> anyhow::Result<(Position, usize)> {
    last_record(&records(&File::open(image)?)?)
}

fn records(image: &File) -> anyhow::Result<Vec<u8>> {
    let (mut magic, mut page, mut records) = ([0; MAGIC.len()], PAGE, Vec::new());
    image.read_exact_at(&mut magic, 0)?;
    ensure!(magic == MAGIC, "it has no file system");
    while records.last() != Some(&0) {
        image.read_exact_at(&mut page, RECORDS_AT + records.len() as u64)?;
        records.extend(page);
    }
    records.truncate(records.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(records)
}

/// Copies a file or a directory, and leaves holes for pages of zeros.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir(to)?;
        return fs::read_dir(from)?
            .try_for_each(|entry| entry.and_then(|entry| copy(&entry.path(), &to.join(entry.file_name()))));
    }
    let (source, target, mut end) = (File::open(from)?, File::create_new(to)?, 0);
    target.set_len(source.metadata()?.len())?;
    while let Ok(start) = seek(&source, SeekFrom::Data(end)) {
        end = seek(&source, SeekFrom::Hole(start))?;
        let mut data = vec![0; (end - start) as usize];
        source.read_exact_at(&mut data, start)?;
        for (page, at) in data.chunks(PAGE.len()).zip((start..).step_by(PAGE.len())) {
            if !PAGE.starts_with(page) {
                target.write_all_at(page, at)?;
            }
        }
    }
    Ok(())
}
