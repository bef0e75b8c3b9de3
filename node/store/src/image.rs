//! Sparse image files on the local disk. All functions block.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use crate::error::Error;
use crate::formats::manifest::Geometry;

/// How much of a block the file system has allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allocation {
    Hole,
    Partial,
    Full,
}

pub(crate) struct Image {
    file: File,
    path: PathBuf,
    pub size: u64,
}

impl Image {
    pub fn open(path: &Path) -> Result<Self, Error> {
        let open = || {
            let file = File::open(path)?;
            io::Result::Ok(Self { size: file.metadata()?.len(), file, path: path.to_owned() })
        };
        open().map_err(|error| Error::image(path, error))
    }

    /// Creates an image of zeros that has no name until [`Self::publish`], so a failure or crash leaves nothing behind.
    pub fn create_unnamed(path: &Path, size: u64) -> Result<Self, Error> {
        let create = || {
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            let file = File::from(rustix::fs::open(parent(path), flags, Mode::RUSR | Mode::WUSR)?);
            file.set_len(size)?;
            io::Result::Ok(Self { file, path: path.to_owned(), size })
        };
        create().map_err(|error| Error::image(path, error))
    }

    pub fn sync(&self) -> Result<(), Error> {
        self.file.sync_all().map_err(|error| Error::image(&self.path, error))
    }

    /// Gives an unnamed image its name, atomically and durably. Replaces a file of that name.
    pub fn publish(&self) -> Result<(), Error> {
        let publish = || {
            // A link cannot replace a file, so it gets a temporary name first.
            let temporary = self.path.with_added_extension("new");
            let _ = fs::remove_file(&temporary);
            let descriptor = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            rustix::fs::linkat(CWD, descriptor, CWD, &temporary, AtFlags::SYMLINK_FOLLOW)?;
            fs::rename(&temporary, &self.path).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
            File::open(parent(&self.path))?.sync_all()
        };
        publish().map_err(|error| Error::image(&self.path, error))
    }

    /// The allocation of each block, found without reading data.
    pub fn allocation(&self, geometry: Geometry) -> Result<Vec<Allocation>, Error> {
        let mut blocks = vec![Allocation::Hole; geometry.block_count() as usize];
        let mut position = 0;
        while let Some(extent) =
            self.next_extent(position).map_err(|error| Error::image(&self.path, error))?
        {
            for index in geometry.overlapping(&extent) {
                let block = geometry.range(index);
                let full = extent.start <= block.start && block.end <= extent.end;
                blocks[index as usize] = if full { Allocation::Full } else { Allocation::Partial };
            }
            position = extent.end;
        }
        Ok(blocks)
    }

    fn next_extent(&self, position: u64) -> Result<Option<Range<u64>>, Errno> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(position)) {
            Ok(start) => Ok(Some(start..rustix::fs::seek(&self.file, SeekFrom::Hole(start))?)),
            Err(Errno::NXIO) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads `range` into the start of `buffer`.
    pub fn read<'a>(&self, range: Range<u64>, buffer: &'a mut [u8]) -> Result<&'a [u8], Error> {
        let data = &mut buffer[..(range.end - range.start) as usize];
        self.file.read_exact_at(data, range.start).map_err(|error| Error::image(&self.path, error))?;
        Ok(data)
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(data, offset).map_err(|error| Error::image(&self.path, error))
    }

    /// Writes `data`, which `source` has at the same offset. The files share it if the file system has reflinks.
    pub fn share(&self, source: &Self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let mut from = offset;
        let mut to = offset;
        match rustix::fs::copy_file_range(
            &source.file,
            Some(&mut from),
            &self.file,
            Some(&mut to),
            data.len(),
        ) {
            Ok(copied) if copied == data.len() => Ok(()),
            _ => self.write(offset, data),
        }
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
