//! Converts between CRIU's files and a memory image, which is a tar archive of them. Everything here blocks.
//!
//! The files with memory pages pass straight through. All others are in a directory, where they can be checked and edited.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};
use sandkeeper_vm::memory::{Key, RESERVED_BYTES, ReadError, Reader, Writer};

/// The disk is set to work each time that so much is written.
const WRITEBACK_BYTES: usize = 8 << 20;

/// Whether CRIU's file of this name holds memory pages.
pub(super) fn has_pages(name: &str) -> bool {
    name.starts_with("pages-")
}

/// An image that is being written.
pub(super) struct NewImage(Writer<EarlyWriteback>);

impl NewImage {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        Writer::new(EarlyWriteback { file, unstarted: 0 }).map(Self)
    }

    /// Adds a file of unknown length. `inspect` sees it in parts, each of which begins at a page.
    pub(super) fn add(
        &mut self,
        name: &str,
        content: impl Read,
        inspect: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let reserved = self.0.reserve()?;
        let length = self.0.copy(content, inspect)?;
        let padding = length.next_multiple_of(RESERVED_BYTES as u64) - length;
        self.0.write_all(&vec![0; padding as usize])?;
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o600);
        header.set_size(length);
        header.set_cksum();
        self.0.fill(reserved, header.as_bytes())
    }

    /// Adds the files in `dir`, and returns the image's key.
    pub(super) fn seal(self, dir: &Path) -> io::Result<Key> {
        let mut archive = tar::Builder::new(self.0);
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            archive.append_file(entry.file_name(), &mut File::open(entry.path())?)?;
        }
        archive.into_inner()?.finish()
    }
}

/// A file that goes to the disk while it is written, so that little is left for the final sync.
struct EarlyWriteback {
    file: File,
    unstarted: usize,
}

impl Write for EarlyWriteback {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.unstarted += count;
        if self.unstarted >= WRITEBACK_BYTES {
            self.unstarted = 0;
            // This starts to write the dirty pages, and frees those that are written. The sync reports any error.
            let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for EarlyWriteback {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// The files with pages in an open image.
pub(super) struct Pages {
    image: PathBuf,
    /// It knows where the chunks are.
    index: Reader<File>,
    places: HashMap<String, Place>,
}

/// Where a file is in the archive.
struct Place {
    offset: u64,
    length: u64,
}

impl Pages {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.places.contains_key(name)
    }

    /// Passes a file to `deliver` in parts.
    pub(super) fn read(
        &self,
        name: &str,
        mut deliver: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), ReadError> {
        let mut read = || {
            let place = self.places.get(name).ok_or(ErrorKind::NotFound)?;
            let mut stream = self.index.duplicate(File::open(&self.image)?)?;
            stream.seek(SeekFrom::Start(place.offset))?;
            let mut file = stream.take(place.length);
            while let part @ [_, ..] = file.fill_buf()? {
                let length = part.len();
                deliver(part)?;
                file.consume(length);
            }
            Ok(())
        };
        read().map_err(ReadError::from_reader)
    }

    /// Writes them into `dir`. `check` is asked before more bytes are written.
    pub(super) fn stage(&self, dir: &Path, check: impl Fn(u64) -> io::Result<()>) -> Result<(), ReadError> {
        for (name, place) in &self.places {
            check(place.length)?;
            let mut file = File::create_new(dir.join(name))?;
            self.read(name, |part| file.write_all(part))?;
        }
        Ok(())
    }
}

/// Writes the files of an image into the empty directory `dir`, except for the [`Pages`]. Damage in those is found only
/// when they are read. `check` is asked before more bytes are written.
pub(super) fn open(
    image: &Path,
    key: &Key,
    dir: &Path,
    check: impl Fn(u64) -> io::Result<()>,
) -> Result<Pages, ReadError> {
    let file = match File::open(image) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(ReadError::Damaged("it is missing".to_owned()));
        }
        opened => opened?,
    };
    let unpack = || {
        let mut archive = tar::Archive::new(Reader::new(file, key)?);
        let mut places = HashMap::new();
        for entry in archive.entries_with_seek()? {
            let mut entry = entry?;
            let name = entry.path()?.file_name().ok_or(ErrorKind::InvalidData)?.display().to_string();
            // A sparse entry is not stored in one piece.
            if has_pages(&name) && entry.header().entry_type().is_file() {
                places.insert(name, Place { offset: entry.raw_file_position(), length: entry.size() });
            } else {
                check(entry.size())?;
                io::copy(&mut entry, &mut File::create_new(dir.join(name))?)?;
            }
        }
        let mut stream = archive.into_inner();
        // This proves that the image is not truncated.
        io::copy(&mut stream, &mut io::sink())?;
        Ok(Pages { image: image.to_owned(), index: stream, places })
    };
    unpack().map_err(ReadError::from_reader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_image_opens_with_its_own_key() {
        let root = tempfile::tempdir().unwrap();
        let files = root.path().join("files");
        let image = root.path().join("image");
        let pages: Vec<u8> =
            (0..5_000_000_u32).map(|index| (index.wrapping_mul(index) >> 13) as u8).collect();
        fs::create_dir(&files).unwrap();
        fs::write(files.join("inventory.img"), "small").unwrap();
        fs::write(files.join("pages-2.img"), &pages[1..]).unwrap();
        let seal = || {
            let mut new = NewImage::create(&image).unwrap();
            new.add("pages-1.img", &pages[..], |_| ()).unwrap();
            new.seal(&files).unwrap()
        };
        let foreign = seal();
        let key = seal();
        let opened = |key: &Key| {
            let dir = tempfile::tempdir().unwrap();
            let opened = open(&image, key, dir.path(), |_| Ok(()))?;
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "pages are not staged");
            assert_eq!(fs::read(dir.path().join("inventory.img")).unwrap(), b"small");
            let mut content = Vec::new();
            for name in ["pages-2.img", "pages-1.img"] {
                opened.read(name, |part| content.write_all(part))?;
            }
            Ok(content)
        };
        assert!(opened(&key).unwrap() == [&pages[1..], &pages].concat());
        assert!(matches!(opened(&foreign), Err(ReadError::Damaged(_))));

        // Earlier releases read the archive from its beginning to its end.
        let mut stream = Vec::new();
        sandkeeper_vm::memory::read(File::open(&image).unwrap(), &key, |chunk| stream.extend(chunk)).unwrap();
        let unpacked = root.path().join("unpacked");
        tar::Archive::new(&stream[..]).unpack(&unpacked).unwrap();
        assert!(fs::read(unpacked.join("pages-1.img")).unwrap() == pages);

        let whole = fs::read(&image).unwrap();
        for index in [20, whole.len() / 4, whole.len() - 1] {
            let mut bytes = whole.clone();
            bytes[index] ^= 1;
            fs::write(&image, bytes).unwrap();
            assert!(matches!(opened(&key), Err(ReadError::Damaged(_))), "{index}");
        }
        fs::remove_file(&image).unwrap();
        assert!(matches!(opened(&key), Err(ReadError::Damaged(_))));
    }
}
