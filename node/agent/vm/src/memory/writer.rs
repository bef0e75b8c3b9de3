//! Writes a memory image.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};

use aws_lc_rs::aead::{Aad, LessSafeKey, MAX_TAG_LEN};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use zstd::bulk::Compressor;

use super::{CHUNK_BYTES, HEADER, Key, LENGTH_BYTES, MAX_SEALED_BYTES, nonce};

/// Compared with level 1, this is nearly twice as fast in both directions, and images are an eighth larger.
const COMPRESSION_LEVEL: i32 = -1;

/// The bytes of the stream in a [`Reserved`] chunk: one header of a tar archive.
pub const RESERVED_BYTES: usize = 512;
/// Begins a zstd frame that holds so many bytes uncompressed (RFC 8878), so that its size is known in advance: the magic
/// number, a single segment with a content size of 256 + 256, and a last, raw block.
const RAW_FRAME: [u8; 10] = [0x28, 0xb5, 0x2f, 0xfd, 0x60, 0x00, 0x01, 0x01, 0x10, 0x00];

/// Turns a stream into an image. Every chunk is full, except for the last, a reserved one, and the one before that.
pub struct Writer<W> {
    image: W,
    key: Key,
    cipher: LessSafeKey,
    compressor: Compressor<'static>,
    /// The position of the next chunk.
    position: u64,
    /// The next chunk, and how much of it is filled.
    plain: Vec<u8>,
    filled: usize,
    sealed: Vec<u8>,
}

/// The place of a chunk that is written later. It cannot be cloned, so its nonce is used once.
#[derive(Debug)]
#[must_use]
pub struct Reserved {
    position: u64,
    offset: u64,
}

impl<W: Write> Writer<W> {
    /// Begins an image with a new key.
    ///
    /// # Errors
    /// If writing fails.
    pub fn new(mut image: W) -> io::Result<Self> {
        let mut key = Key([0; 32]);
        SystemRandom::new().fill(&mut key.0).map_err(|_| io::Error::other("cannot generate a key"))?;
        image.write_all(&HEADER)?;
        Ok(Self {
            image,
            cipher: key.cipher()?,
            key,
            compressor: Compressor::new(COMPRESSION_LEVEL)?,
            position: 0,
            plain: vec![0; CHUNK_BYTES],
            filled: 0,
            sealed: Vec::with_capacity(MAX_SEALED_BYTES),
        })
    }

    /// Appends all of `stream`, and returns its length. `inspect` sees each chunk's part of it.
    ///
    /// # Errors
    /// If reading or writing fails.
    pub fn copy(&mut self, mut stream: impl Read, mut inspect: impl FnMut(&[u8])) -> io::Result<u64> {
        let mut length = 0;
        loop {
            let start = self.filled;
            while self.filled < CHUNK_BYTES {
                match stream.read(&mut self.plain[self.filled..]) {
                    Ok(0) => break,
                    Ok(count) => self.filled += count,
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            inspect(&self.plain[start..self.filled]);
            length += (self.filled - start) as u64;
            if self.filled < CHUNK_BYTES {
                return Ok(length);
            }
            self.end_chunk()?;
        }
    }

    /// Ends the image, and returns its key.
    ///
    /// # Errors
    /// If writing fails.
    pub fn finish(mut self) -> io::Result<Key> {
        self.end_chunk()?;
        self.sealed.clear();
        self.seal(self.position)?;
        self.image.flush()?;
        Ok(self.key)
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        if self.filled > 0 {
            self.sealed.clear();
            self.compressor.compress_to_buffer(&self.plain[..self.filled], &mut self.sealed)?;
            self.seal(self.position)?;
            self.position += 1;
            self.filled = 0;
        }
        Ok(())
    }

    /// Encrypts and writes `sealed`.
    fn seal(&mut self, position: u64) -> io::Result<()> {
        self.cipher
            .seal_in_place_append_tag(nonce(position), Aad::from(HEADER), &mut self.sealed)
            .map_err(|_| io::Error::other("cannot encrypt"))?;
        self.image.write_all(&(self.sealed.len() as u32).to_be_bytes())?;
        self.image.write_all(&self.sealed)
    }
}

impl<W: Write + Seek> Writer<W> {
    /// Leaves a gap for [`RESERVED_BYTES`] of the stream. The image is damaged unless that is [filled](Self::fill).
    ///
    /// # Errors
    /// If writing fails.
    pub fn reserve(&mut self) -> io::Result<Reserved> {
        const STORED_BYTES: usize = LENGTH_BYTES + RAW_FRAME.len() + RESERVED_BYTES + MAX_TAG_LEN;
        self.end_chunk()?;
        let reserved = Reserved { position: self.position, offset: self.image.stream_position()? };
        self.image.seek(SeekFrom::Start(reserved.offset + STORED_BYTES as u64))?;
        self.position += 1;
        Ok(reserved)
    }

    /// Writes a reserved chunk.
    ///
    /// # Errors
    /// If writing fails.
    #[expect(clippy::needless_pass_by_value, reason = "a second write would repeat the nonce")]
    pub fn fill(&mut self, reserved: Reserved, bytes: &[u8; RESERVED_BYTES]) -> io::Result<()> {
        let end = self.image.stream_position()?;
        self.image.seek(SeekFrom::Start(reserved.offset))?;
        self.sealed.clear();
        self.sealed.extend(RAW_FRAME);
        self.sealed.extend(bytes);
        self.seal(reserved.position)?;
        self.image.seek(SeekFrom::Start(end)).map(drop)
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.copy(bytes, |_| ()).map(|_| bytes.len())
    }

    /// Only [`Writer::finish`] writes a chunk that is not full.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
