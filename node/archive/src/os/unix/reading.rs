//! Examines the files that are packed.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Mode, OFlags, SeekFrom, open, seek};
use rustix::io::Errno;

use crate::sparse::BLOCK_BYTES;

/// The most ranges of one file. Later holes are sent as zeros.
const MAX_RANGES: usize = 100_000;
/// A file is sent as sparse if it has this many bytes of holes. Some versions of tar cannot read sparse entries.
const MIN_HOLE_BYTES: u64 = 1024 * 1024;

/// Opens what was a regular file when it was listed. It may have been replaced by a link or a pipe since.
pub(crate) fn open_regular(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(open(path, flags, Mode::empty())?.into())
}

/// Whether an entry was replaced by one of another type before anything of it was written.
pub(crate) fn has_other_type(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOTDIR | Errno::LOOP | Errno::NXIO))
}

/// Whether it is in /proc or /sys.
#[cfg(target_os = "linux")]
pub(crate) fn is_kernel(path: &Path) -> bool {
    use rustix::fs::{FsWord, PROC_SUPER_MAGIC, statfs};
    const SYSFS_MAGIC: FsWord = 0x6265_6572;
    statfs(path).is_ok_and(|found| [PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&found.f_type))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_kernel(_: &Path) -> bool {
    false
}

/// The parts that hold data, followed by an empty range at the size in `metadata`. `None` if the file has few holes, or
/// its file system does not report them. This moves the file's position.
pub(crate) fn data_ranges(file: &File, metadata: &Metadata) -> Option<Vec<Range<u64>>> {
    let size = metadata.len();
    // macOS can report a hole where there is data.
    if !cfg!(target_os = "linux") || size.saturating_sub(metadata.blocks() * 512) < MIN_HOLE_BYTES {
        return None;
    }
    let mut ranges = Vec::new();
    let mut position = 0;
    while position < size {
        let start = match seek(file, SeekFrom::Data(position)) {
            Ok(start) if start < size => (start - start % BLOCK_BYTES).max(position),
            Ok(_) | Err(Errno::NXIO) => break,
            Err(_) => return None,
        };
        let hole = if ranges.len() < MAX_RANGES { seek(file, SeekFrom::Hole(start)).ok()? } else { size };
        // The format requires whole blocks.
        position = hole.max(start + 1).next_multiple_of(BLOCK_BYTES).min(size);
        ranges.push(start..position);
    }
    ranges.push(size..size);
    Some(ranges)
}
