//! Moves memory between QEMU and the image file.
//!
//! Architecture invariant: an image and its key exist together only while the disks are as they were at the save. The key
//! is recorded last, after the image and the disks are durable and the guest has stopped for good. The image is deleted
//! first, before a booted or restored guest can write to a disk.

use std::fs::File;
use std::io::{self, ErrorKind, PipeWriter, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::launch::wide_pipe;
use super::record::StartError;
use super::spec::remove_if_present;
use crate::context::Context;
use crate::memory::{self, Key, ReadError};
use crate::qemu::{MIB, Qmp};

/// How long saving or loading a guest's memory may take.
pub(super) fn transfer_timeout(memory_bytes: u64) -> Duration {
    Duration::from_secs(120 + memory_bytes / (16 * MIB))
}

/// Feeds an image to QEMU. The result says whether all of it is authentic, even if QEMU stops reading.
pub(super) fn load(path: &Path, key: Key, mut qemu: PipeWriter) -> JoinHandle<Result<(), StartError>> {
    let path = path.to_owned();
    spawn_blocking(move || {
        let missing = || StartError::MemoryLost("the memory image is missing".to_owned());
        let image = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing()),
            Err(error) => return Err(StartError::Host(ReadError::Io(error).to_string())),
            Ok(image) if image.metadata().is_ok_and(|metadata| metadata.len() == 0) => return Err(missing()),
            Ok(image) => image,
        };
        memory::read(image, &key, |chunk| drop(qemu.write_all(chunk))).map_err(|error| match error {
            ReadError::Damaged(_) => StartError::MemoryLost(error.to_string()),
            ReadError::Io(_) => StartError::Host(error.to_string()),
        })
    })
}

/// Durably replaces the image with an empty file, and returns that file for the next save.
pub(super) async fn discard(path: &Path) -> io::Result<File> {
    let path = path.to_owned();
    let replace = move || {
        let old = File::open(&path);
        remove_if_present(&path)?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()?;
        // Closing a deleted file frees its blocks, which the guest need not wait for.
        spawn_blocking(move || drop(old));
        io::Result::Ok(file)
    };
    spawn_blocking(replace).await?.cannot("delete the memory image")
}

/// Writes the memory of a stopped VM, and makes it and the disks durable. After a failure, the VM is still stopped and
/// can be continued or saved again.
pub(super) async fn save(qmp: &mut Qmp, image: &File, disks: &[File], limit: Duration) -> io::Result<Key> {
    let result = if let Ok(result) = timeout(limit, write(qmp, image, disks)).await {
        result
    } else {
        let _ = qmp.cancel_migration().await;
        let _ = timeout(limit, qmp.migrated()).await;
        Err(io::Error::new(ErrorKind::TimedOut, format!("timed out after {limit:?}")))
    };
    if result.is_err() {
        // This only frees the space: nobody has the key.
        let image = image.try_clone()?;
        let _ = spawn_blocking(move || image.set_len(0)).await;
    }
    result
}

async fn write(qmp: &mut Qmp, image: &File, disks: &[File]) -> io::Result<Key> {
    let mut image = image.try_clone()?;
    let disks = disks.iter().map(File::try_clone).collect::<io::Result<Vec<_>>>()?;
    let (stream, writer) = wide_pipe()?;
    qmp.migrate(writer.into()).await?;
    let written = spawn_blocking(move || {
        image.set_len(0)?;
        image.rewind()?;
        let key = memory::write(stream, &image)?;
        image.sync_all()?;
        disks.iter().try_for_each(File::sync_all)?;
        io::Result::Ok(key)
    });
    let written = written.await;
    // The stream also ends when QEMU fails. If the image failed first, its error is the cause.
    let migrated = qmp.migrated().await;
    let key = written??;
    migrated.map(|()| key)
}
