//! Reads the files of an image archive as a stream. [`import`] puts them into the store, and [`saved`] prepares them
//! for an upload.

mod import;
mod saved;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use oci_spec::image::MediaType;
use sandkeeper_archive::Compression;
use tar::{Entry, EntryType};
use tokio::runtime::Handle;

pub use self::saved::{SavedBlob, SavedImages};
use super::store::{Committed, Expected, Opened, Store};
use super::{ImageError, Progress, Stage};

/// The read size, in bytes.
pub(super) const READ_BYTES: usize = 256 * 1024;
/// The largest list of images that is read.
const MAX_LIST_BYTES: u64 = 8 * 1024 * 1024;

/// A file of the archive that has been stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Blob {
    pub(super) digest: String,
    pub(super) size: u64,
    /// Its media type, if it is a layer.
    pub(super) layer_type: MediaType,
}

/// A file of the archive that is about to be stored.
pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) size: u64,
    /// The digest that its name states.
    pub(super) digest: Option<String>,
    /// Where it can be read again, if the archive is an uncompressed file.
    pub(super) position: Option<Position>,
}

#[derive(Clone)]
pub(super) struct Position {
    file: Arc<File>,
    offset: u64,
}

/// Stores the data of a member, and returns its digest.
type StoreMember<'a> = dyn FnMut(&Member<'_>, &mut dyn Read) -> Result<String, MemberError> + 'a;

/// The contents of an archive.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// `index.json` of an OCI layout.
    pub(super) index: Option<Vec<u8>>,
    /// `manifest.json` of `docker save`.
    pub(super) docker: Option<Vec<u8>>,
    blobs: HashMap<String, Blob>,
    links: HashMap<String, String>,
}

impl Contents {
    /// The archive's file at `path`. Older versions of `docker save` link duplicate layers.
    pub(super) fn blob(&self, path: &str) -> Option<&Blob> {
        let path = normalize(Path::new(path));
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

pub(super) fn archive_error(what: impl std::fmt::Display) -> ImageError {
    ImageError::Archive(what.to_string())
}

/// Reads `path`, or standard input if it is `-`. Blocks.
pub(super) fn read(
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
        let name = normalize(&entry.path().map_err(damaged)?);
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
                if let Some(target) = entry.link_name().map_err(damaged)? {
                    let dir = Path::new(&name).parent().unwrap_or(Path::new(""));
                    let target = normalize(&dir.join(target));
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
fn normalize(path: &Path) -> String {
    let mut parts = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => parts.push(part),
            Component::ParentDir => drop(parts.pop()),
            _ => {}
        }
    }
    parts.to_string_lossy().into_owned()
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
pub(super) enum MemberError {
    Read(io::Error),
    Other(ImageError),
}

impl From<ImageError> for MemberError {
    fn from(error: ImageError) -> Self {
        Self::Other(error)
    }
}

/// Passes all of `data` to `write`.
pub(super) fn for_each_chunk(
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

/// Writes one file of the archive into the store. Blocks; `runtime` drives the writes.
pub(super) fn store_member(
    member: &Member<'_>,
    data: &mut dyn Read,
    store: &Store,
    runtime: &Handle,
) -> Result<String, MemberError> {
    let Member { name, size, .. } = *member;
    let expected = Expected { digest: member.digest.clone().unwrap_or_default(), size };
    let reference = format!("sandkeeper-import-{}", uuid::Uuid::new_v4());
    let opened = runtime.block_on(store.writer(&reference, expected))?;
    let mut writer = match (opened, member.digest.clone()) {
        (Opened::Writer(writer), _) => writer,
        (Opened::Exists, Some(digest)) => return Ok(digest),
        _ => return Err(archive_error(format!("the store did not accept {name}")).into()),
    };
    // A blob that another namespace has appears complete. It is rewritten, which verifies the archive's copy.
    writer.restart();
    for_each_chunk(data, |chunk| runtime.block_on(writer.write(chunk)))?;
    match runtime.block_on(writer.commit())? {
        Committed::As(digest) => Ok(digest),
        Committed::Mismatch(why) => Err(archive_error(format!(
            "the archive is damaged: {name} does not match its digest or size ({why})"
        ))
        .into()),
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
            assert_eq!(normalize(Path::new(written)), normal_path);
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
