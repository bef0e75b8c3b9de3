//! Implements openraft's network traits over the peer service.
//!
//! Each peer has one long-lived stream for pipelined appends ([`append`]) and one for heartbeats, which are sent one at
//! a time. Votes are unary calls. A snapshot gets its own connection ([`snapshot`]).
//!
//! Architecture invariant: a failed call returns an error. Nothing here retries or fakes a peer's agreement.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::Stream;
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use sandkeeper_proto::internal::RaftMessage;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

mod append;
mod snapshot;

use append::Exchange;
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig, Vote};
use sandkeeper_control_log::storage::snapshot::SnapshotFile;

use super::codec;
use super::fatal::PanicGuard;
use super::messages::WireVoteRequest;
use super::peers::{PeerClient, Peers, reason};

type AppendResponses<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Makes the links to peers.
pub struct PeerNetwork {
    peers: Arc<Peers>,
}

impl PeerNetwork {
    /// Uses the connections in `peers`.
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }

    fn link(&self, target: NodeId, node: &Member, purpose: Purpose) -> PeerLink {
        let first_address = node.peer_address.clone();
        self.peers.note_address(target, &first_address);
        PeerLink {
            peers: Arc::clone(&self.peers),
            target,
            first_address,
            purpose,
            exchange: None,
            acknowledged: AtomicU64::new(0),
            _guard: self.peers.local().fatal.on_panic("the replication to a peer"),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerLink;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerLink {
        self.link(target, node, Purpose::Messages)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerLink {
        self.link(target, node, Purpose::Heartbeats)
    }
}

/// What a link is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Everything: appends are pipelined.
    Messages,
    /// One append at a time over a stream that is kept.
    Heartbeats,
}

/// The link to one peer.
pub struct PeerLink {
    peers: Arc<Peers>,
    target: NodeId,
    /// The target's address when the link was created.
    first_address: String,
    purpose: Purpose,
    /// The heartbeat stream. It is taken out during a heartbeat, so cancellation drops it, and a late response cannot
    /// be mistaken for the next one.
    exchange: Option<Exchange>,
    /// How many log entries the target has acknowledged over this link, which serves one term.
    acknowledged: AtomicU64,
    _guard: PanicGuard,
}

impl PeerLink {
    /// The target's current address, which may change during the link's lifetime.
    fn address(&self) -> String {
        self.peers.address_of(self.target).unwrap_or_else(|| self.first_address.clone())
    }

    fn client(&self) -> Result<PeerClient, RPCError<TypeConfig>> {
        self.peers
            .client(&self.address(), Some(self.target))
            .map_err(|error| Unreachable::from_string(error).into())
    }

    /// Converts a gRPC status to an openraft error. `Unreachable` makes openraft back off.
    fn failed(&self, status: &Status) -> RPCError<TypeConfig> {
        let text = format!("peer {}: {}", self.address(), reason(status));
        match status.code() {
            Code::Aborted | Code::Internal | Code::Cancelled => NetworkError::from_string(text).into(),
            _ => Unreachable::from_string(text).into(),
        }
    }

    fn timed_out(&self, action: RPCTypes, limit: Duration) -> RPCError<TypeConfig> {
        Timeout { action, id: self.peers.local().node_id, target: self.target, timeout: limit }.into()
    }

    fn unreadable(&self, error: &codec::CodecError) -> RPCError<TypeConfig> {
        Unreachable::from_string(format!("cannot decode the response of peer {}: {error}", self.address()))
            .into()
    }

    /// One call with one small message each way.
    async fn call<Q, A, F>(
        &self,
        action: RPCTypes,
        limit: Duration,
        request: &Q,
        send: impl FnOnce(PeerClient, RaftMessage) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: serde::Serialize,
        A: serde::de::DeserializeOwned,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let message = RaftMessage { payload: codec::encode(request) };
        let response = timeout(limit, send(self.client()?, message))
            .await
            .map_err(|_| self.timed_out(action, limit))?
            .map_err(|status| self.failed(&status))?;
        codec::decode(&response.into_inner().payload).map_err(|error| self.unreadable(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerLink {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let limit = option.hard_ttl();
        let exchange = async {
            let append::Exchanged { exchange, response } =
                Exchange::ask(self.exchange.take(), self, &rpc).await?;
            if response.is_ok() {
                self.exchange = Some(exchange);
            }
            Ok(response)
        };
        match timeout(limit, exchange).await {
            Ok(response) => response,
            Err(_) => Err(self.timed_out(RPCTypes::AppendEntries, limit)),
        }
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'_, Result<AppendResponses<'_>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        match self.purpose {
            Purpose::Heartbeats => stream_append_sequential(self, input, option),
            Purpose::Messages => Box::pin(append::pipeline(self, input)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = |mut client: PeerClient, message| async move { client.vote(message).await };
        self.call(RPCTypes::Vote, option.hard_ttl(), &WireVoteRequest::from(rpc), send).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = |mut client: PeerClient, message| async move { client.pre_vote(message).await };
        self.call(RPCTypes::Vote, option.hard_ttl(), &WireVoteRequest::from(rpc), send).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = snapshot::send(self, vote, snapshot, option.hard_ttl()) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = |mut client: PeerClient, message| async move { client.transfer_leader(message).await };
        self.call(RPCTypes::TransferLeader, option.soft_ttl(), &req, send).await
    }
}
