//! The configuration that the agent passes to a runner.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record;
use crate::memory::Key;
use crate::protocol;
use crate::qemu::Machine;

const FILE: &str = "vm-spec.json";

/// A VM. It has secrets and a key, so it is passed in a file that the runner deletes.
#[derive(Clone, Serialize, Deserialize)]
pub struct Spec {
    /// QEMU and its accelerator.
    pub machine: Machine,
    /// The guest's kernel.
    pub kernel: PathBuf,
    /// The guest's initramfs.
    pub initramfs: PathBuf,
    /// The guest's RAM. It is rounded up to whole MiB.
    pub memory_bytes: u64,
    /// The number of virtual CPUs.
    pub cpus: u32,
    /// The disks. A restore needs the same sequence as the VM that was saved.
    pub disks: Vec<Disk>,
    /// The network card, if there is one.
    pub tap: Option<Tap>,
    /// The user and group id of the runner and QEMU. Nothing else on the host should use it.
    pub uid: u32,
    /// Where memory is saved. Without it, the VM can only be paused. The file is emptied before the guest runs.
    pub memory_image: Option<PathBuf>,
    /// Restores the memory image with this key, instead of booting.
    pub restore: Option<Key>,
    /// The sandbox. A restore uses only its identity.
    pub guest: protocol::Spec,
}

/// A raw virtio disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// A regular file.
    pub path: PathBuf,
    /// The guest cannot write to it.
    pub read_only: bool,
    /// The serial number by which the guest finds it, of at most 20 bytes.
    pub serial: String,
}

/// A tap device in the runner's network namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tap {
    /// The device's name.
    pub name: String,
    /// The guest's MAC address.
    pub mac: [u8; 6],
}

impl Spec {
    /// Prepares `directory` for a runner, and removes the record of an earlier one. Blocks.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        remove_if_present(&directory.join(record::FILE))?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(directory.join(FILE))?.write_all(&serde_json::to_vec(self)?)
    }

    /// Reads and deletes the spec.
    pub(super) fn take(directory: &Path) -> io::Result<Self> {
        let path = directory.join(FILE);
        let bytes = fs::read(&path)?;
        fs::remove_file(path)?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
