//! Calls the blob and image services of the control nodes. A failed call is repeated on the next node.
//!
//! Each call has its own connection, so that a transfer delays neither heartbeats nor other transfers. Only the many small
//! calls of [`index`] share one.

pub(crate) mod index;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use sandkeeper_async::Backoff;
use sandkeeper_proto::v1::blob_service_client::BlobServiceClient;
use sandkeeper_proto::v1::image_service_client::ImageServiceClient;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_transport::Keepalive;
use sandkeeper_transport::tls::Dialer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::io::ReaderStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(5), timeout: Duration::from_secs(10) };
/// The timeout for a response, and for each message of a download.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call is repeated. It exceeds the time for which jobs and builds wait for an agent that is cut off.
const RETRY_FOR: Duration = Duration::from_mins(3);
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The most unread bytes of a download.
const WINDOW_BYTES: u32 = 2 << 20;
/// The bytes in one message of an upload.
const UPLOAD_CHUNK_BYTES: usize = 64 << 10;
/// The most concurrent uploads of one caller.
const MAX_PARALLEL_UPLOADS: usize = 4;

/// A client of all control nodes.
#[derive(Clone, Debug)]
pub struct ClusterClient {
    addresses: watch::Receiver<BTreeSet<SocketAddr>>,
    dialer: Dialer,
    /// Selects the node. It starts at random, which spreads the agents over the nodes.
    turn: Arc<AtomicUsize>,
}

type Download = Streaming<v1::DownloadBlobResponse>;

impl ClusterClient {
    pub fn new(addresses: watch::Receiver<BTreeSet<SocketAddr>>, dialer: Dialer) -> Self {
        Self { addresses, dialer, turn: Arc::new(AtomicUsize::new(rand::random::<u16>().into())) }
    }

    /// The cluster image that `name` means in a namespace, if there is one.
    pub(crate) async fn image(&self, namespace: &str, name: &str) -> Result<Option<v1::Image>, Status> {
        let get = |channel| {
            let image = v1::ImageRef { namespace: namespace.to_owned(), name: name.to_owned() };
            let request = v1::GetImageRequest { r#ref: Some(image), read: None };
            async move { with_timeout(ImageServiceClient::new(channel).get_image(request)).await }.boxed()
        };
        match self.call(get).await {
            Ok(response) => Ok(response.into_inner().image),
            Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Streams a blob from `offset`, and resumes it after a failure. The content is not verified.
    pub fn download(
        &self,
        namespace: &str,
        digest: &str,
        offset: u64,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let request =
            v1::DownloadBlobRequest { namespace: namespace.to_owned(), digest: digest.to_owned(), offset };
        let next = |(client, mut request, open): (Self, v1::DownloadBlobRequest, Option<Download>)| async move {
            let continued = match open {
                Some(download) => next_data(download).await.ok(),
                None => None,
            };
            let (data, download) = match continued {
                Some(read) => read,
                None => client.call(|channel| first_data(channel, request.clone()).boxed()).await?,
            };
            let Some(data) = data else { return Ok(None) };
            request.offset += data.len() as u64;
            Ok::<_, Status>(Some((data, (client, request, Some(download)))))
        };
        stream::try_unfold((self.clone(), request, None), next).boxed()
    }

    /// Uploads those files, given with their digests, that the namespace lacks. The caller must limit the time.
    pub async fn publish(&self, namespace: &str, files: &[(&str, &Path)]) -> Result<(), Status> {
        self.publish_as(&v1::UploadBlobStart { namespace: namespace.to_owned(), ..Default::default() }, files)
            .await
    }

    /// Like [`Self::publish`]. `common` has the fields that all uploads share.
    async fn publish_as(&self, common: &v1::UploadBlobStart, files: &[(&str, &Path)]) -> Result<(), Status> {
        let namespace = &common.namespace;
        let mut present =
            self.keep(namespace, files.iter().map(|(digest, _)| (*digest).to_owned()).collect()).await?;
        let mut uploads = Vec::new();
        for &(digest, path) in files {
            if !present.contains(digest) {
                // Two files may have the same digest.
                present.insert(digest.to_owned());
                uploads.push(self.call(move |channel| upload(channel, common, digest, path).boxed()));
            }
        }
        stream::iter(uploads).buffer_unordered(MAX_PARALLEL_UPLOADS).try_collect().await
    }

    /// Returns those of these blobs that a namespace has, which then stay for a while.
    pub async fn keep(&self, namespace: &str, digests: Vec<String>) -> Result<BTreeSet<String>, Status> {
        let keep = |channel| {
            let request = v1::KeepBlobsRequest { namespace: namespace.to_owned(), names: digests.clone() };
            async move { with_timeout(BlobServiceClient::new(channel).keep_blobs(request)).await }.boxed()
        };
        Ok(self.call(keep).await?.into_inner().blobs.into_keys().collect())
    }

    async fn call<'a, T>(
        &self,
        attempt: impl Fn(Channel) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        self.call_through(|turn| self.connect(turn, KEEPALIVE), attempt).await
    }

    /// `connect` returns a channel for a turn.
    async fn call_through<'a, T>(
        &self,
        connect: impl Fn(usize) -> Result<Channel, Status>,
        attempt: impl Fn(Channel) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut failed_for = Duration::ZERO;
        loop {
            let turn = self.turn.load(Ordering::Relaxed);
            let began = Instant::now();
            let status = match attempt(connect(turn)?).await {
                Err(status) if is_transient(&status) => status,
                result => return result,
            };
            // A longer attempt is an upload that has made progress.
            failed_for += began.elapsed().min(RESPONSE_TIMEOUT) + backoff.peek();
            if failed_for > RETRY_FOR {
                return Err(status);
            }
            tracing::debug!(%status, "a call to a control node failed; trying the next node");
            // Calls that fail on one node together move on by only one node.
            self.turn.fetch_max(turn + 1, Ordering::Relaxed);
            sleep(backoff.advance()).await;
        }
    }

    pub fn node_count(&self) -> usize {
        self.addresses.borrow().len()
    }

    /// A new connection. Consecutive turns select different nodes.
    pub fn connect(&self, turn: usize, keepalive: Keepalive) -> Result<Channel, Status> {
        let addresses = self.addresses.borrow();
        let address = turn.checked_rem(addresses.len()).and_then(|index| addresses.iter().nth(index));
        let address = address.ok_or_else(|| Status::unavailable("no control node is known"))?;
        let endpoint = sandkeeper_transport::endpoint(&address.to_string(), keepalive)
            .map_err(|error| Status::unavailable(error.to_string()))?
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        Ok(self.dialer.connect_lazy_direct(endpoint, CONNECT_TIMEOUT))
    }
}

/// A broken connection appears under several codes.
pub(crate) fn is_transient(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::Cancelled
        | Code::Unknown
        | Code::Internal => true,
        Code::ResourceExhausted => sandkeeper_proto::status::reason_of(status) != Reason::QuotaExceeded,
        _ => false,
    }
}

async fn with_timeout<T>(response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no response within {RESPONSE_TIMEOUT:?}"));
    timeout(RESPONSE_TIMEOUT, response).await.map_err(late)?
}

async fn first_data(
    channel: Channel,
    request: v1::DownloadBlobRequest,
) -> Result<(Option<Bytes>, Download), Status> {
    next_data(with_timeout(BlobServiceClient::new(channel).download_blob(request)).await?.into_inner()).await
}

/// `None`: the blob has ended.
async fn next_data(mut download: Download) -> Result<(Option<Bytes>, Download), Status> {
    loop {
        let data = with_timeout(download.message()).await?.map(|message| message.data);
        if !data.as_ref().is_some_and(Bytes::is_empty) {
            return Ok((data, download));
        }
    }
}

async fn upload(
    channel: Channel,
    common: &v1::UploadBlobStart,
    digest: &str,
    path: &Path,
) -> Result<(), Status> {
    let unreadable =
        |error| Status::data_loss(format!("the agent cannot read its copy of {digest}: {error}"));
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let start = v1::UploadBlobStart {
        digest: digest.to_owned(),
        size_bytes: Some(file.metadata().await.map_err(unreadable)?.len()),
        ..common.clone()
    };
    let message = |start, data, last| v1::UploadBlobRequest { start, data, last };
    // A read error ends the data early, and the control node then rejects the size.
    let data = ReaderStream::with_capacity(file, UPLOAD_CHUNK_BYTES)
        .map(move |data| message(None, data.unwrap_or_default(), false));
    let messages = stream::iter([message(Some(start), Bytes::new(), false)])
        .chain(data)
        .chain(stream::iter([message(None, Bytes::new(), true)]));
    BlobServiceClient::new(channel).upload_blob(messages).await.map(drop)
}
