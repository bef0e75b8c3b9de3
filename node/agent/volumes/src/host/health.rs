//! Finds the mounted copies whose file system has stopped after an I/O error.

use std::fs;
use std::path::Path;

use uuid::Uuid;

use super::layout::Host;
use super::loops;

impl Host {
    /// Notes the errors that a copy's file system has recorded before its mount.
    pub(super) fn note_errors(&self, copy_id: Uuid) {
        let errors = self.error_count(copy_id);
        self.ledger.lock().errors_at_mount.insert(copy_id, errors);
    }

    /// Whether ext4 refuses writes to a mounted copy. Only a new mount ends that.
    pub(super) fn has_stopped(&self, copy_id: Uuid) -> bool {
        let Some(options) = self.kernel_file("/proc/fs/ext4", copy_id, "options") else { return false };
        // Linux 6.11 to 6.14 show nothing among the options.
        let errors = self.error_count(copy_id);
        if options.lines().any(|option| ["ro", "emergency_ro", "shutdown"].contains(&option)) {
            return true;
        }
        // For a copy that the agent found mounted, the first count is the baseline.
        let errors_at_mount = *self.ledger.lock().errors_at_mount.entry(copy_id).or_insert(errors);
        errors > errors_at_mount
    }

    fn error_count(&self, copy_id: Uuid) -> u64 {
        self.kernel_file("/sys/fs/ext4", copy_id, "errors_count")
            .and_then(|count| count.trim().parse().ok())
            .unwrap_or(0)
    }

    /// A file that the kernel has about the file system of a copy. `None` if the copy is not mounted.
    fn kernel_file(&self, root: &str, copy_id: Uuid, file: &str) -> Option<String> {
        let mount_point = self.mount_point(copy_id);
        let device = fs::canonicalize(loops::device_of(&mount_point).ok()?).ok()?;
        let text = fs::read_to_string(Path::new(root).join(device.file_name()?).join(file)).ok()?;
        loops::is_mounted(&mount_point).ok()?.then_some(text)
    }
}
