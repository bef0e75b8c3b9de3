//! The seam at which a simulator replaces file systems and loop devices.

use std::fmt::Debug;
use std::io;
use std::path::Path;

use crate::disk_space::Space;

/// What a simulator provides in place of file systems and loop devices. Mounts outlive the manager.
pub trait Kernel: Debug + Send + Sync {
    /// Creates `to` as an atomic copy of `from`.
    fn reflink(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a blank image a file system.
    fn format(&self, image: &Path) -> io::Result<()>;

    /// Mounts an image, unless it is mounted.
    fn mount(&self, image: &Path) -> io::Result<()>;

    /// Fails while a process uses the image.
    fn unmount(&self, image: &Path) -> io::Result<()>;

    /// The number of writes since the mount. `None` if the image is not mounted.
    fn writes(&self, image: &Path) -> Option<u64>;

    /// Measures the disk.
    fn space(&self) -> Space;
}
