//! The files that a virtual machine needs in order to continue on another agent. They are on its machine volume, or in
//! the agent's data directory if it has none. All calls block.
//!
//! ```text
//! machine.json   what the machine was booted with
//! program.img    the program disk, because the guest keeps running the version that it booted
//! scratch.img    the root's writable layer, unless the sandbox has a disk
//! memory.img     the memory image, while the machine is saved
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_shim::{read_record, write_record};
use sandkeeper_proto::v1::DiskUsage;
use sandkeeper_vm::protocol::Volume;
use serde::{Deserialize, Serialize};

use crate::runtime::CreateError;

const MANIFEST: &str = "machine.json";
pub(super) const PROGRAM_DISK: &str = "program.img";
pub(super) const SCRATCH_DISK: &str = "scratch.img";
pub(super) const MEMORY_IMAGE: &str = "memory.img";
/// The size of the scratch disk. The leader sizes machine volumes for it.
const SCRATCH_BYTES: u64 = 2 << 30;

/// `machine.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    /// The image's name, with its digest if the machine can be saved.
    pub(super) image: String,
    /// The digest of the root image.
    pub(super) root_image: String,
    pub(super) ram_bytes: u64,
    pub(super) cpus: u32,
    /// The root's writable layer is a volume.
    pub(super) has_disk: bool,
    pub(super) volumes: Vec<Volume>,
}

impl Manifest {
    /// Reads the manifest of a saved machine.
    pub(super) fn read(dir: &Path) -> Result<Self, CreateError> {
        let manifest =
            read_record(&dir.join(MANIFEST)).and_then(|read| read.ok_or(io::ErrorKind::NotFound.into()));
        manifest.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::InvalidData => CreateError::MemoryLost(format!(
                "the saved memory is damaged or missing: cannot read {MANIFEST}: {error}"
            )),
            _ => CreateError::Here(format!("cannot read {MANIFEST} of the saved memory: {error}")),
        })
    }

    /// Checks that memory that was saved with this manifest can continue on the machine that `wanted` describes. It keeps
    /// its CPUs, which the control group limits.
    pub(super) fn check(&self, wanted: &Self) -> Result<(), CreateError> {
        let difference = if self.root_image != wanted.root_image {
            // The agent that saved it can still restore it.
            let reason = format!(
                "this agent builds another root image from {} than the saved memory needs",
                self.image
            );
            return Err(CreateError::Here(reason));
        } else if self.ram_bytes != wanted.ram_bytes {
            format!("it was saved with {} MiB of memory", self.ram_bytes >> 20)
        } else if (self.has_disk, &self.volumes) != (wanted.has_disk, &wanted.volumes) {
            "it was saved with other volumes".to_owned()
        } else {
            return Ok(());
        };
        Err(CreateError::MemoryLost(format!("the saved memory does not fit: {difference}")))
    }
}

/// Creates the files for a boot in `dir`, and removes those of an earlier machine.
pub(super) fn create(dir: &Path, manifest: &Manifest, program_disk: &Path) -> Result<(), FileFault> {
    for name in [MEMORY_IMAGE, MANIFEST, PROGRAM_DISK, SCRATCH_DISK] {
        files::remove(&dir.join(name))?;
    }
    let program = dir.join(PROGRAM_DISK);
    // A machine volume is another file system.
    let linked =
        fs::hard_link(program_disk, &program).or_else(|_| fs::copy(program_disk, &program).map(drop));
    linked.map_err(FileFault::of("create", &program))?;
    if !manifest.has_disk {
        let scratch = dir.join(SCRATCH_DISK);
        format_scratch(&scratch).map_err(FileFault::of("create", &scratch))?;
    }
    // A save makes the other files durable.
    write_record(&dir.join(MANIFEST), manifest, Durability::Durable)
}

fn format_scratch(path: &Path) -> io::Result<()> {
    File::create_new(path)?.set_len(SCRATCH_BYTES)?;
    // It needs no journal, because it is discarded after a crash.
    let options = ["-qF", "-b4096", "-I256", "-i8192", "-m0", "-O", "^has_journal,^resize_inode"];
    let output = Command::new("mkfs.ext4").args(options).arg(path).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("mkfs.ext4: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// The allocated part of the scratch disk, if there is one.
pub(super) fn scratch_usage(dir: &Path) -> Option<DiskUsage> {
    let found = fs::metadata(dir.join(SCRATCH_DISK)).ok()?;
    let used_bytes = found.len().min(found.blocks() * 512);
    Some(DiskUsage { path: "/".to_owned(), used_bytes, size_bytes: Some(found.len()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_memory_continues_only_on_the_machine_that_it_was_saved_on() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(Manifest::read(dir.path()), Err(CreateError::MemoryLost(_))));
        // Saved machines have this format.
        let stored = r#"{"version": 1, "image": "a@sha256:1", "root_image": "sha256:2", "ram_bytes": 268435456,
            "cpus": 1, "has_disk": true, "volumes": [{"serial": "volume0", "path": "/a", "read_only": false, "home": false}]}"#;
        fs::write(dir.path().join(MANIFEST), stored).unwrap();
        let saved = Manifest::read(dir.path()).unwrap();
        saved.check(&Manifest { cpus: 2, ..saved.clone() }).unwrap();
        let rebuilt = Manifest { root_image: "sha256:3".into(), ..saved.clone() };
        assert!(matches!(saved.check(&rebuilt), Err(CreateError::Here(_))));
        for (wanted, expected) in [
            (Manifest { ram_bytes: 1 << 30, ..saved.clone() }, "256 MiB"),
            (Manifest { volumes: Vec::new(), ..saved.clone() }, "other volumes"),
        ] {
            let error = saved.check(&wanted).unwrap_err();
            assert!(
                matches!(&error, CreateError::MemoryLost(reason) if reason.contains(expected)),
                "{error}"
            );
        }

        let program = dir.path().join("cached");
        fs::write(&program, "program").unwrap();
        fs::write(dir.path().join(MEMORY_IMAGE), "stale").unwrap();
        create(dir.path(), &saved, &program).unwrap();
        assert!(!dir.path().join(MEMORY_IMAGE).exists(), "a boot changes the disks");
        assert_eq!(Manifest::read(dir.path()).unwrap(), saved);
    }
}
