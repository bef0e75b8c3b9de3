//! Connections to the other control nodes, and admission of their requests.
//!
//! Every request carries the cluster id (once known), the sender's node id and, if it has a specific recipient, that
//! node's id. A receiver rejects messages from another cluster or for another node, so that a reused address or a
//! copied configuration cannot mix two histories.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_proto::internal::page_service_client::PageServiceClient;
use sandkeeper_proto::internal::peer_service_client::PeerServiceClient;
use sandkeeper_proto::internal::silence_service_client::SilenceServiceClient;
use sandkeeper_transport::tls::Dialer;
use sandkeeper_transport::{Keepalive, endpoint};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::codec::MAX_MESSAGE_BYTES;
use super::local_node::LocalNode;

const CLUSTER_ID: &str = "sandkeeper-cluster-id";
const FROM_NODE: &str = "sandkeeper-from-node";
const TO_NODE: &str = "sandkeeper-to-node";

/// A peer that accepts no connection within this time is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2 pings between peers. The timeout is longer than a busy machine's stalls.
pub(super) const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(4) };
/// Flow control of one stream, bytes: a full message.
pub(super) const STREAM_WINDOW: u32 = MAX_MESSAGE_BYTES as u32;
/// Flow control of a connection: more than its streams can fill, so that no stream holds up a heartbeat.
pub(super) const CONNECTION_WINDOW: u32 = 8 * STREAM_WINDOW;
/// The most cached connections. Beyond this they are dropped and reopened, because replaced nodes leave stale
/// addresses.
const MAX_CHANNELS: usize = 64;

/// A client of a peer.
pub type PeerClient = PeerServiceClient<InterceptedService<Channel, Introduce>>;

/// A malformed address.
#[derive(Debug, thiserror::Error)]
#[error("{address:?} is not an address of the form host:port")]
pub struct InvalidAddress {
    address: String,
    source: tonic::transport::Error,
}

impl From<InvalidAddress> for Status {
    fn from(error: InvalidAddress) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// This node's connections, one per peer address. Each is opened on first use and reconnects automatically.
pub struct Peers {
    local: Arc<LocalNode>,
    /// Raft's runtime, which drives its connections, so that client load cannot delay them.
    runtime: Handle,
    dialer: Dialer,
    channels: Mutex<HashMap<String, Channel>>,
    /// Where members were found last. openraft keeps its links when a member's address changes.
    addresses: Mutex<HashMap<NodeId, String>>,
    /// Members that were found at an address that the membership does not record yet.
    moves: Mutex<HashMap<NodeId, Move>>,
    /// The addresses that nodes are asking this one to add to the membership.
    announced: Mutex<Vec<Weak<str>>>,
}

/// A change of a member's peer address.
struct Move {
    recorded: String,
    found: String,
}

impl Peers {
    /// Creates an empty pool whose connections will run on the current runtime.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            runtime: Handle::current(),
            channels: Mutex::default(),
            addresses: Mutex::default(),
            moves: Mutex::default(),
            announced: Mutex::default(),
            dialer: Dialer::default(),
        }
    }

    /// Connects with `dialer` instead of plain text.
    pub fn with_dialer(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
    }

    /// This node.
    pub fn local(&self) -> &Arc<LocalNode> {
        &self.local
    }

    /// A client of the peer at `address` (`host:port`). `to`: which node that must be, if it is known. If that member
    /// has moved from `address`, the client connects to where it was found.
    ///
    /// # Errors
    /// If the address is malformed. An unreachable peer is detected by the first call.
    pub fn client(&self, address: &str, to: Option<NodeId>) -> Result<PeerClient, InvalidAddress> {
        let current = to.map(|member| self.current_address(member, address));
        Ok(self.introduce(self.shared(current.as_deref().unwrap_or(address))?, to))
    }

    /// A client for the list pages that the member `to` holds.
    pub fn page_client(
        &self,
        address: &str,
        to: NodeId,
    ) -> Result<PageServiceClient<InterceptedService<Channel, Introduce>>, InvalidAddress> {
        let introduce = Introduce { local: Arc::clone(&self.local), to: Some(to) };
        Ok(PageServiceClient::with_interceptor(self.shared(&self.current_address(to, address))?, introduce))
    }

    pub(super) fn silence_client(
        &self,
        address: &str,
        to: NodeId,
    ) -> Result<SilenceServiceClient<InterceptedService<Channel, Introduce>>, InvalidAddress> {
        let introduce = Introduce { local: Arc::clone(&self.local), to: Some(to) };
        Ok(SilenceServiceClient::with_interceptor(
            self.shared(&self.current_address(to, address))?,
            introduce,
        ))
    }

    fn shared(&self, address: &str) -> Result<Channel, InvalidAddress> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dial(address, &self.runtime)?;
        if channels.len() >= MAX_CHANNELS {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// The address at which to reach a member whose recorded address is `recorded`.
    pub(super) fn current_address(&self, member: NodeId, recorded: &str) -> String {
        let moves = self.moves.lock();
        let moved = moves.get(&member).filter(|moved| moved.recorded == recorded);
        moved.map_or(recorded, |moved| &moved.found).to_owned()
    }

    /// Sends later calls for a member to `found`, over a new connection. The old one may lead to another node, because a name
    /// is resolved only when a connection is made.
    pub(super) fn reconnect(&self, member: NodeId, recorded: &str, found: &str) {
        self.channels.lock().remove(found);
        self.moves.lock().insert(member, Move { recorded: recorded.to_owned(), found: found.to_owned() });
    }

    /// Forgets the moves of nodes that have left `members`, or whose recorded address has changed.
    pub(super) fn retain_moves(&self, members: &BTreeMap<NodeId, Member>) {
        self.moves
            .lock()
            .retain(|id, moved| members.get(id).is_some_and(|member| member.peer_address == moved.recorded));
    }

    /// Lists an address in [`Self::announced`] until the result is dropped.
    pub(super) fn announce(&self, address: &str) -> Arc<str> {
        let address = Arc::from(address);
        let mut announced = self.announced.lock();
        announced.retain(|other| other.strong_count() > 0);
        if announced.len() < MAX_CHANNELS {
            announced.push(Arc::downgrade(&address));
        }
        address
    }

    /// The addresses of the nodes whose requests to join, or to move, are waiting at this one.
    pub(super) fn announced(&self) -> Vec<String> {
        self.announced.lock().iter().filter_map(|address| Some(address.upgrade()?.to_string())).collect()
    }

    /// Records a member's address.
    pub(super) fn note_address(&self, node: NodeId, address: &str) {
        let mut addresses = self.addresses.lock();
        if addresses.len() >= MAX_CHANNELS {
            addresses.clear();
        }
        addresses.insert(node, address.to_owned());
    }

    /// Where a member was found last.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        self.addresses.lock().get(&node).cloned()
    }

    /// A client with a connection of its own, for a transfer that would hold up others on a shared one.
    ///
    /// # Errors
    /// If the address is malformed.
    pub fn separate_client(&self, address: &str, to: NodeId) -> Result<PeerClient, InvalidAddress> {
        self.client_on(&self.runtime, address, to)
    }

    /// Like [`Self::separate_client`], with a connection that `runtime` drives.
    ///
    /// # Errors
    /// If the address is malformed.
    pub fn client_on(
        &self,
        runtime: &Handle,
        address: &str,
        to: NodeId,
    ) -> Result<PeerClient, InvalidAddress> {
        Ok(self.introduce(self.dial(&self.current_address(to, address), runtime)?, Some(to)))
    }

    /// A client of whichever node `address` leads to now, over a new connection.
    pub(super) fn fresh_client(&self, address: &str) -> Result<PeerClient, InvalidAddress> {
        Ok(self.introduce(self.dial(address, &self.runtime)?, None))
    }

    fn introduce(&self, channel: Channel, to: Option<NodeId>) -> PeerClient {
        let introduce = Introduce { local: Arc::clone(&self.local), to };
        PeerServiceClient::with_interceptor(channel, introduce)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn dial(&self, address: &str, runtime: &Handle) -> Result<Channel, InvalidAddress> {
        let endpoint = endpoint(address, KEEPALIVE)
            .map_err(|source| InvalidAddress { address: address.to_owned(), source })?
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let _runtime = runtime.enter();
        Ok(self.dialer.connect_lazy_direct(endpoint, CONNECT_TIMEOUT))
    }
}

/// Adds the sender and the recipient to each request.
#[derive(Clone)]
pub struct Introduce {
    local: Arc<LocalNode>,
    to: Option<NodeId>,
}

impl Interceptor for Introduce {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(FROM_NODE, self.local.node_id.into());
        if let Some(to) = self.to {
            metadata.insert(TO_NODE, to.into());
        }
        if let Some(cluster_id) = self.local.cluster_id() {
            let value =
                cluster_id.parse().map_err(|_| Status::internal("the cluster id is not printable"))?;
            metadata.insert(CLUSTER_ID, value);
        }
        Ok(request)
    }
}

/// Rejects requests from another cluster or for another node.
#[derive(Clone)]
pub struct Admit {
    local: Arc<LocalNode>,
}

impl Admit {
    /// For the services of this node.
    pub fn new(local: Arc<LocalNode>) -> Self {
        Self { local }
    }
}

impl Interceptor for Admit {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata();
        if let Some(theirs) = metadata.get(CLUSTER_ID) {
            let theirs =
                theirs.to_str().map_err(|_| Status::invalid_argument("the cluster id is not valid text"))?;
            self.local
                .check_cluster_id(theirs)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        if let Some(to) = number(metadata, TO_NODE)?
            && to != self.local.node_id
        {
            // Retryable: the sender will learn that node's new address, or that it is gone.
            return Err(Status::unavailable(format!(
                "this is node {} ({}), but the message is for node {to}, whose address was reassigned",
                self.local.node_id, self.local.member.name
            )));
        }
        Ok(request)
    }
}

/// The node that sent a request.
///
/// # Errors
/// If the request does not name its sender.
pub(super) fn sender<T>(request: &Request<T>) -> Result<NodeId, Status> {
    number(request.metadata(), FROM_NODE)?
        .ok_or_else(|| Status::invalid_argument("the request does not identify the sending node"))
}

/// Whether the node that sent a request belongs to a cluster.
pub(super) fn names_cluster<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(CLUSTER_ID)
}

fn number(metadata: &MetadataMap, key: &str) -> Result<Option<u64>, Status> {
    let Some(value) = metadata.get(key) else { return Ok(None) };
    let number = value.to_str().ok().and_then(|text| text.parse().ok());
    number.map(Some).ok_or_else(|| Status::invalid_argument(format!("{key} is not a number")))
}

/// Why a call to a peer has no response from that peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Unresolved(io::Error),
    #[error("name resolution timed out")]
    ResolutionTimedOut,
    #[error("timed out waiting for a response")]
    TimedOut,
    #[error("{}", reason(.0))]
    Failed(Status),
    #[error("its address is used by a node with the same name but another ID, probably its replacement")]
    Replaced,
    #[error("its address is used by {name}")]
    OtherNode { name: String },
}

impl From<CallError> for String {
    fn from(error: CallError) -> Self {
        error.to_string()
    }
}

/// Waits at most `limit` for the response to a call.
pub(crate) async fn call_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    let response = timeout(limit, call).await.map_err(|_| CallError::TimedOut)?;
    response.map(Response::into_inner).map_err(CallError::Failed)
}

/// Why a call to a peer failed, in few words: for progress lines and messages.
pub fn reason(status: &Status) -> String {
    let mut source = std::error::Error::source(status);
    let mut deepest = None;
    while let Some(error) = source {
        deepest = Some(error.to_string());
        source = error.source();
    }
    match (status.code(), deepest) {
        // tonic reports "tcp connect error" and hides the OS error.
        (Code::Unavailable | Code::Unknown, Some(text)) => {
            text.split(" (os error").next().unwrap_or_default().to_lowercase()
        }
        (Code::Cancelled | Code::DeadlineExceeded, _) => "timed out waiting for a response".to_owned(),
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: NodeId, cluster_id: Option<&str>) -> Arc<LocalNode> {
        Arc::new(LocalNode::new(node_id, Member::default(), 0, cluster_id.map(str::to_owned)))
    }

    fn meet(
        from: (NodeId, Option<&str>),
        to: Option<NodeId>,
        at: (NodeId, Option<&str>),
    ) -> Result<(), Status> {
        let sent = Introduce { local: node(from.0, from.1), to }.call(Request::new(())).unwrap();
        assert_eq!(sender(&sent).unwrap(), from.0);
        Admit::new(node(at.0, at.1)).call(sent).map(|_| ())
    }

    #[test]
    fn the_wrong_cluster_and_the_wrong_node_are_refused() {
        assert!(meet((1, Some("a")), Some(2), (2, Some("a"))).is_ok());
        assert!(meet((1, None), Some(2), (2, Some("a"))).is_ok(), "a new node may ask");
        assert!(meet((1, Some("a")), None, (2, None)).is_ok(), "a new node may be asked");
        let refused = meet((1, Some("b")), Some(2), (2, Some("a"))).unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(
            refused.message().contains("belongs to cluster a, but its peer belongs to cluster b"),
            "{refused}"
        );
        let refused = meet((1, Some("a")), Some(3), (2, Some("a"))).unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "that node is somewhere, or gone");
        assert!(refused.message().contains("the message is for node 3"), "{refused}");
    }

    #[tokio::test]
    async fn one_address_is_one_connection() {
        let peers = Peers::new(node(1, None));
        for _ in 0..3 {
            peers.client("localhost:1", None).unwrap();
        }
        assert_eq!(peers.channels.lock().len(), 1);
        for port in 0..1000 {
            peers.client(&format!("localhost:{port}"), None).unwrap();
        }
        assert!(peers.channels.lock().len() <= MAX_CHANNELS);
        assert!(peers.client("not an address", None).is_err());
    }
}
