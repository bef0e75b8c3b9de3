//! The index of a layer: a list of its entries, and a pack of its files' contents. Everything here blocks.
//!
//! `docs/reference/formats.md` has the format. An index is untrusted like a layer, but only its indexer knows that it matches the layer.

mod build;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::path::Path;
use std::{fmt, fs};

use aws_lc_rs::digest::{Context, SHA256};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _};

pub(crate) use self::build::build_index;

const MAGIC: &[u8; 8] = b"SKINDEX1";
/// The most distinct contents of a layer. Large real ones have a tenth of this.
const MAX_CONTENTS: usize = 2_000_000;
/// The most bytes of a list of entries. A file takes about 60.
pub(crate) const MAX_INDEX_BYTES: usize = 256 << 20;
/// The largest file, and the largest frame.
const MAX_CONTENT_BYTES: u64 = 1 << 40;
const RECORD_BYTES: usize = 52;
const NAME_BYTES: usize = 16;
/// The length of `sha256:` and 64 digits.
const DIGEST_TEXT_BYTES: usize = 71;

/// The name of a content in the store. A longer one would not fit into a placeholder's inode on ext4, and cost a block.
///
/// It is a hash of the digest and a secret of the store, so nobody can prepare two contents with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ContentName([u8; NAME_BYTES]);

impl ContentName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        BASE64_URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok().map(Self)
    }
}

impl fmt::Display for ContentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(self.0))
    }
}

/// One frame of a pack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Content {
    pub(crate) name: ContentName,
    pub(super) digest: [u8; 32],
    pub(crate) size: u64,
    /// Where its frame is in the pack.
    pub(crate) offset: u64,
    pub(crate) length: u64,
    /// The hash of its first path. Other images have the same file there more often than the same content.
    pub(crate) path: u32,
}

impl Content {
    #[cfg(test)]
    pub(crate) fn of_length(length: u64) -> Self {
        Self { name: ContentName([0; _]), digest: [0; _], size: length, offset: 0, length, path: 0 }
    }

    fn put_record(&self, to: &mut Vec<u8>) {
        to.put_slice(&self.digest);
        to.put_u64_le(self.size);
        to.put_u64_le(self.length);
        to.put_u32_le(self.path);
    }
}

/// The contents of one layer.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// The digests of the layer's blob, and of its pack.
    pub(crate) layer: String,
    pub(crate) pack: String,
    /// In the order of the pack.
    pub(crate) contents: Vec<Content>,
    numbers: HashMap<ContentName, u32>,
}

/// A list of entries whose table has been read.
pub(crate) struct Entries {
    pub(crate) diff_id: String,
    pub(crate) table: Table,
    /// The rest of the list.
    pub(crate) tar: Box<dyn Read + Send>,
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).map(|()| bytes)
}

impl Table {
    /// Reads the start of a list of entries. `key` is the secret for the names.
    pub(super) fn read_entries(mut list: impl BufRead + Send + 'static, key: &[u8]) -> io::Result<Entries> {
        if read_array(&mut list)? != *MAGIC {
            return Err(invalid("it has an unknown format"));
        }
        let mut list = BufReader::with_capacity(128 << 10, zstd::Decoder::with_buffer(list)?);
        let mut diff_id = vec![0; read_array::<1>(&mut list)?[0].into()];
        list.read_exact(&mut diff_id)?;
        let count = u32::from_le_bytes(read_array(&mut list)?) as usize;
        if count > MAX_CONTENTS {
            return Err(invalid(format!("it has more than {MAX_CONTENTS} files")));
        }
        let mut keyed = Context::new(&SHA256);
        keyed.update(key);
        let mut table = Self::default();
        for _ in 0..count {
            let record: [u8; RECORD_BYTES] = read_array(&mut list)?;
            let mut name = keyed.clone();
            name.update(&record[..32]);
            table.push(ContentName(read_array(&mut name.finish().as_ref())?), &record)?;
        }
        Ok(Entries { diff_id: String::from_utf8_lossy(&diff_id).into_owned(), table, tar: Box::new(list) })
    }

    fn push(&mut self, name: ContentName, mut record: &[u8]) -> io::Result<()> {
        let content = Content {
            name,
            digest: read_array(&mut record)?,
            size: record.get_u64_le(),
            offset: self.contents.last().map_or(0, |last| last.offset + last.length),
            length: record.get_u64_le(),
            path: record.get_u32_le(),
        };
        if ![content.size, content.length].iter().all(|bytes| (1..=MAX_CONTENT_BYTES).contains(bytes)) {
            return Err(invalid(format!("a file is empty, or larger than {} GiB", MAX_CONTENT_BYTES >> 30)));
        }
        self.numbers.insert(name, self.contents.len() as u32);
        self.contents.push(content);
        Ok(())
    }

    /// The position of a content in [`Self::contents`].
    pub(crate) fn find(&self, name: ContentName) -> Option<usize> {
        self.numbers.get(&name).map(|number| *number as usize)
    }

    /// Its file in a layer's directory: the two digests, and then each content's name and record.
    pub(super) fn write_file(&self, path: &Path) -> io::Result<()> {
        if [&self.layer, &self.pack].iter().any(|digest| digest.len() != DIGEST_TEXT_BYTES) {
            return Err(invalid("a digest is not SHA-256"));
        }
        let mut bytes = format!("{}{}", self.layer, self.pack).into_bytes();
        for content in &self.contents {
            bytes.put_slice(&content.name.0);
            content.put_record(&mut bytes);
        }
        fs::write(path, bytes)
    }

    pub(super) fn read_file(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        let mut rest = &bytes[..];
        let mut digest = || {
            read_array::<DIGEST_TEXT_BYTES>(&mut rest).map(|text| String::from_utf8_lossy(&text).into_owned())
        };
        let mut table = Self { layer: digest()?, pack: digest()?, ..Self::default() };
        for (name, record) in records(&bytes) {
            table.push(name, record)?;
        }
        Ok(table)
    }

    /// Only the names in such a file.
    pub(super) fn read_names(path: &Path) -> io::Result<Vec<ContentName>> {
        Ok(records(&fs::read(path)?).map(|(name, _)| name).collect())
    }
}

fn records(file: &[u8]) -> impl Iterator<Item = (ContentName, &[u8])> {
    let (records, _) =
        file.get(2 * DIGEST_TEXT_BYTES..).unwrap_or_default().as_chunks::<{ NAME_BYTES + RECORD_BYTES }>();
    records
        .iter()
        .filter_map(|record| record.split_first_chunk().map(|(name, rest)| (ContentName(*name), rest)))
}
