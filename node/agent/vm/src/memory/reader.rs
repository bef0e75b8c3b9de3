//! Reads a memory image.

use std::io::{self, BufRead, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;

use aws_lc_rs::aead::{Aad, LessSafeKey};
use zstd::bulk::Decompressor;

use super::{CHUNK_BYTES, HEADER, Key, LENGTH_BYTES, MAX_SEALED_BYTES, ReadError, nonce};

/// The stream in an image. All that it returns is authentic, and so is its end. Pass its errors to
/// [`ReadError::from_reader`].
pub struct Reader<R> {
    image: R,
    key: Key,
    cipher: LessSafeKey,
    decompressor: Decompressor<'static>,
    /// Where the chunks begin, by their positions, as far as that is known.
    starts: Vec<Start>,
    /// The position of the chunk at which `image` stands.
    next: usize,
    has_ended: bool,
    sealed: Vec<u8>,
    /// The chunk before the next one, unless `unread` ends at 0.
    plain: Vec<u8>,
    unread: Range<usize>,
}

/// An offset in the stream, and the same place in the image.
#[derive(Clone, Copy)]
struct Start {
    stream: u64,
    image: u64,
}

fn damaged(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, ReadError::Damaged(why.into()))
}

fn read_exact(image: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    image.read_exact(buffer).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => damaged("it is truncated"),
        _ => error,
    })
}

impl<R: Read> Reader<R> {
    /// Checks the header of `image`, which must stand at its beginning.
    ///
    /// # Errors
    /// If that is wrong, or cannot be read.
    pub fn new(mut image: R, key: &Key) -> io::Result<Self> {
        let mut header = [0; HEADER.len()];
        read_exact(&mut image, &mut header)?;
        if header != HEADER {
            return Err(damaged("its header is wrong, or a newer version has written it"));
        }
        Ok(Self {
            image,
            key: key.clone(),
            cipher: key.cipher()?,
            decompressor: Decompressor::new()?,
            starts: vec![Start { stream: 0, image: HEADER.len() as u64 }],
            next: 0,
            has_ended: false,
            sealed: vec![0; MAX_SEALED_BYTES],
            plain: vec![0; CHUNK_BYTES],
            unread: 0..0,
        })
    }

    /// Another reader of the same image, which can seek to all that this one has passed.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn duplicate(&self, image: R) -> io::Result<Self> {
        Ok(Self { starts: self.starts.clone(), ..Self::new(image, &self.key)? })
    }

    fn read_length(&mut self) -> io::Result<usize> {
        let mut length = [0; LENGTH_BYTES];
        read_exact(&mut self.image, &mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_SEALED_BYTES {
            return Err(damaged(format!("chunk {} is too long", self.next)));
        }
        Ok(length)
    }

    /// Moves past a chunk with these lengths.
    fn advance(&mut self, plain: usize, sealed: usize) {
        let Start { stream, image } = self.starts[self.next];
        self.next += 1;
        if self.next == self.starts.len() {
            self.starts
                .push(Start { stream: stream + plain as u64, image: image + (LENGTH_BYTES + sealed) as u64 });
        }
    }

    fn load_chunk(&mut self) -> io::Result<()> {
        self.unread = 0..0;
        let position = self.next;
        let length = self.read_length()?;
        let sealed = &mut self.sealed[..length];
        read_exact(&mut self.image, sealed)?;
        let compressed = self
            .cipher
            .open_in_place(nonce(position as u64), Aad::from(HEADER), sealed)
            .map_err(|_| damaged(format!("chunk {position} fails authentication")))?;
        // Only the empty chunk proves that the image is not truncated.
        if compressed.is_empty() {
            self.has_ended = self.image.read(&mut [0])? == 0;
            return if self.has_ended { Ok(()) } else { Err(damaged("it has data after its end")) };
        }
        let plain = self.decompressor.decompress_to_buffer(compressed, &mut self.plain[..]);
        self.unread = 0..plain.map_err(|_| damaged(format!("chunk {position} is not valid zstd")))?;
        self.advance(self.unread.end, length);
        Ok(())
    }
}

impl<R: Read> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() && !self.has_ended {
            self.load_chunk()?;
        }
        Ok(&self.plain[self.unread.clone()])
    }

    fn consume(&mut self, count: usize) {
        self.unread.start += count;
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

/// A seek into the unknown part takes the chunks that it passes for full, and does not read them. So it must not pass a
/// [reserved](super::Reserved) chunk.
impl<R: Read + Seek> Seek for Reader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let current = self.starts[self.next].stream - self.unread.len() as u64;
        let target = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(distance) => {
                current.checked_add_signed(distance).ok_or(ErrorKind::InvalidInput)?
            }
            SeekFrom::End(_) => return Err(ErrorKind::Unsupported.into()),
        };
        let position = self.starts.partition_point(|start| start.stream <= target) - 1;
        let is_loaded = position + 1 == self.next && self.unread.end > 0;
        if !is_loaded {
            self.image.seek(SeekFrom::Start(self.starts[position].image))?;
            self.next = position;
            self.has_ended = false;
            while target - self.starts[self.next].stream >= CHUNK_BYTES as u64 {
                let length = self.read_length()?;
                self.advance(CHUNK_BYTES, length);
                self.image.seek(SeekFrom::Start(self.starts[self.next].image))?;
            }
            self.load_chunk()?;
        }
        let after =
            self.starts[self.next].stream.checked_sub(target).ok_or_else(|| damaged("it is too short"))?;
        self.unread.start = self.unread.end - after as usize;
        Ok(target)
    }
}
