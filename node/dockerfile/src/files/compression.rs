//! Compressed tar archives.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::path::Path;

use sandkeeper_archive::Compression;

/// The most memory for decompressing xz. `xz -9` needs 65 MiB. zstd has the same limit by default.
const MAX_XZ_KIB: u32 = 128 << 10;

/// Compresses with zstd's level 1, because a build waits for it.
pub fn compress<W: Write>(out: W) -> io::Result<zstd::Encoder<'static, W>> {
    zstd::Encoder::new(out, 1)
}

/// Opens a regular file, and detects its compression by content.
pub fn decompress(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(128 << 10, File::open(path)?);
    Ok(match Compression::detect(file.fill_buf()?) {
        Some(Compression::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(file)?),
        Some(Compression::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
        Some(Compression::Xz) => Box::new(lzma_rust2::XzReader::new_mem_limit(file, true, MAX_XZ_KIB)),
        _ => Box::new(file),
    })
}

/// Whether a regular file starts with a valid tar header, after decompression.
pub fn is_archive(path: &Path) -> io::Result<bool> {
    let mut header = tar::Header::new_old();
    match decompress(path)?.read_exact(header.as_mut_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Err(error),
        Err(_) => return Ok(false),
        Ok(()) => {}
    }
    let stated = header.cksum().ok();
    header.set_cksum();
    Ok(stated == header.cksum().ok())
}
