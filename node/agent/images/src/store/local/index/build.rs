//! Splits a layer into its list of entries and its pack. The same layer always gives the same bytes. Everything here blocks.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256, digest};
use sandkeeper_image_format::manifest::Digesting;
use tar::{Entry, EntryType, Header};
use zstd::zstd_safe::CCtx;

use super::{Content, ContentName, MAGIC, MAX_CONTENTS, MAX_INDEX_BYTES, invalid, read_array};
use crate::store::local::apply::headers::{Extensions, Headers};
use crate::store::local::apply::{MAX_ENTRIES, PLACEHOLDER, clean, sparse};
use crate::store::local::layers::{decompress, max_unpacked};

/// The largest file that the list has whole, and the most bytes of all such files.
const MAX_INLINE_BYTES: u64 = 1 << 20;
const MAX_ALL_INLINE_BYTES: u64 = 16 << 20;
/// An index may take this many times the size of its layer, plus [`SIZE_ALLOWANCE`]. Ordinary ones take little more than the
/// layer. No quota counts an index, so this bounds what users can make the store hold.
const MAX_SIZE_RATIO: u64 = 4;
const SIZE_ALLOWANCE: u64 = 1 << 20;
const BUFFER_BYTES: usize = 128 << 10;
/// The bytes between two checks of the disk.
const STEP_BYTES: u64 = 16 << 20;

/// Writes the files `entries` and `pack`. `check` is asked before more bytes are written.
pub(crate) fn build_index(
    layer: File,
    diff_id: &str,
    entries: &Path,
    pack: &Path,
    check: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    let max_bytes = layer.metadata()?.len() * MAX_SIZE_RATIO + SIZE_ALLOWANCE;
    let mut indexer = Indexer {
        // The table comes first in the list, but is known last.
        tar: tar::Builder::new(zstd::Encoder::new(File::create(entries)?, 1)?),
        pack: File::create(pack)?,
        compressor: CCtx::create(),
        buffer: vec![0; BUFFER_BYTES],
        contents: Vec::new(),
        numbers: HashMap::new(),
        inline_bytes: 0,
        bytes_left: max_unpacked(&layer)?,
        unchecked_bytes: 0,
        check,
    };
    let mut source = Digesting::like(diff_id, decompress(layer)?);
    let headers = Headers::new();
    let mut archive = tar::Archive::new(headers.watch(&mut source));
    for (number, entry) in archive.entries()?.enumerate() {
        if number == MAX_ENTRIES {
            return Err(invalid(format!("it has more than {MAX_ENTRIES} entries")));
        }
        let mut entry = entry?;
        headers.during_entry(|extensions| {
            indexer.add(&mut entry, extensions)?;
            indexer.skip(&mut entry)
        })?;
    }
    drop(archive);
    // The digest covers the padding after the last entry.
    indexer.skip(&mut source)?;
    let found = source.finish();
    if found != diff_id {
        return Err(invalid(format!("it unpacks to {found}, but the image configuration expects {diff_id}")));
    }
    indexer.tar.into_inner()?.finish()?;
    write_list(entries, diff_id, &indexer.contents)?;
    if entries.metadata()?.len() + pack.metadata()?.len() > max_bytes {
        return Err(invalid(format!(
            "its index would be more than {MAX_SIZE_RATIO} times as large as it is"
        )));
    }
    Ok(())
}

/// Replaces the compressed tar stream at `path` with the complete list.
fn write_list(path: &Path, diff_id: &str, contents: &[Content]) -> io::Result<()> {
    let mut tar = zstd::Decoder::new(File::open(path)?)?;
    std::fs::remove_file(path)?;
    let mut file = File::create(path)?;
    file.write_all(MAGIC)?;
    let mut table = vec![u8::try_from(diff_id.len()).map_err(io::Error::other)?];
    table.extend(diff_id.as_bytes());
    table.extend((contents.len() as u32).to_le_bytes());
    for content in contents {
        content.put_record(&mut table);
    }
    let mut list = zstd::Encoder::new(file, 6)?;
    list.write_all(&table)?;
    io::copy(&mut tar, &mut list)?;
    if list.finish()?.stream_position()? > MAX_INDEX_BYTES as u64 {
        return Err(invalid(format!("its list of entries exceeds {} MiB", MAX_INDEX_BYTES >> 20)));
    }
    Ok(())
}

struct Indexer<'a> {
    tar: tar::Builder<zstd::Encoder<'static, File>>,
    pack: File,
    compressor: CCtx<'static>,
    buffer: Vec<u8>,
    contents: Vec<Content>,
    /// The position of each digest in `contents`.
    numbers: HashMap<[u8; 32], usize>,
    inline_bytes: u64,
    /// What the layer may still expand to.
    bytes_left: u64,
    unchecked_bytes: u64,
    check: &'a dyn Fn(u64) -> io::Result<()>,
}

impl Indexer<'_> {
    fn add(&mut self, entry: &mut Entry<'_, impl Read>, extensions: &Extensions) -> io::Result<()> {
        let mut header = entry.header().clone();
        let path = sparse::name(extensions)
            .map_or_else(|| entry.path_bytes().into_owned(), |name| name.as_os_str().as_bytes().to_vec());
        let mut link = entry.link_name_bytes().unwrap_or_default().into_owned();
        let kind = header.entry_type();
        let mut inline = Vec::new();
        if kind.as_byte() == PLACEHOLDER {
            return Err(invalid(format!("it has an entry of the unsupported type {kind:?}")));
        }
        // Old archives mark a directory only by its name.
        if matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse)
            && !path.ends_with(b"/")
        {
            let map = sparse::Map::read(extensions, entry)?;
            let clean_path = clean(Path::new(std::ffi::OsStr::from_bytes(&path)));
            let size = entry.size();
            let fits = size <= MAX_INLINE_BYTES && self.inline_bytes + size <= MAX_ALL_INLINE_BYTES;
            let number = match map {
                Some(map) => self.pack(&mut map.expand(entry), None, &clean_path)?,
                None if size == 0 || (fits && is_read_by_agents(&clean_path)) => {
                    self.inline_bytes += entry.read_to_end(&mut inline)? as u64;
                    None
                }
                None => self.pack(entry, Some(size), &clean_path)?,
            };
            header.set_entry_type(number.map_or(EntryType::Regular, |_| EntryType::new(PLACEHOLDER)));
            link = number.map_or_default(|number| number.to_string().into_bytes());
        }
        self.append(header, &path, &link, extensions, &inline)
    }

    /// Writes an entry. Its names and its size no longer come from the extensions.
    fn append(
        &mut self,
        mut header: Header,
        path: &[u8],
        link: &[u8],
        extensions: &Extensions,
        data: &[u8],
    ) -> io::Result<()> {
        if *header.path_bytes() != *path {
            self.append_long_name(EntryType::GNULongName, path)?;
        }
        let field = &mut header.as_old_mut().linkname;
        field.fill(0);
        match field.get_mut(..link.len()) {
            Some(start) => start.copy_from_slice(link),
            None => self.append_long_name(EntryType::GNULongLink, link)?,
        }
        let is_replaced =
            |key: &str| matches!(key, "path" | "linkpath" | "size") || key.starts_with("GNU.sparse.");
        let kept = extensions.iter().filter(|(key, _)| !is_replaced(key));
        self.tar.append_pax_extensions(kept.map(|(key, value)| (key.as_str(), &value[..])))?;
        header.set_size(data.len() as u64);
        header.set_cksum();
        self.tar.append(&header, data)
    }

    fn append_long_name(&mut self, kind: EntryType, name: &[u8]) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(name.len() as u64);
        header.set_cksum();
        self.tar.append(&header, name)
    }

    /// Adds a content unless the pack has it, and returns its number. `None`: it is empty.
    fn pack(
        &mut self,
        data: &mut dyn Read,
        stated_size: Option<u64>,
        path: &Path,
    ) -> io::Result<Option<usize>> {
        let offset = self.contents.last().map_or(0, |last| last.offset + last.length);
        let mut frame = zstd::Encoder::with_context(BufWriter::new(&self.pack), &mut self.compressor);
        // Small files then need little memory, here and for each reader.
        frame.set_pledged_src_size(stated_size)?;
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        while let count @ 1.. = data.read(&mut self.buffer)? {
            size += count as u64;
            charge(&mut self.bytes_left, count as u64)?;
            self.unchecked_bytes += count as u64;
            if self.unchecked_bytes > STEP_BYTES {
                self.unchecked_bytes = 0;
                (self.check)(STEP_BYTES)?;
            }
            hash.update(&self.buffer[..count]);
            frame.write_all(&self.buffer[..count])?;
        }
        frame.finish()?.flush()?;
        let hash = read_array(&mut hash.finish().as_ref())?;
        let known = self.numbers.get(&hash).copied();
        if known.is_some() || size == 0 {
            self.pack.set_len(offset)?;
            self.pack.seek(SeekFrom::Start(offset))?;
            return Ok(known);
        }
        if self.contents.len() == MAX_CONTENTS {
            return Err(invalid(format!("it has more than {MAX_CONTENTS} distinct files")));
        }
        let length = self.pack.stream_position()? - offset;
        let path =
            u32::from_le_bytes(read_array(&mut digest(&SHA256, path.as_os_str().as_bytes()).as_ref())?);
        self.numbers.insert(hash, self.contents.len());
        self.contents.push(Content { name: ContentName([0; _]), digest: hash, size, offset, length, path });
        Ok(Some(self.contents.len() - 1))
    }

    fn skip(&mut self, data: &mut dyn Read) -> io::Result<()> {
        let skipped = io::copy(&mut data.take(self.bytes_left + 1), &mut io::sink())?;
        charge(&mut self.bytes_left, skipped)
    }
}

fn charge(bytes_left: &mut u64, bytes: u64) -> io::Result<()> {
    let exceeded = || invalid("it expands beyond the limit for an archive of its size");
    *bytes_left = bytes_left.checked_sub(bytes).ok_or_else(exceeded)?;
    Ok(())
}

/// Accounts, profiles and certificate bundles. An agent reads them before the start, when nothing can fetch them.
fn is_read_by_agents(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_bundle = [&b"cacert"[..], b"ca-bundle", b"ca-certificates.", b"cert.pem"]
        .iter()
        .any(|start| name.starts_with(start));
    is_bundle || path.iter().any(|part| part == "etc")
}
