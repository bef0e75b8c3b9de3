//! Writes files with holes in GNU tar's sparse format. Unlike the tar crate's writer, this one stops at a given size,
//! so the file may grow meanwhile.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write};
use std::ops::Range;

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

pub(crate) const BLOCK_BYTES: u64 = 512;

/// Writes one entry, whose `header` has a name and the file's full size. Returns false if the file has shrunk.
pub(crate) fn write(
    to: &mut impl Write,
    mut header: Header,
    mut file: &File,
    ranges: &[Range<u64>],
) -> io::Result<bool> {
    let size = header.entry_size()?;
    let stored = ranges.iter().map(|range| range.end - range.start).sum();
    header.set_entry_type(EntryType::GNUSparse);
    header.set_size(stored);
    let gnu = header.as_gnu_mut().ok_or(io::ErrorKind::InvalidInput)?;
    gnu.set_real_size(size);
    let mut rest = fill(&mut gnu.sparse, ranges);
    gnu.set_is_extended(!rest.is_empty());
    header.set_cksum();
    to.write_all(header.as_bytes())?;
    while !rest.is_empty() {
        let mut extension = GnuExtSparseHeader::new();
        rest = fill(&mut extension.sparse, rest);
        extension.set_is_extended(!rest.is_empty());
        to.write_all(extension.as_bytes())?;
    }
    let mut copied: u64 = 0;
    for range in ranges {
        file.seek(io::SeekFrom::Start(range.start))?;
        let length = range.end - range.start;
        let read = io::copy(&mut file.take(length), to)?;
        // The stream stays well formed if the file has shrunk.
        io::copy(&mut io::repeat(0).take(length - read), to)?;
        copied += read;
    }
    io::copy(&mut io::repeat(0).take(u64::next_multiple_of(stored, BLOCK_BYTES) - stored), to)?;
    Ok(copied == stored)
}

/// Returns the ranges that did not fit.
fn fill<'a>(slots: &mut [GnuSparseHeader], ranges: &'a [Range<u64>]) -> &'a [Range<u64>] {
    for (slot, range) in slots.iter_mut().zip(ranges) {
        slot.set_offset(range.start);
        slot.set_length(range.end - range.start);
    }
    &ranges[slots.len().min(ranges.len())..]
}
