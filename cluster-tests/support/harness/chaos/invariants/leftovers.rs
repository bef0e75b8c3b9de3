//! I13: once no sandbox with a volume runs, agents have no volume mounted, on a loop device or frozen.

use std::path::Path;

use test_disks::Leftovers;

use crate::chaos::violation::{Breach, Invariant};

/// Checks that an agent has no mount or loop device, except for the file system that holds its images.
///
/// # Errors
/// If it has one.
pub fn none_mounted(data_dir: &Path) -> Result<(), Breach> {
    let found = Leftovers::under(data_dir).without_image_pool();
    if found.is_empty() { Ok(()) } else { Err(Breach::of(Invariant::Leftovers, format!("{found:?}"))) }
}

/// Checks that an agent has no frozen file system. The check thaws them, so it cannot be repeated.
///
/// # Errors
/// If it had one.
pub fn none_frozen(data_dir: &Path) -> Result<(), Breach> {
    match &Leftovers::under(data_dir).thaw()[..] {
        [] => Ok(()),
        frozen => {
            Err(Breach::of(Invariant::Leftovers, format!("{frozen:?} is frozen in {}", data_dir.display())))
        }
    }
}

#[cfg(test)]
mod tests {
    use test_disks::{FileSystem, LoopDisk};

    use super::*;

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_mounted_volume_and_a_frozen_file_system_are_found() {
        assert_eq!(none_mounted(tempfile::tempdir().unwrap().path()), Ok(()));
        let volume = LoopDisk::new(FileSystem::Ext4, 16 << 20);
        let data_dir = volume.path().parent().unwrap();
        assert!(none_mounted(data_dir).unwrap_err().what.contains("/dev/loop"));
        assert_eq!(none_frozen(data_dir), Ok(()));
        let _frozen = volume.freeze();
        assert!(none_frozen(data_dir).is_err());
    }
}
