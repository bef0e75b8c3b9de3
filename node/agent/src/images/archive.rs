//! Streams an image archive into the store.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Component, Path, PathBuf};

use flate2::read::MultiGzDecoder;
use tar::{Entry, EntryType};
use tokio::runtime::Handle;

use super::store::{Committed, Expected, Opened, Store};
use super::{ImageError, Progress, Stage};

/// The read size, in bytes.
const PIECE: usize = 256 * 1024;
/// The largest list of images that is read.
const MAX_LIST: u64 = 8 * 1024 * 1024;

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const XZ: &[u8] = &[0xfd, b'7', b'z', b'X', b'Z'];

/// A file of the archive that has been stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Blob {
    pub(super) digest: String,
    pub(super) size: u64,
    pub(super) gzip: bool,
}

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
        let path = normal(Path::new(path));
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

fn bad(what: impl std::fmt::Display) -> ImageError {
    ImageError::Archive(what.to_string())
}

/// Reads `path`, or standard input if it is `-`. Blocks; `runtime` drives the writes.
pub(super) fn read(
    path: &Path,
    store: &Store,
    runtime: &Handle,
    progress: &Progress,
) -> Result<Contents, ImageError> {
    let unreadable = |error: io::Error| bad(format!("cannot read {}: {error}", path.display()));
    let (inner, total): (Box<dyn Read>, u64) = if path == Path::new("-") {
        (Box::new(io::stdin()), 0)
    } else {
        let file = File::open(path).map_err(unreadable)?;
        let total = file.metadata().map_err(unreadable)?.len();
        (Box::new(file), total)
    };
    progress.set(Stage::Fetching { done: 0, total });
    let mut reader = BufReader::with_capacity(PIECE, Counted { inner, progress });
    let begin = reader.fill_buf().map_err(unreadable)?;
    let plain: Box<dyn Read + '_> = if begin.starts_with(GZIP) {
        Box::new(MultiGzDecoder::new(reader))
    } else if begin.starts_with(ZSTD) || begin.starts_with(XZ) {
        let tool = if begin.starts_with(ZSTD) { "zstd -dc" } else { "xz -dc" };
        let path = path.display();
        return Err(bad(format!(
            "{path} uses an unsupported compression format; decompress it first: `{tool} {path} | \
             sandkeeper agent image import -`"
        )));
    } else {
        Box::new(reader)
    };
    let mut archive = tar::Archive::new(plain);
    let mut contents = Contents::default();
    let damaged =
        |error: io::Error| bad(format!("{} is not a tar archive, or is damaged: {error}", path.display()));
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        let name = normal(&entry.path().map_err(damaged)?);
        match (entry.header().entry_type(), name.as_str()) {
            (EntryType::Regular, "index.json") => contents.index = Some(list(&mut entry).map_err(damaged)?),
            (EntryType::Regular, "manifest.json") => {
                contents.docker = Some(list(&mut entry).map_err(damaged)?)
            }
            (EntryType::Regular, _) if is_blob(&name) => {
                let blob = keep(&mut entry, &name, store, runtime).map_err(|error| match error {
                    Failure::Read(error) => damaged(error),
                    Failure::Other(error) => error,
                })?;
                contents.blobs.insert(name, blob);
            }
            (EntryType::Symlink, _) => {
                if let Some(target) = entry.link_name().map_err(damaged)? {
                    let dir = Path::new(&name).parent().unwrap_or(Path::new(""));
                    let target = normal(&dir.join(target));
                    contents.links.insert(name, target);
                }
            }
            _ => {}
        }
    }
    Ok(contents)
}

/// Matches OCI layout blobs, and the layers and configurations of `docker save`, crane, ko and kaniko.
fn is_blob(name: &str) -> bool {
    let has = |extension| Path::new(name).extension().is_some_and(|found| found == extension);
    let is_configuration = (has("json") || name.starts_with("sha256:")) && !name.contains('/');
    name.starts_with("blobs/") || has("tar") || name.ends_with(".tar.gz") || is_configuration
}

/// The path without `.` and `..`, so that it cannot leave the archive.
fn normal(path: &Path) -> String {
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

fn list(entry: &mut Entry<'_, impl Read>) -> io::Result<Vec<u8>> {
    if entry.size() > MAX_LIST {
        return Err(io::Error::other("the image index is too large"));
    }
    let mut text = Vec::new();
    entry.read_to_end(&mut text)?;
    Ok(text)
}

enum Failure {
    Read(io::Error),
    Other(ImageError),
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        Self::Other(error)
    }
}

/// Writes one file of the archive into the store.
fn keep(
    entry: &mut Entry<'_, impl Read>,
    name: &str,
    store: &Store,
    runtime: &Handle,
) -> Result<Blob, Failure> {
    let size = entry.size();
    // The name of a blob is its digest, unless it has an extension, as Bazel's layers do.
    let expected_digest = name.strip_prefix("blobs/").map(|digest| digest.replacen('/', ":", 1));
    let expected_digest = expected_digest.filter(|digest| !digest.contains('.'));
    let mut magic = Vec::new();
    entry.take(GZIP.len() as u64).read_to_end(&mut magic).map_err(Failure::Read)?;
    let (gzip, mut entry) = (magic == GZIP, magic.as_slice().chain(entry));
    let expected = Expected { digest: expected_digest.clone().unwrap_or_default(), size };
    let reference = format!("sandkeeper-import-{}", uuid::Uuid::new_v4());
    let opened = runtime.block_on(store.writer(&reference, expected))?;
    let mut writer = match (opened, expected_digest) {
        (Opened::Writer(writer), _) => writer,
        (Opened::There, Some(digest)) => return Ok(Blob { digest, size, gzip }),
        _ => return Err(bad(format!("the store did not accept {name}")).into()),
    };
    // A blob that another namespace has appears complete. It is rewritten, which verifies the archive's copy.
    writer.restart();
    let mut buffer = vec![0; PIECE];
    loop {
        let read = entry.read(&mut buffer).map_err(Failure::Read)?;
        if read == 0 {
            break;
        }
        runtime.block_on(writer.write(&buffer[..read]))?;
    }
    match runtime.block_on(writer.commit())? {
        Committed::As(digest) => Ok(Blob { digest, size, gzip }),
        Committed::Mismatch(why) => {
            Err(bad(format!("the archive is damaged: {name} does not match its digest or size ({why})"))
                .into())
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
            assert_eq!(normal(Path::new(written)), normal_path);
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
