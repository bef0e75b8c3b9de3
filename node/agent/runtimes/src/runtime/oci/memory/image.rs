//! Converts between a directory of CRIU's files and a memory image. Everything here blocks.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use sandkeeper_vm::memory::{self, Key, ReadError};

const BUFFER_BYTES: usize = 1 << 20;

fn pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    // The default size is only slower.
    let _ = nix::fcntl::fcntl(&writer, nix::fcntl::FcntlArg::F_SETPIPE_SZ(1 << 20));
    Ok((reader, writer))
}

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, io::Result<T>>) -> io::Result<T> {
    thread.join().map_err(|_| io::Error::other("the archiving thread panicked"))?
}

/// Writes the files in `dir` as a new image, and returns its key.
pub(super) fn seal(dir: &Path, image: &Path) -> io::Result<Key> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(image)?;
    let (reader, writer) = pipe()?;
    let archive = move || {
        let mut archive = tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, writer));
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            archive.append_file(entry.file_name(), &mut File::open(entry.path())?)?;
        }
        archive.into_inner()?.flush()
    };
    std::thread::scope(|scope| {
        let archiving = std::thread::Builder::new().spawn_scoped(scope, archive)?;
        let key = memory::write(reader, &file);
        let archived = joined(archiving);
        // If the image failed first, its error is the cause.
        key.and_then(|key| archived.map(|()| key))
    })
}

/// Writes the files of an image into the empty directory `dir`. They are complete and authentic only after `Ok`.
/// `check` is asked before more bytes are written.
pub(super) fn open(
    image: &Path,
    key: &Key,
    dir: &Path,
    check: impl Fn(u64) -> io::Result<()> + Send,
) -> Result<(), ReadError> {
    let file = match File::open(image) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(ReadError::Damaged("it is missing".to_owned()));
        }
        opened => opened?,
    };
    let (reader, mut writer) = pipe()?;
    let unpack = move || {
        for entry in tar::Archive::new(BufReader::with_capacity(BUFFER_BYTES, reader)).entries()? {
            let mut entry = entry?;
            check(entry.size())?;
            let file = File::create_new(dir.join(entry.path()?.file_name().ok_or(ErrorKind::InvalidData)?))?;
            let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
            io::copy(&mut entry, &mut file).and_then(|_| file.flush())?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let unpacking = std::thread::Builder::new().spawn_scoped(scope, unpack)?;
        // A write fails only if the unpacking has ended, whose own result is reported below.
        let read = memory::read(file, key, |chunk| drop(writer.write_all(chunk)));
        drop(writer);
        read.and(joined(unpacking).map_err(ReadError::Io))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_image_opens_with_its_own_key() {
        let root = tempfile::tempdir().unwrap();
        let files = root.path().join("files");
        let image = root.path().join("image");
        let pages: Vec<u8> = (0..3_000_000_u32).map(|index| (index % 251) as u8).collect();
        fs::create_dir(&files).unwrap();
        fs::write(files.join("pages-1.img"), &pages).unwrap();
        let foreign = seal(&files, &image).unwrap();
        let key = seal(&files, &image).unwrap();
        let opened = |key: &Key| {
            let dir = tempfile::tempdir().unwrap();
            open(&image, key, dir.path(), |_| Ok(()))
                .map(|()| fs::read(dir.path().join("pages-1.img")).unwrap())
        };
        assert!(opened(&key).unwrap() == pages);
        assert!(matches!(opened(&foreign), Err(ReadError::Damaged(_))));
        let mut bytes = fs::read(&image).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&image, bytes).unwrap();
        assert!(matches!(opened(&key), Err(ReadError::Damaged(_))));
        fs::remove_file(&image).unwrap();
        assert!(matches!(opened(&key), Err(ReadError::Damaged(_))));
    }
}
