//! The data of one job, whether it is inline or in blobs.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_agent_runtimes::runtime::JobError;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;

use super::cache::{Cache, CachedFile, Entry};

/// The most input in one message to a supervisor.
const CHUNK_BYTES: usize = 64 * 1024;
/// The concurrent downloads of one job.
const MAX_DOWNLOADS: usize = 4;

/// Holds the blobs of a job in the cache.
pub(super) struct Inputs {
    pub(super) cache: Arc<Cache>,
    pub(super) namespace: String,
    blobs: HashMap<String, Entry>,
}

/// The digest, the file and the size of each blob, as the agent sends them to the shim.
pub(super) type Blobs = Vec<(String, PathBuf, u64)>;

/// Where the data of a range is.
#[derive(Clone, Copy)]
struct Location<'a> {
    /// The file of its blob.
    path: &'a Path,
    length: u64,
    is_whole_file: bool,
}

pub(super) fn stdin_of(task: &v1::JobTask) -> v1::JobData {
    v1::JobData { content: task.stdin.clone(), blob: task.stdin_blob.clone() }
}

pub(super) fn content_of(file: &v1::JobFile) -> v1::JobData {
    v1::JobData { content: file.content.clone(), blob: file.blob.clone() }
}

fn ranges(task: &v1::JobTask) -> Vec<&v1::BlobRange> {
    let programs = task.checker.iter().chain(&task.interactor);
    let files = task.files.iter().chain(programs.flat_map(|program| &program.files));
    let data = task.cases.iter().flat_map(|case| case.stdin.iter().chain(&case.expected_output));
    files
        .flat_map(|file| &file.blob)
        .chain(data.flat_map(|data| &data.blob))
        .chain(&task.stdin_blob)
        .collect()
}

impl Inputs {
    /// Downloads the blobs that the cache lacks.
    pub(super) async fn fetch(
        cache: &Arc<Cache>,
        cluster: &ClusterClient,
        namespace: &str,
        task: &v1::JobTask,
    ) -> Result<Self, JobError> {
        let ranges = ranges(task);
        let digests: BTreeSet<String> = ranges.iter().map(|range| range.digest.clone()).collect();
        let fetch = |digest: String| {
            async move {
                let entry = cache.fetch(cluster, namespace, &digest).await;
                entry
                    .map(|entry| (digest.clone(), entry))
                    .map_err(|error| format!("cannot fetch blob {digest}: {error}"))
            }
            .boxed()
        };
        let blobs = stream::iter(digests).map(fetch).buffer_unordered(MAX_DOWNLOADS).try_collect().await;
        if !ranges.is_empty() {
            let cache = Arc::clone(cache);
            blocking(move || cache.trim()).await;
        }
        let inputs = Self { cache: Arc::clone(cache), namespace: namespace.to_owned(), blobs: blobs? };
        ranges
            .iter()
            .try_for_each(|range| inputs.locate(range).map(drop))
            .map_err(|error| error.to_string())?;
        Ok(inputs)
    }

    pub(super) fn blobs(&self) -> Blobs {
        let describe = |(digest, entry): (&String, &Entry)| {
            entry.get().map(|file| (digest.clone(), file.path.to_path_buf(), file.size))
        };
        self.blobs.iter().filter_map(describe).collect()
    }

    /// Takes the blobs that another process has fetched. Blocks.
    pub(super) fn link(cache: Arc<Cache>, namespace: String, blobs: Blobs) -> io::Result<Self> {
        let link = |(digest, path, size): (String, PathBuf, u64)| Ok((digest, cache.link(&path, size)?));
        Ok(Self { blobs: blobs.into_iter().map(link).collect::<io::Result<_>>()?, cache, namespace })
    }

    fn locate(&self, range: &v1::BlobRange) -> io::Result<Location<'_>> {
        let CachedFile { path, size } =
            self.blobs.get(&range.digest).and_then(|entry| entry.get()).ok_or(io::ErrorKind::NotFound)?;
        let rest = size.checked_sub(range.offset).filter(|rest| range.length <= Some(*rest));
        let outside =
            || io::Error::other(format!("a range exceeds the {size} bytes of blob {}", range.digest));
        let length = range.length.unwrap_or(rest.ok_or_else(outside)?);
        Ok(Location { path, length, is_whole_file: length == *size })
    }

    /// Blocks.
    pub(super) fn read(&self, data: &v1::JobData) -> io::Result<Box<dyn BufRead + Send>> {
        let Some(range) = &data.blob else { return Ok(Box::new(Cursor::new(data.content.clone()))) };
        let Location { path, length, .. } = self.locate(range)?;
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(range.offset))?;
        Ok(Box::new(BufReader::with_capacity(64 << 10, file.take(length))))
    }

    /// The data in parts.
    pub(super) fn stream(
        self: &Arc<Self>,
        data: &v1::JobData,
    ) -> stream::BoxStream<'static, io::Result<Bytes>> {
        if data.blob.is_none() {
            let parts: Vec<_> =
                data.content.chunks(CHUNK_BYTES).map(|part| Ok(data.content.slice_ref(part))).collect();
            return stream::iter(parts).boxed();
        }
        let inputs = Arc::clone(self);
        let data = data.clone();
        let next = move |mut reader: Box<dyn BufRead + Send>| {
            blocking(move || {
                let mut part = Vec::new();
                (&mut reader).take(CHUNK_BYTES as u64).read_to_end(&mut part)?;
                io::Result::Ok((!part.is_empty()).then(|| (part.into(), reader)))
            })
        };
        stream::once(blocking(move || inputs.read(&data)))
            .map_ok(move |reader| stream::try_unfold(reader, next))
            .try_flatten()
            .boxed()
    }

    /// A read-only file with this data and nothing else. Blocks.
    pub(super) fn expose(&self, data: Option<&v1::JobData>) -> io::Result<File> {
        let located = data.and_then(|data| data.blob.as_ref()).map(|range| self.locate(range)).transpose()?;
        if let Some(Location { path, is_whole_file: true, .. }) = located {
            return self.cache.expose(path);
        }
        let mut copy = self.cache.temporary(located.map_or(0, |location| location.length))?;
        if let Some(data) = data {
            io::copy(&mut self.read(data)?, &mut copy)?;
        }
        self.cache.expose(copy.path())
    }
}
