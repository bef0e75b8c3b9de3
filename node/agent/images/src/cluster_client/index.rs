//! Calls `ImageIndexService`.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::image_index_service_client::ImageIndexServiceClient;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{ClusterClient, KEEPALIVE, with_timeout};

/// The most control nodes that get a report. A cluster rarely has more.
const MAX_REPORTED_NODES: usize = 9;

/// Reads the index of one image for one namespace. Clones share a connection, which saves each call three round trips.
#[derive(Clone, Debug)]
pub(crate) struct IndexClient {
    cluster: ClusterClient,
    scope: v1::ImageUse,
    connection: Arc<Mutex<Option<Connection>>>,
}

#[derive(Debug)]
struct Connection {
    turn: usize,
    channel: Channel,
}

type Responses = Streaming<v1::ReadIndexBlobResponse>;

/// A read in progress.
struct Reading {
    client: IndexClient,
    digest: String,
    /// What has not arrived yet.
    ranges: VecDeque<Range<u64>>,
    responses: Option<Responses>,
}

impl IndexClient {
    pub(crate) fn new(cluster: ClusterClient, scope: v1::ImageUse) -> Self {
        Self { cluster, scope, connection: Arc::default() }
    }

    /// A client whose calls do not queue behind this one's.
    pub(crate) fn with_own_connection(&self) -> Self {
        Self::new(self.cluster.clone(), self.scope.clone())
    }

    async fn call<'a, T>(
        &self,
        attempt: impl Fn(ImageIndexServiceClient<Channel>) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let connect = |turn| {
            let mut connection = self.connection.lock();
            if let Some(current) = connection.as_ref().filter(|current| current.turn == turn) {
                return Ok(current.channel.clone());
            }
            let channel = self.cluster.connect(turn, KEEPALIVE)?;
            *connection = Some(Connection { turn, channel: channel.clone() });
            Ok(channel)
        };
        self.cluster.call_through(connect, |channel| attempt(ImageIndexServiceClient::new(channel))).await
    }

    pub(crate) async fn index(&self) -> Result<v1::GetImageIndexResponse, Status> {
        let get = |mut client: ImageIndexServiceClient<_>| {
            let request = v1::GetImageIndexRequest { scope: Some(self.scope.clone()) };
            async move { with_timeout(client.get_image_index(request)).await }.boxed()
        };
        Ok(self.call(get).await?.into_inner())
    }

    /// `layers`: the digests of the image's layers, the lowest first.
    pub(crate) async fn hints(&self, layers: &[String]) -> Result<Vec<u32>, Status> {
        let get = |mut client: ImageIndexServiceClient<_>| {
            let request =
                v1::GetReadHintsRequest { scope: Some(self.scope.clone()), layers: layers.to_vec() };
            async move { with_timeout(client.get_read_hints(request)).await }.boxed()
        };
        Ok(self.call(get).await?.into_inner().paths)
    }

    /// Tells every node once. A node that misses it learns from a later start.
    pub(crate) async fn report(&self, layers: &[String], paths: &[u32]) {
        let report = |turn| async move {
            let request = v1::ReportReadsRequest {
                scope: Some(self.scope.clone()),
                layers: layers.to_vec(),
                paths: paths.to_vec(),
            };
            let mut client = ImageIndexServiceClient::new(self.cluster.connect(turn, KEEPALIVE)?);
            with_timeout(client.report_reads(request)).await
        };
        join_all((0..self.cluster.node_count().min(MAX_REPORTED_NODES)).map(report)).await;
    }

    /// Streams ascending ranges of a blob, and resumes after a failure. The content is not verified.
    pub(crate) fn read(
        &self,
        digest: &str,
        ranges: Vec<Range<u64>>,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let reading = Reading {
            client: self.clone(),
            digest: digest.to_owned(),
            ranges: ranges.into(),
            responses: None,
        };
        stream::try_unfold(reading, Reading::next).boxed()
    }
}

impl Reading {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        let continued = match self.responses.take() {
            Some(responses) => next_data(responses).await.ok(),
            None => None,
        };
        let (data, responses) = match continued {
            Some(read) => read,
            None if self.ranges.is_empty() => return Ok(None),
            None => self.open().await?,
        };
        let Some(data) = data else { return Ok(None) };
        self.advance(data.len() as u64);
        self.responses = Some(responses);
        Ok(Some((data, self)))
    }

    async fn open(&self) -> Result<(Option<Bytes>, Responses), Status> {
        let ranges = self
            .ranges
            .iter()
            .map(|range| v1::ByteRange { offset: range.start, length: range.end - range.start });
        let request = v1::ReadIndexBlobRequest {
            scope: Some(self.client.scope.clone()),
            digest: self.digest.clone(),
            ranges: ranges.collect(),
        };
        let open = |mut client: ImageIndexServiceClient<_>| {
            let request = request.clone();
            async move { next_data(with_timeout(client.read_index_blob(request)).await?.into_inner()).await }
                .boxed()
        };
        self.client.call(open).await
    }

    fn advance(&mut self, mut bytes: u64) {
        while let Some(first) = self.ranges.front_mut().filter(|_| bytes > 0) {
            let taken = bytes.min(first.end - first.start);
            first.start += taken;
            bytes -= taken;
            self.ranges.pop_front_if(|first| first.is_empty());
        }
    }
}

/// `None`: the stream has ended.
async fn next_data(mut responses: Responses) -> Result<(Option<Bytes>, Responses), Status> {
    Ok((with_timeout(responses.message()).await?.map(|message| message.data), responses))
}

impl ClusterClient {
    /// Uploads the files of an index, which are named by their digests.
    pub(crate) async fn publish_index(&self, namespace: &str, files: &[(&str, &Path)]) -> Result<(), Status> {
        let common =
            v1::UploadBlobStart { namespace: namespace.to_owned(), for_index: true, ..Default::default() };
        self.publish_as(&common, files).await
    }

    pub(crate) async fn finish_indexing(&self, request: &v1::FinishIndexingRequest) -> Result<(), Status> {
        let finish = |channel| {
            let request = request.clone();
            async move { with_timeout(ImageIndexServiceClient::new(channel).finish_indexing(request)).await }
                .boxed()
        };
        self.call(finish).await.map(drop)
    }
}
