//! Reads sources and tests that may have been saved on Windows.

use std::fs::File;
use std::io;
use std::io::{BufRead as _, BufReader, Cursor, Read as _, Write};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use sandkeeper_cli_base::{human, text_file};

/// The read size. A file is binary if its first read contains a NUL byte.
const READ_BYTES: usize = 64 << 10;
/// UTF-16 is decoded in memory.
const MAX_UTF16_BYTES: u64 = 64 << 20;
const UTF8_MARK: &[u8] = "\u{feff}".as_bytes();

/// Copies a file of at most `max_bytes`. With `convert`, text loses its byte order mark and gets LF line breaks.
/// Returns whether that changed it. This blocks.
pub fn copy(path: &Path, max_bytes: u64, convert: bool, out: &mut dyn Write) -> Result<bool> {
    let mut copy = || {
        let metadata = path.metadata()?;
        ensure!(metadata.is_file(), "it is not a regular file");
        ensure!(metadata.len() <= max_bytes, "it exceeds the limit of {}", human::bytes(max_bytes));
        let mut file = BufReader::with_capacity(READ_BYTES, File::open(path)?.take(max_bytes));
        let start = file.fill_buf()?;
        if convert && matches!(start, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            copy_with_lf(&mut Cursor::new(text_file::read(path, MAX_UTF16_BYTES)?), out)?;
            return Ok(true);
        }
        if !convert || start.contains(&0) {
            io::copy(&mut file, out)?;
            return Ok(false);
        }
        let has_mark = start.starts_with(UTF8_MARK);
        file.consume(if has_mark { UTF8_MARK.len() } else { 0 });
        Ok(copy_with_lf(&mut file, out)? || has_mark)
    };
    copy().with_context(|| format!("cannot load {}", path.display()))
}

/// Replaces CRLF by LF, and returns whether there was any.
fn copy_with_lf(input: &mut dyn io::BufRead, out: &mut dyn Write) -> io::Result<bool> {
    let mut piece = Vec::new();
    let mut changed = false;
    while (&mut *input).take(READ_BYTES as u64).read_until(b'\r', &mut piece)? > 0 {
        if piece.ends_with(b"\r") && input.fill_buf()?.starts_with(b"\n") {
            piece.pop();
            changed = true;
        }
        out.write_all(&piece)?;
        piece.clear();
    }
    Ok(changed)
}
