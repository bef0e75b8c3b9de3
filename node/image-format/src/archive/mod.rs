//! Reads the files of an image archive as a stream. An agent puts them into its store, and [`SavedImages`] prepares them
//! for an upload.

pub mod listing;
mod saved;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use oci_spec::image::MediaType;
use sandkeeper_archive::Compression;
use tar::{Entry, EntryType};

pub use self::saved::{SavedBlob, SavedImages};
use crate::error::ImageError;
use crate::progress::{Progress, Stage};

/// The read size, in bytes.
pub const READ_BYTES: usize = 256 * 1024;
/// The largest list of images that is read.
const MAX_LIST_BYTES: u64 = 8 * 1024 * 1024;

/// A file of the archive that has been stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    pub digest: String,
    pub size: u64,
    /// Its media type, if it is a layer.
    pub layer_type: MediaType,
}

/// A file of the archive that is about to be stored.
pub struct Member<'a> {
    pub name: &'a str,
    pub size: u64,
    /// The digest that its name states.
    pub digest: Option<String>,
    /// Where it can be read again, if the archive is an uncompressed file.
    pub position: Option<Position>,
}

#[derive(Clone)]
pub struct Position {
    file: Arc<File>,
    offset: u64,
}

/// Stores the data of a member, and returns its digest.
type StoreMember<'a> = dyn FnMut(&Member<'_>, &mut dyn Read) -> Result<String, MemberError> + 'a;

/// The contents of an archive.
#[derive(Debug, Default)]
pub struct Contents {
    /// `index.json` of an OCI layout.
    pub index: Option<Vec<u8>>,
    /// `manifest.json` of `docker save`.
    pub docker: Option<Vec<u8>>,
    blobs: HashMap<String, Blob>,
    links: HashMap<String, String>,
}

impl Contents {
    /// The archive's file at `path`. Older versions of `docker save` link duplicate layers.
    pub fn blob(&self, path: &str) -> Option<&Blob> {
        let path = normalize(path);
        self.blobs.get(&path).or_else(|| self.blobs.get(self.links.get(&path)?))
    }
}

/// Counts the bytes read, for progress reports.
struct Counted<'a> {
    inner: Box<dyn Read>,
    progress: &'a Progress,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.progress.fetched(read as u64);
        Ok(read)
    }
}

pub fn archive_error(what: impl std::fmt::Display) -> ImageError {
    ImageError::Archive(what.to_string())
}

/// Reads `path`, or standard input if it is `-`. Blocks.
pub fn read(
    path: &Path,
    progress: &Progress,
    on_member: &mut StoreMember<'_>,
) -> Result<Contents, ImageError> {
    let unreadable = |error: io::Error| archive_error(format!("cannot read {}: {error}", path.display()));
    let (inner, total, file): (Box<dyn Read>, _, _) = if path == Path::new("-") {
        (Box::new(io::stdin()), 0, None)
    } else {
        let file = Arc::new(File::open(path).map_err(unreadable)?);
        let metadata = file.metadata().map_err(unreadable)?;
        (Box::new(Arc::clone(&file)), metadata.len(), metadata.is_file().then_some(file))
    };
    progress.set(Stage::Fetching { done: 0, total });
    let mut reader = BufReader::with_capacity(READ_BYTES, Counted { inner, progress });
    let begin = reader.fill_buf().map_err(unreadable)?;
    let (plain, file): (Box<dyn Read + '_>, _) = match Compression::detect(begin) {
        Some(Compression::Gzip) => (Box::new(MultiGzDecoder::new(reader)), None),
        Some(Compression::Zstd) => (Box::new(zstd::Decoder::with_buffer(reader).map_err(unreadable)?), None),
        Some(Compression::Xz) => {
            let path = path.display();
            return Err(archive_error(format!(
                "{path} uses an unsupported compression format; pipe `xz -dc {path}` into this command, with - as the file"
            )));
        }
        _ => (Box::new(reader), file),
    };
    let mut archive = tar::Archive::new(plain);
    let mut contents = Contents::default();
    let damaged = |error: io::Error| {
        archive_error(format!("{} is not a tar archive, or is damaged: {error}", path.display()))
    };
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        let name = normalize(&String::from_utf8_lossy(&entry.path_bytes()));
        match (entry.header().entry_type(), name.as_str()) {
            (EntryType::Regular, "index.json") => {
                contents.index = Some(read_list(&mut entry).map_err(damaged)?)
            }
            (EntryType::Regular, "manifest.json") => {
                contents.docker = Some(read_list(&mut entry).map_err(damaged)?)
            }
            (EntryType::Regular, _) if is_blob(&name) => {
                // The name of a blob is its digest, unless it has an extension, as Bazel's layers do.
                let digest = name.strip_prefix("blobs/").map(|digest| digest.replacen('/', ":", 1));
                let digest = digest.filter(|digest| !digest.contains('.'));
                let size = entry.size();
                let position = file.clone().map(|file| Position { file, offset: entry.raw_file_position() });
                let mut magic = Vec::new();
                (&mut entry).take(Compression::MAGIC_BYTES).read_to_end(&mut magic).map_err(damaged)?;
                let member = Member { name: &name, size, digest, position };
                let digest = on_member(&member, &mut magic.as_slice().chain(&mut entry)).map_err(
                    |error| match error {
                        MemberError::Read(error) => damaged(error),
                        MemberError::Other(error) => error,
                    },
                )?;
                contents.blobs.insert(name, Blob { digest, size, layer_type: layer_type(&magic) });
            }
            (EntryType::Symlink, _) => {
                if let Some(target) = entry.link_name_bytes() {
                    let target = String::from_utf8_lossy(&target);
                    let from_top =
                        if target.starts_with('/') { target.into() } else { format!("{name}/../{target}") };
                    let target = normalize(&from_top);
                    contents.links.insert(name, target);
                }
            }
            _ => {}
        }
    }
    Ok(contents)
}

fn layer_type(magic: &[u8]) -> MediaType {
    match Compression::detect(magic) {
        Some(Compression::Zstd) => MediaType::ImageLayerZstd,
        Some(Compression::Gzip) => MediaType::ImageLayerGzip,
        _ => MediaType::ImageLayer,
    }
}

/// Matches OCI layout blobs, and the layers and configurations of `docker save`, crane, ko and kaniko.
fn is_blob(name: &str) -> bool {
    let has = |extension| Path::new(name).extension().is_some_and(|found| found == extension);
    let is_configuration = (has("json") || name.starts_with("sha256:")) && !name.contains('/');
    name.starts_with("blobs/") || has("tar") || name.ends_with(".tar.gz") || is_configuration
}

/// The path without `.` and `..`, so that it cannot leave the archive.
fn normalize(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.join("/")
}

fn read_list(entry: &mut Entry<'_, impl Read>) -> io::Result<Vec<u8>> {
    if entry.size() > MAX_LIST_BYTES {
        return Err(io::Error::other("the image index is too large"));
    }
    let mut text = Vec::new();
    entry.read_to_end(&mut text)?;
    Ok(text)
}

/// Why a member was not stored. The reader of the archive reports a failed read as damage.
pub enum MemberError {
    Read(io::Error),
    Other(ImageError),
}

impl From<ImageError> for MemberError {
    fn from(error: ImageError) -> Self {
        Self::Other(error)
    }
}

/// Passes all of `data` to `write`.
pub fn for_each_chunk(
    data: &mut dyn Read,
    mut write: impl FnMut(&[u8]) -> Result<(), ImageError>,
) -> Result<(), MemberError> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match data.read(&mut buffer).map_err(MemberError::Read)? {
            0 => return Ok(()),
            read => write(&buffer[..read])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_in_the_archive() {
        for (written, normal_path) in [
            ("./index.json", "index.json"),
            ("abc/../def/layer.tar", "def/layer.tar"),
            ("../../etc/passwd", "etc/passwd"),
            ("/index.json", "index.json"),
        ] {
            assert_eq!(normalize(written), normal_path);
        }
    }

    #[test]
    fn only_blobs_are_kept() {
        for name in ["blobs/sha256/ab", "abc/layer.tar", "abc.tar", "abc.json"] {
            assert!(is_blob(name), "{name}");
        }
        for name in ["oci-layout", "repositories", "abc/VERSION", "abc/json"] {
            assert!(!is_blob(name), "{name}");
        }
    }
}
