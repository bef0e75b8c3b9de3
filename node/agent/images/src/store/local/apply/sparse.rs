//! Reads sparse files in PAX format, which bsdtar and `tar --posix --sparse` write.
//!
//! The entry holds only the parts of the file that are not holes. Versions 0.0 and 0.1 list their offsets and lengths in
//! the extended header. Version 1.0 lists them before the data, one number a line, after their count.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::headers::Extensions;

/// The most bytes of a list before the data.
const MAX_LIST_BYTES: u64 = 1 << 20;

/// The values of the keys `GNU.sparse.NAME`, in the order of the header.
fn values<'a>(extensions: &'a Extensions, names: &[&str]) -> Vec<&'a [u8]> {
    let is_wanted = |key: &str| key.strip_prefix("GNU.sparse.").is_some_and(|name| names.contains(&name));
    extensions.iter().filter(|(key, _)| is_wanted(key)).map(|(_, value)| &value[..]).collect()
}

/// The path of a sparse file, whose entry has another one.
pub(in crate::store::local) fn name(extensions: &Extensions) -> Option<&Path> {
    values(extensions, &["name"]).pop().map(|name| Path::new(OsStr::from_bytes(name)))
}

fn invalid() -> io::Error {
    io::Error::other("the map of the sparse file is invalid or too large")
}

fn number(text: &[u8]) -> io::Result<u64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid)
}

/// The parts of a file that have data, in reverse order. An empty part marks the end of the file.
pub(in crate::store::local) struct Map(Vec<Range<u64>>);

impl Map {
    /// `None`: the entry is not sparse.
    pub(in crate::store::local) fn read(
        extensions: &Extensions,
        data: &mut dyn Read,
    ) -> io::Result<Option<Self>> {
        let Some(size) = values(extensions, &["size", "realsize"]).pop().map(number).transpose()? else {
            return Ok(None);
        };
        let numbers = match values(extensions, &["major"]).pop() {
            None | Some(b"0") => {
                let lists = values(extensions, &["map", "offset", "numbytes"]).into_iter();
                lists
                    .flat_map(|list| list.split(|byte| *byte == b','))
                    .map(number)
                    .collect::<io::Result<Vec<_>>>()?
            }
            Some(b"1") => read_list(data.take(MAX_LIST_BYTES))?,
            Some(_) => return Err(invalid()),
        };
        let (pairs, []) = numbers.as_chunks::<2>() else { return Err(invalid()) };
        let mut parts = Vec::new();
        let mut end = 0;
        for &[offset, length] in pairs.iter().chain(&[[size, 0]]) {
            end = offset.checked_add(length).filter(|_| offset >= end).ok_or_else(invalid)?;
            parts.push(offset..end);
        }
        parts.reverse();
        Ok(Some(Self(parts)))
    }

    /// The parts in the order of the file.
    pub(in crate::store::local) fn parts(self) -> impl Iterator<Item = Range<u64>> {
        self.0.into_iter().rev()
    }

    /// The whole file, with zeros for its holes.
    pub(in crate::store::local) fn expand(self, data: &mut dyn Read) -> impl Read {
        Expanded { parts: self.0, data, position: 0 }
    }
}

/// Reads the list of version 1.0, which fills whole blocks.
fn read_list(mut data: impl Read) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut line = Vec::new();
    let mut block = [0; 512];
    loop {
        data.read_exact(&mut block).map_err(|_| invalid())?;
        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            numbers.push(number(&std::mem::take(&mut line))?);
            if (numbers.len() as u64 - 1) / 2 == numbers[0] {
                return Ok(numbers.split_off(1));
            }
        }
    }
}

struct Expanded<'a> {
    parts: Vec<Range<u64>>,
    data: &'a mut dyn Read,
    position: u64,
}

impl Read for Expanded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.parts.pop_if(|part| part.end <= self.position).is_some() {}
        let Some(part) = self.parts.last() else { return Ok(0) };
        let is_hole = self.position < part.start;
        let end = if is_hole { part.start } else { part.end };
        let count = (end - self.position).min(buffer.len() as u64) as usize;
        if is_hole {
            buffer[..count].fill(0);
        } else {
            self.data.read_exact(&mut buffer[..count])?;
        }
        self.position += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample has the extended header's keys, and then the data.
    #[test]
    fn fuzz_sparse_maps() {
        let samples = [
            "size=9 map=1,2,5,1|abc",
            "size=9 offset=3 numbytes=1|a",
            "major=1 realsize=99|2\n1\n2\n50\n3\n",
        ];
        test_fuzz::fuzz_text!("sparse maps", samples, |text: &str| {
            let (keys, data) = text.split_once('|').unwrap_or_default();
            let keys = keys.split(' ').filter_map(|pair| pair.split_once('='));
            let extensions = keys.map(|(key, value)| (format!("GNU.sparse.{key}"), value.into())).collect();
            let mut data = data.as_bytes().chain(io::repeat(0));
            let Ok(Some(map)) = Map::read(&extensions, &mut data) else { return false };
            let size = number(values(&extensions, &["size", "realsize"]).pop().unwrap()).unwrap();
            assert_eq!(
                io::copy(&mut map.expand(&mut data).take(10_000), &mut io::sink()).unwrap(),
                size.min(10_000)
            );
            true
        });
    }
}
