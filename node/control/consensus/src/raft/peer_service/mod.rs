//! The gRPC `PeerService` and its server.

mod apply_backlog;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use parking_lot::Mutex;
use sandkeeper_control_ingress::bounds::{self, Bounds, Counters, Ingress, Reserve, share_of_files};
use sandkeeper_control_log::raft_types::TypeConfig;
use sandkeeper_control_settings::DEFAULT_UPLOAD_TIMEOUT;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::internal::change_membership_request::Change;
use sandkeeper_proto::internal::page_service_server::PageServiceServer;
use sandkeeper_proto::internal::peer_service_server::{PeerService, PeerServiceServer};
use sandkeeper_proto::internal::silence_service_server::SilenceServiceServer;
use sandkeeper_proto::internal::{
    ChangeMembershipRequest, ChangeMembershipResponse, ClockRequest, ClockResponse, DescribeRequest,
    DescribeResponse, DigestRequest, DigestResponse, DiskRequest, DiskResponse, FindEventsRequest,
    FindEventsResponse, ForwardRequest, ForwardResponse, HistoryEntriesRequest, HistoryEntriesResponse,
    HistoryStartRequest, HistoryStartResponse, RaftMessage, ReadHistoryRequest, ReadHistoryResponse,
    ReadIndexRequest, ReadIndexResponse, SnapshotChunk, SnapshotOffsetRequest, SnapshotOffsetResponse,
};
use sandkeeper_statemachine::DIGEST_FORM;
use sandkeeper_transport::{Http2Limits, Listener, grpc_server};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};
use tower::util::MapRequestLayer;

use self::apply_backlog::ApplyBacklog;
use super::codec::{self, CodecError, MAX_MESSAGE_BYTES};
use super::messages::{WireAppendResult, WireVoteRequest};
use super::node::RaftNode;
use super::node::membership::FORWARDED_KEY;
use super::page_service::{PageApi, PageReader};
use super::peers::{Admit, CONNECTION_WINDOW, KEEPALIVE, STREAM_WINDOW, names_cluster, sender};
use super::reads::Witness;
use super::silence::{SilenceApi, SilenceReader};
use super::transfer::{self, Announcement, TransferError};
use crate::replica::WaitError;
use crate::security::Port;

/// The default deadline of a membership change, which includes catching up.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_mins(10);
/// How long a peer that asks for the digests at a revision waits until this node has reached it.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
/// openraft responds within milliseconds unless its disk is stuck. The peer then gets an error.
const RAFT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long streams get to end before their connections are closed.
const SERVER_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer needs a handful of streams, and one more for each pending membership change.
const LIMITS: Http2Limits =
    Http2Limits { max_streams: 256, stream_window: STREAM_WINDOW, connection_window: CONNECTION_WINDOW };
/// The most connections that have not made a call yet.
const UNTRUSTED_CONNECTIONS: usize = 1_024;

/// The bounds of the peer port. Its messages are up to twice as large as a client's in practice, and get twice the time.
fn ingress(upload_timeout: Duration, counters: Counters) -> Ingress {
    let bounds = Bounds {
        timeout: 2 * upload_timeout,
        max_message_bytes: MAX_MESSAGE_BYTES,
        stream_window: STREAM_WINDOW as usize,
        untrusted_connections: share_of_files(8, UNTRUSTED_CONNECTIONS),
    };
    Ingress::new(bounds, counters)
}

/// Handles commands that other nodes forward to this one as the leader. The decider implements it.
pub trait Forwarder: Send + Sync + 'static {
    /// Responds to requests, in any order, until they end.
    fn forward(
        &self,
        requests: Streaming<ForwardRequest>,
    ) -> BoxStream<'static, Result<ForwardResponse, Status>>;
}

/// Searches this node's own history on behalf of a peer.
pub trait EventFinder: Send + Sync + 'static {
    /// Responds to one request.
    fn find(&self, request: FindEventsRequest) -> BoxFuture<'static, Result<FindEventsResponse, Status>>;
}

/// The service of one node.
pub struct PeerApi {
    node: RaftNode,
    forwarder: Arc<dyn Forwarder>,
    finder: Arc<dyn EventFinder>,
    pages: Option<Arc<dyn PageReader>>,
    silence: Option<Arc<dyn SilenceReader>>,
    ingress: Ingress,
}

/// The service with its limits, and with the check of who may call.
pub type PeerServer = InterceptedService<PeerServiceServer<PeerApi>, Admit>;

impl PeerApi {
    /// The service of `node`; commands go to `forwarder`, and `finder` looks for events.
    pub fn new(node: RaftNode, forwarder: Arc<dyn Forwarder>, finder: Arc<dyn EventFinder>) -> Self {
        Self {
            node,
            forwarder,
            finder,
            pages: None,
            silence: None,
            ingress: ingress(DEFAULT_UPLOAD_TIMEOUT, Counters::default()),
        }
    }

    /// Uses the node's upload timeout and metrics.
    pub fn with_bounds(self, upload_timeout: Duration, counters: Counters) -> Self {
        Self { ingress: ingress(upload_timeout, counters), ..self }
    }

    /// Also serves the pages of lists that began on this node.
    pub fn with_pages(self, pages: Arc<dyn PageReader>) -> Self {
        Self { pages: Some(pages), ..self }
    }

    /// Also reports when this node has heard from agents.
    #[doc(hidden)]
    pub fn with_silence(self, silence: Arc<dyn SilenceReader>) -> Self {
        Self { silence: Some(silence), ..self }
    }

    /// With limits and checks, ready to be served.
    pub fn into_server(self) -> PeerServer {
        let admit = Admit::new(Arc::clone(self.node.local()));
        let server = PeerServiceServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        InterceptedService::new(server, admit)
    }

    /// Serves peers on `listener` until `cancel`, then briefly drains calls in flight.
    ///
    /// # Errors
    /// If accepting connections fails for good.
    pub fn serve(
        self,
        listener: TcpListener,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        self.serve_on(Listener::Tcp(listener), cancel)
    }

    /// Like [`Self::serve`], for any kind of listener.
    #[doc(hidden)]
    #[inline(never)]
    pub fn serve_on(
        self,
        listener: Listener,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        // Boxed, so that it is compiled in this crate, at this crate's level of optimization.
        Box::pin(self.accept(listener, cancel))
    }

    async fn accept(
        self,
        listener: Listener,
        cancel: CancellationToken,
    ) -> Result<(), tonic::transport::Error> {
        let admit = || Admit::new(Arc::clone(self.node.local()));
        let pages =
            self.pages.clone().map(|pages| PageServiceServer::with_interceptor(PageApi(pages), admit()));
        let silence = self.silence.clone().map(SilenceApi);
        let silence = silence.map(|api| SilenceServiceServer::with_interceptor(api, admit()));
        let acceptor = self.node.security().acceptor(Port::Peer).direct();
        let ingress = self.ingress.clone();
        let connections = match listener {
            Listener::Tcp(listener) => Box::pin(acceptor.accept(Reserve::PEER.incoming(listener))),
            Listener::Simulated(connections) => connections,
        };
        let connections = connections.map_ok(ingress.grpc_sockets());
        let server = grpc_server(LIMITS, KEEPALIVE)
            .layer(MapRequestLayer::new(move |request| {
                let request = ingress.request(request);
                // In a secured cluster, only nodes get past the acceptor.
                bounds::trust(request.extensions());
                request
            }))
            .add_service(self.into_server())
            .add_optional_service(pages)
            .add_optional_service(silence)
            .serve_with_incoming_shutdown(connections, cancel.clone().cancelled_owned());
        tokio::pin!(server);
        tokio::select! {
            served = &mut server => return served,
            () = cancel.cancelled() => {}
        }
        // Peers that keep their connections open must not block the shutdown.
        timeout(SERVER_STOP_TIMEOUT, server).await.unwrap_or(Ok(()))
    }

    fn read<T: serde::de::DeserializeOwned>(request: Request<RaftMessage>) -> Result<T, Status> {
        codec::decode(&request.into_inner().payload).map_err(|error| unreadable(&error))
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn unreadable(error: &CodecError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn message<T: Serialize>(response: &T) -> RaftMessage {
    RaftMessage { payload: codec::encode(response) }
}

/// Returns openraft's response, or an error if it has stopped or times out.
async fn raft_response<T: Serialize, E: std::fmt::Display>(
    call: impl Future<Output = Result<T, E>>,
) -> RpcResult<RaftMessage> {
    match timeout(RAFT_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(Response::new(message(&response))),
        Ok(Err(stopped)) => Err(Status::unavailable(stopped.to_string())),
        Err(_) => Err(Status::deadline_exceeded("Raft did not respond; the disk may be stalled")),
    }
}

type MessageStream = Pin<Box<dyn Stream<Item = Result<RaftMessage, Status>> + Send>>;

/// Why a stream of appends ended early. Filled by the side that reads, reported by the side that responds.
#[derive(Clone, Default)]
struct StreamError(Arc<Mutex<Option<Status>>>);

impl StreamError {
    fn set(&self, status: Status) {
        *self.0.lock() = Some(status);
    }

    fn take(&self) -> Option<Status> {
        self.0.lock().take()
    }
}

/// Signals the end of an append stream on drop, which also covers a broken connection.
struct EndSignal(Arc<Notify>);

impl Drop for EndSignal {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// openraft would acknowledge heartbeats without the disk, and the leader would count on a node that stores nothing.
fn check_disk(node: &RaftNode) -> Result<(), Status> {
    if node.disk_hangs() { Err(Status::unavailable("this node's log disk is stalled")) } else { Ok(()) }
}

fn appends(
    incoming: Streaming<RaftMessage>,
    failure: StreamError,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    incoming.scan(failure, |failure, message| {
        let decoded = message
            .and_then(|message| codec::decode_append(message.payload).map_err(|error| unreadable(&error)));
        ready(decoded.map_err(|status| failure.set(status)).ok())
    })
}

#[sandkeeper_macros::service]
impl PeerService for PeerApi {
    async fn describe(&self, request: Request<DescribeRequest>) -> RpcResult<DescribeResponse> {
        // A node without a cluster has found this one through its `--join`, so this one may be a first member.
        if !names_cluster(&request) {
            self.node.inner.looked_up.store(true, Ordering::Relaxed);
        }
        let initialized = timeout(RAFT_TIMEOUT, self.node.is_initialized())
            .await
            .map_err(|_| Status::deadline_exceeded("Raft did not respond"))?
            .map_err(|stopped| Status::unavailable(stopped.to_string()))?;
        let local = self.node.local();
        let membership = &self.node.replica().view().membership;
        Ok(Response::new(DescribeResponse {
            node_id: local.node_id,
            name: local.member.name.clone(),
            peer_address: local.member.peer_address.clone(),
            api_address: local.member.api_address.clone(),
            cluster_id: local.cluster_id().unwrap_or_default().to_owned(),
            initialized,
            leader_id: self.node.leader().map_or(0, |(id, _)| id),
            bootstrap_expect: local.bootstrap_expect,
            membership_index: membership.log_id().map_or(0, |id| id.index()),
            member_ids: membership.nodes().map(|(id, _)| *id).collect(),
            cluster_version: local.reads_version,
            secrets_key_id: local.secrets_key_id(),
            non_voter: local.non_voter,
            applied_index: Some(self.node.applied_index()),
            active_cluster_version: self
                .node
                .replica()
                .look(|view| view.state.cluster().map_or(0, |it| it.version)),
        }))
    }

    type AppendStream = MessageStream;

    async fn append(&self, request: Request<Streaming<RaftMessage>>) -> RpcResult<MessageStream> {
        sender(&request)?;
        self.node.admit_raft_message().await?;
        check_disk(&self.node)?;
        let failure = StreamError::default();
        let requests = appends(request.into_inner(), failure.clone());
        let start = (Box::pin(requests), self.node.clone(), ApplyBacklog::default(), failure.clone());
        let requests = stream::unfold(start, |mut state| async move {
            let (requests, node, backlog, failure) = &mut state;
            let request = requests.next().await?;
            check_disk(node).map_err(|status| failure.set(status)).ok()?;
            backlog.admit(&request, node.replica()).await;
            node.keeps_commits(&request).await.then_some((request, state))
        });
        let results = self.node.inner.raft.stream_append(requests);
        let ended = EndSignal(Arc::clone(&self.node.inner.appends_ended));
        let responses = results
            .map(move |result| {
                // The closure owns the signal, so that it fires when the stream is dropped.
                let _ended = &ended;
                match result {
                    Ok(response) => Ok(message::<WireAppendResult>(&response.map_err(Into::into))),
                    Err(stopped) => Err(Status::unavailable(stopped.to_string())),
                }
            })
            .chain(stream::once(ready(())).filter_map(move |()| ready(failure.take().map(Err))))
            .take_until(self.node.inner.cancel.clone().cancelled_owned());
        Ok(Response::new(Box::pin(responses)))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.node.admit_raft_message().await?;
        let raft = &self.node.inner.raft;
        let request = Self::read::<WireVoteRequest>(request)?;
        raft_response(async {
            let own = if request.leadership_transfer {
                Some(raft.with_raft_state(|state| *state.vote_ref()).await?)
            } else {
                None
            };
            raft.vote(request.received(own)).await
        })
        .await
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.node.admit_raft_message().await?;
        raft_response(self.node.inner.raft.pre_vote(Self::read::<WireVoteRequest>(request)?.received(None)))
            .await
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> RpcResult<RaftMessage> {
        self.node.admit_raft_message().await?;
        let transfer: TransferLeaderRequest<TypeConfig> = Self::read(request)?;
        // The transfer target must not delay its own campaign.
        if *transfer.to_node_id() != self.node.local().node_id {
            self.node.inner.transfer_target.announce(transfer.from_leader().leader_id.term);
        }
        raft_response(self.node.inner.raft.handle_transfer_leader(transfer)).await
    }

    async fn snapshot_offset(
        &self,
        request: Request<SnapshotOffsetRequest>,
    ) -> RpcResult<SnapshotOffsetResponse> {
        let announcement: Announcement =
            codec::decode(&request.into_inner().meta).map_err(|error| unreadable(&error))?;
        let receiver = transfer::begin(&self.node.inner.store, &announcement).await;
        let offset = receiver.map_err(|error| self.not_received(error))?.offset();
        Ok(Response::new(SnapshotOffsetResponse { offset }))
    }

    async fn install_snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> RpcResult<RaftMessage> {
        let from = sender(&request)?;
        self.node.admit_raft_message().await?;
        let received = transfer::receive(&self.node.inner.store, request.into_inner()).await;
        let transfer::Received { vote, snapshot } = received.map_err(|error| self.not_received(error))?;
        mark(Mark::SnapshotReceived);
        tracing::info!(from, bytes = snapshot.snapshot.length(), "a snapshot was received");
        // Loading it takes as long as it takes; the sender has a deadline.
        let installed = self.node.inner.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(|stopped| Status::unavailable(stopped.to_string()))?;
        Ok(Response::new(message(&response)))
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> RpcResult<ReadIndexResponse> {
        let witness = sender(&request).ok().zip(request.get_ref().term);
        let witness = witness.map(|(node_id, term)| Witness { node_id, term });
        let found = self.node.inner.reads.for_peer(witness).await;
        let log_id = found.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(ReadIndexResponse { log_id: codec::encode(&log_id) }))
    }

    type ForwardStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn forward(&self, request: Request<Streaming<ForwardRequest>>) -> RpcResult<Self::ForwardStream> {
        sender(&request)?;
        Ok(Response::new(self.forwarder.forward(request.into_inner())))
    }

    async fn digest(&self, request: Request<DigestRequest>) -> RpcResult<DigestResponse> {
        let wanted = request.into_inner().revision;
        let view = self.node.replica().wait_revision(wanted, Instant::now() + DIGEST_TIMEOUT).await.map_err(
            |error| match error {
                WaitError::Timeout { .. } => Status::deadline_exceeded(error.to_string()),
                WaitError::Stopped => Status::unavailable(error.to_string()),
            },
        )?;
        let digests = match wanted {
            0 => Some(crate::history::digests_of(&view.state)),
            wanted => self.node.history().digests_at(wanted),
        };
        let digests = digests.ok_or_else(|| {
            Status::out_of_range(format!("the digests at revision {wanted} are no longer retained"))
        })?;
        Ok(Response::new(DigestResponse {
            revision: digests.revision,
            history_digest: digests.history.0.to_vec().into(),
            state_digest: digests.state.0.to_vec().into(),
            form: DIGEST_FORM,
        }))
    }

    async fn clock(&self, _: Request<ClockRequest>) -> RpcResult<ClockResponse> {
        Ok(Response::new(ClockResponse { unix_nanos: crate::wall_clock::wall().0 }))
    }

    async fn disk(&self, _: Request<DiskRequest>) -> RpcResult<DiskResponse> {
        let usage = self.node.disk_space().room();
        let response = DiskResponse { free_bytes: usage.free, low_water_bytes: usage.mark, low: usage.low };
        Ok(Response::new(response))
    }

    async fn change_membership(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> RpcResult<ChangeMembershipResponse> {
        let is_forwarded = request.metadata().contains_key(FORWARDED_KEY);
        let change = request.into_inner().change;
        let change = change.ok_or_else(|| Status::invalid_argument("the request specifies no change"))?;
        let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
        if is_forwarded {
            // The forwarding node retries.
            self.node.attempt(&change, deadline, true).await?;
        } else {
            // There may be no leader until this node has found the sender at its new address.
            let _announced = match &change {
                Change::Add(address) => Some(self.node.peers().announce(address)),
                Change::Remove(_) | Change::Transfer(_) => None,
            };
            self.node.change(change, deadline).await?;
        }
        let leader_id = self.node.leader().map_or(0, |(id, _)| id);
        Ok(Response::new(ChangeMembershipResponse { leader_id }))
    }

    async fn history_start(&self, request: Request<HistoryStartRequest>) -> RpcResult<HistoryStartResponse> {
        self.node.history_start(request.into_inner()).await.map(Response::new)
    }

    async fn history_entries(
        &self,
        request: Request<HistoryEntriesRequest>,
    ) -> RpcResult<HistoryEntriesResponse> {
        self.node.history_entries(request.get_ref()).await.map(Response::new)
    }

    async fn read_history(&self, request: Request<ReadHistoryRequest>) -> RpcResult<ReadHistoryResponse> {
        self.node.read_history(request.get_ref()).await.map(Response::new)
    }

    async fn find_events(&self, request: Request<FindEventsRequest>) -> RpcResult<FindEventsResponse> {
        self.finder.find(request.into_inner()).await.map(Response::new)
    }
}

impl PeerApi {
    fn not_received(&self, error: TransferError) -> Status {
        match error {
            TransferError::Refused(status) => status,
            TransferError::Fault(fault) => {
                self.node.report_fault(&fault);
                Status::internal("the disk of the receiving node failed")
            }
        }
    }
}
