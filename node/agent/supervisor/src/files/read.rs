//! Reads files and lists directories.

use std::ffi::OsString;
use std::fs;
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::mem::take;
use std::path::Path;

use rustix::fs::{Access, OFlags, access};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use super::info::{Describer, cost, send_one};
use super::paths::{check_regular, open_regular, shown};
use super::streams::{CHUNK_BYTES, Stdout, send_files};
use crate::connection::Connection;

/// The most entries of one list.
pub(super) const MAX_ENTRIES: usize = 100_000;

pub(super) fn read(connection: &mut Connection, path: &Path, options: v1::ReadOperation) -> io::Result<()> {
    let resolved = fs::canonicalize(path)?;
    // Opening a pipe or a device has side effects.
    check_regular(&fs::symlink_metadata(&resolved)?)?;
    let mut file = open_regular(&resolved, OFlags::RDONLY, 0)?;
    if options.offset > 0 {
        file.seek(SeekFrom::Start(options.offset))?;
    }
    send_one(connection, path, &resolved, &file.metadata()?)?;
    let mut content = BufReader::with_capacity(CHUNK_BYTES, file.take(options.length.unwrap_or(u64::MAX)));
    io::copy(&mut content, &mut Stdout(connection)).map(drop)
}

/// Lists at most `limit` entries, each directory before its contents. Any other file is its own list, as for `ls`.
pub(super) fn list(connection: &mut Connection, path: &Path, depth: u32, limit: usize) -> io::Result<()> {
    let resolved = fs::canonicalize(path)?;
    let metadata = fs::symlink_metadata(&resolved)?;
    if !metadata.is_dir() {
        return send_one(connection, path, &resolved, &metadata);
    }
    let mut lister = Lister {
        connection,
        describer: Describer::new(),
        result: v1::TaskResult::default(),
        bytes: 0,
        left: limit,
    };
    let names = lister.names(&resolved)?;
    lister.add(&shown(path, &resolved), &resolved, names, depth)?;
    lister.connection.send(Output::Result(lister.result))
}

struct Lister<'a> {
    connection: &'a mut Connection,
    describer: Describer,
    /// The unsent result, and the size of its files.
    result: v1::TaskResult,
    bytes: usize,
    /// How many more names may be read.
    left: usize,
}

impl Lister<'_> {
    fn names(&mut self, directory: &Path) -> io::Result<Vec<OsString>> {
        access(directory, Access::EXEC_OK)?;
        let mut entries = fs::read_dir(directory)?;
        let names = entries.by_ref().take(self.left).map(|entry| Ok(entry?.file_name()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        self.left -= names.len();
        self.result.truncated |= entries.next().is_some();
        names.sort_unstable();
        Ok(names)
    }

    /// The longest path bounds the recursion.
    fn add(&mut self, shown: &Path, directory: &Path, names: Vec<OsString>, depth: u32) -> io::Result<()> {
        for name in names {
            let shown = shown.join(&name);
            let path = directory.join(&name);
            let metadata = match fs::symlink_metadata(&path) {
                Ok(metadata) => metadata,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let file = self.describer.describe(&shown, &path, &metadata);
            self.bytes += cost(&file);
            self.result.files.push(file);
            if self.bytes >= CHUNK_BYTES {
                self.bytes = 0;
                send_files(self.connection, take(&mut self.result.files))?;
            }
            // A subdirectory that the user cannot read is listed without its contents.
            if depth > 1
                && metadata.is_dir()
                && let Ok(names) = self.names(&path)
            {
                self.add(&shown, &path, names, depth - 1)?;
            }
        }
        Ok(())
    }
}
