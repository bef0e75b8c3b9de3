//! Requests to the object store. Each has a deadline, and its error distinguishes a missing object from an outage.

pub(crate) mod buffers;
pub(crate) mod connect;
mod credentials;
pub(crate) mod directory;

use std::fmt::Display;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use sandkeeper_async::try_blocking;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use uuid::Uuid;

use self::buffers::{Buffer, Pool};
use crate::error::{Error, blocking_or_shutdown, cause};
use crate::relay::{Relay, Scope};
use crate::store_url::StoreUrl;

/// The deadline of a request is this, plus the time that its data takes at [`MIN_BYTES_PER_SECOND`].
const BASE_DEADLINE: Duration = Duration::from_secs(20);
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// For the deadline of a directory walk, each file counts as this much data.
const BYTES_PER_FILE: u64 = 1 << 10;

/// The deadline of the request that finds out whether a failed read was caused by a truncated object.
const DIAGNOSIS_DEADLINE: Duration = Duration::from_secs(2);

const DELETE_BATCH: usize = 500;

/// A file is uploaded in parts of this size. S3 needs at least 5 MiB, and accepts 10,000 parts.
const PART_BYTES: u64 = 8 << 20;

#[derive(Clone)]
pub(crate) struct Backend {
    pub url: Arc<StoreUrl>,
    pub route: Route,
    pub buffers: Pool,
    /// Whether the store has conditional writes, once a probe has shown that.
    has_conditions: Arc<OnceCell<bool>>,
}

/// How requests reach the store.
#[derive(Clone)]
pub(crate) enum Route {
    Direct(Arc<dyn ObjectStore>),
    Relayed(Arc<dyn Relay>, Arc<Scope>),
}

impl Backend {
    pub fn new(url: Arc<StoreUrl>, route: Route) -> Self {
        Self { url, route, buffers: Pool::new(), has_conditions: Arc::default() }
    }

    fn client(&self) -> Result<&Arc<dyn ObjectStore>, Error> {
        match &self.route {
            Route::Direct(client) => Ok(client),
            Route::Relayed(..) => {
                Err(Error::Denied("this operation needs direct access to the store".to_owned()))
            }
        }
    }

    pub async fn put(&self, name: &str, bytes: impl AsRef<[u8]> + Send + 'static) -> Result<(), Error> {
        let bytes = Bytes::from_owner(bytes);
        if let Route::Relayed(relay, scope) = &self.route {
            return relay.create(scope, name, bytes).await;
        }
        self.require_root().await?;
        let path = Path::from(name);
        let length = bytes.len() as u64;
        let written = self.within_deadline(length, self.client()?.put(&path, bytes.into())).await?;
        written.map(drop).map_err(|error| self.failed("write", name, &error))
    }

    /// Writes an object unless it exists, and returns whether it did. That is atomic if the store has conditional writes.
    pub async fn put_new(&self, name: &str, bytes: Bytes) -> Result<bool, Error> {
        // Some stores ignore the condition.
        if self.exists(name).await? {
            return Ok(false);
        }
        if !self.has_conditions().await? {
            return self.put(name, bytes).await.map(|()| true);
        }
        let path = Path::from(name);
        let write = self.client()?.put_opts(&path, bytes.clone().into(), PutMode::Create.into());
        match self.within_deadline(bytes.len() as u64, write).await? {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) if lacks_conditions(&error) => self.put(name, bytes).await.map(|()| true),
            Err(error) => Err(self.failed("write", name, &error)),
        }
    }

    /// Probes with a tiny object, because the client repeats a refused write several times, with all of its data.
    pub async fn has_conditions(&self) -> Result<bool, Error> {
        let probe = || async {
            // A directory refuses at once, and at no cost.
            if self.url.as_directory().is_some() {
                return Ok(true);
            }
            let name = probe_name();
            let path = Path::from(name.as_str());
            let write = self.client()?.put_opts(&path, name.clone().into(), PutMode::Create.into());
            let has_conditions = match self.within_deadline(0, write).await? {
                // A retry may find the object of its first attempt.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => true,
                Err(error) if lacks_conditions(&error) => false,
                Err(error) => return Err(self.failed("write", &name, &error)),
            };
            // A leftover of a few bytes must not fail the write that is waiting.
            _ = self.delete(vec![name]).await;
            Ok(has_conditions)
        };
        self.has_conditions.get_or_try_init(probe).await.copied()
    }

    /// Uploads an object of one small part, in the way of [`Self::put_file`] with a large file.
    pub async fn put_in_parts(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let failed = |error| self.failed("write in parts", name, &error);
        let path = Path::from(name);
        let mut upload =
            self.within_deadline(0, self.client()?.put_multipart(&path)).await?.map_err(failed)?;
        self.within_deadline(0, upload.put_part(bytes.into())).await?.map_err(failed)?;
        self.within_deadline(0, upload.complete()).await?.map(drop).map_err(failed)
    }

    /// Uploads a local file, one part at a time. The object appears only when it is complete.
    pub async fn put_file(&self, name: &str, source: &std::path::Path) -> Result<(), Error> {
        let local = |error| Error::image(source, error);
        let mut file = File::open(source).await.map_err(local)?;
        let length = file.metadata().await.map_err(local)?.len();
        if length <= PART_BYTES {
            return self.put(name, read_part(&mut file, length).await.map_err(local)?).await;
        }
        self.require_root().await?;
        let failed = |error| self.failed("write", name, &error);
        let path = Path::from(name);
        let mut upload =
            self.within_deadline(0, self.client()?.put_multipart(&path)).await?.map_err(failed)?;
        let sent = async {
            for offset in (0..length).step_by(PART_BYTES as usize) {
                let part = read_part(&mut file, PART_BYTES.min(length - offset)).await.map_err(local)?;
                self.within_deadline(PART_BYTES, upload.put_part(part.into())).await?.map_err(failed)?;
            }
            self.within_deadline(PART_BYTES, upload.complete()).await?.map(drop).map_err(failed)
        };
        let sent = sent.await;
        if sent.is_err() {
            // The first error is the one to report.
            let _ = self.within_deadline(0, upload.abort()).await;
        }
        sent
    }

    /// Downloads an object into `file`, which is open at `target`.
    pub async fn get_file(&self, name: &str, file: &mut File, target: &std::path::Path) -> Result<(), Error> {
        let local = |error| Error::image(target, error);
        let mut chunks = self.read(name, 0, self.client()?.get(&Path::from(name))).await?.into_stream();
        while let Some(chunk) = self.read(name, 0, chunks.try_next()).await? {
            file.write_all(&chunk).await.map_err(local)?;
        }
        file.flush().await.map_err(local)
    }

    /// Reads an object that must not be larger than `limit`.
    pub async fn get(&self, name: &str, limit: usize) -> Result<Bytes, Error> {
        let bounded = |size: u64| {
            if size > limit as u64 {
                return Err(Error::damaged(name, format!("it has {size} bytes, but the limit is {limit}")));
            }
            Ok(size)
        };
        if let Route::Relayed(relay, scope) = &self.route {
            let size =
                bounded(self.size(name).await?.ok_or_else(|| Error::Missing { object: name.to_owned() })?)?;
            let mut bytes = Vec::with_capacity(size as usize);
            if size > 0 {
                relay.read(scope, name, 0..size, &mut bytes).await?;
            }
            return Ok(bytes.into());
        }
        let response = self.read(name, 0, self.client()?.get(&Path::from(name))).await?;
        let size = bounded(response.meta.size)?;
        self.read(name, size, response.bytes()).await
    }

    /// Reads a non-empty part of an object.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Buffer, Error> {
        self.get_range_into(self.buffers.take().await?, name, range).await
    }

    pub async fn get_range_into(
        &self,
        mut buffer: Buffer,
        name: &str,
        range: Range<u64>,
    ) -> Result<Buffer, Error> {
        if let Route::Relayed(relay, scope) = &self.route {
            relay.read(scope, name, range, &mut buffer.bytes).await?;
            return Ok(buffer);
        }
        let path = Path::from(name);
        let length = range.end - range.start;
        let truncated = || Error::damaged(name, "it is truncated");
        match self.read(name, length, Self::fill(self.client()?, buffer, &path, range.clone())).await {
            Ok(buffer) if buffer.bytes.len() as u64 == length => Ok(buffer),
            Ok(_) => Err(truncated()),
            // A range that starts beyond the end fails like any other request.
            Err(error @ Error::Unavailable { .. }) => {
                match timeout(DIAGNOSIS_DEADLINE, self.client()?.head(&path)).await {
                    Ok(Ok(object)) if object.size < range.end => Err(truncated()),
                    _ => Err(error),
                }
            }
            Err(error) => Err(error),
        }
    }

    pub async fn exists(&self, name: &str) -> Result<bool, Error> {
        Ok(self.size(name).await?.is_some())
    }

    /// `None` if the object does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>, Error> {
        if let Route::Relayed(relay, scope) = &self.route {
            return Ok(relay.sizes(scope, vec![name.to_owned()]).await?.remove(name));
        }
        match self.read(name, 0, self.client()?.head(&Path::from(name))).await {
            Ok(object) => Ok(Some(object.size)),
            Err(Error::Missing { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Calls `visit` with the name and size of each object below `prefix`.
    pub async fn list(&self, prefix: &str, mut visit: impl FnMut(&str, u64)) -> Result<(), Error> {
        self.list_metadata(prefix, |object| visit(object.location.as_ref(), object.size)).await
    }

    pub async fn list_metadata(&self, prefix: &str, mut visit: impl FnMut(ObjectMeta)) -> Result<(), Error> {
        self.require_root().await?;
        let mut objects = self.client()?.list(Some(&Path::from(prefix)));
        while let Some(object) = self.within_deadline(0, objects.next()).await? {
            visit(object.map_err(|error| self.failed("list", prefix, &error))?);
        }
        Ok(())
    }

    /// The names of the directories directly below `prefix`.
    pub async fn directories(&self, prefix: &str) -> Result<Vec<String>, Error> {
        self.require_root().await?;
        let path = Path::from(prefix);
        let listed = self.within_deadline(0, self.client()?.list_with_delimiter(Some(&path))).await?;
        let listed = listed.map_err(|error| self.failed("list", prefix, &error))?;
        Ok(listed.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Deletes objects. One that does not exist is not an error.
    pub async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        for batch in names.chunks(DELETE_BATCH) {
            let paths: Vec<_> = batch.iter().map(|name| Ok(Path::from(name.as_str()))).collect();
            let mut results = self.client()?.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = self.within_deadline(0, results.next()).await? {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.failed("delete", "objects", &error)),
                }
            }
        }
        Ok(())
    }

    pub fn unavailable(&self, reason: impl Display) -> Error {
        Error::Unavailable { store: self.url.to_string(), reason: reason.to_string() }
    }

    async fn read<T>(
        &self,
        name: &str,
        length: u64,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        match self.within_deadline(length, request).await? {
            Ok(value) => Ok(value),
            Err(error @ object_store::Error::NotFound { .. }) if !is_missing_bucket(&error) => {
                self.require_root().await?;
                Err(Error::Missing { object: name.to_owned() })
            }
            Err(error) => Err(self.failed("read", name, &error)),
        }
    }

    async fn fill(
        client: &Arc<dyn ObjectStore>,
        mut buffer: Buffer,
        path: &Path,
        range: Range<u64>,
    ) -> object_store::Result<Buffer> {
        let options = GetOptions::new().with_range(Some(range.clone()));
        let length = range.end - range.start;
        match client.get_opts(path, options).await?.payload {
            GetResultPayload::File(mut file, _) => {
                let read = try_blocking(move || {
                    file.seek(SeekFrom::Start(range.start))?;
                    file.take(length).read_to_end(&mut buffer.bytes).map(|_| buffer)
                });
                read.await?
                    .map_err(|error| object_store::Error::Generic { store: "file", source: error.into() })
            }
            GetResultPayload::Stream(mut chunks) => {
                while buffer.bytes.len() as u64 <= length
                    && let Some(chunk) = chunks.try_next().await?
                {
                    buffer.bytes.extend_from_slice(&chunk);
                }
                Ok(buffer)
            }
        }
    }

    /// Fails if the store is a directory that is not mounted.
    async fn require_root(&self) -> Result<(), Error> {
        self.in_directory("use the directory", 0, directory::require_marker).await
    }

    /// Runs `work` on a blocking thread if the store is a directory. Its deadline allows for visiting `files` files.
    pub async fn in_directory<T: Default + Send + 'static>(
        &self,
        action: &str,
        files: u64,
        work: impl FnOnce(&std::path::Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let Some(root) = self.url.as_directory().map(ToOwned::to_owned) else { return Ok(T::default()) };
        let result = self
            .within_deadline(files * BYTES_PER_FILE, blocking_or_shutdown(move || Ok(work(&root))))
            .await??;
        result.map_err(|error| self.unavailable(format!("cannot {action}: {error}")))
    }

    async fn within_deadline<T>(&self, bytes: u64, request: impl Future<Output = T>) -> Result<T, Error> {
        let deadline = BASE_DEADLINE + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        let expired =
            |_| self.unavailable(format!("a request did not finish within {} s", deadline.as_secs()));
        timeout(deadline, request).await.map_err(expired)
    }

    fn failed(&self, verb: &str, name: &str, error: &object_store::Error) -> Error {
        self.unavailable(format!("cannot {verb} {name}: {}", cause(error)))
    }
}

/// A new name for an object that tests the store, in a directory of its own so that a listing finds nothing else.
pub(crate) fn probe_name() -> String {
    format!("check-{}/probe", Uuid::new_v4())
}

async fn read_part(file: &mut File, length: u64) -> io::Result<Vec<u8>> {
    let mut part = vec![0; length as usize];
    file.read_exact(&mut part).await?;
    Ok(part)
}

/// Whether a service has no conditional writes, or a file system has no hard links.
fn lacks_conditions(error: &object_store::Error) -> bool {
    let text = error.to_string();
    matches!(error, object_store::Error::NotImplemented { .. })
        || ["Not Implemented", "NotImplemented", "not supported", "not permitted"]
            .iter()
            .any(|part| text.contains(part))
}

/// Services answer 404 both for a missing object and for a missing bucket. Only the body differs.
fn is_missing_bucket(error: &object_store::Error) -> bool {
    let text = error.to_string();
    text.contains("NoSuchBucket") || text.contains("ContainerNotFound")
}
