//! Nodes for tests.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use sandkeeper_control_log::raft_types::{Applied, EntryData, LogEntry, LogId};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_control_settings::Config;
use sandkeeper_proto::internal::{FindEventsRequest, FindEventsResponse, ForwardRequest, ForwardResponse};
use sandkeeper_statemachine::{Digest, Revision};
use tempfile::TempDir;
use test_lives::Lives;
use test_lives::filler::{filler, filler_of};
use test_ports::Ports;
use test_wait::eventually;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::raft::RaftNode;
use crate::raft::bootstrap::{BootstrapError, Entered, announce_addresses, enter};
use crate::raft::node::{Disk, ProposeError, StartError};
use crate::raft::peer_service::{EventFinder, Forwarder, PeerApi};

/// Only a test that fails waits this long.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Commands are not what is tested here.
struct NoForwarder;

impl Forwarder for NoForwarder {
    fn forward(&self, _: Streaming<ForwardRequest>) -> BoxStream<'static, Result<ForwardResponse, Status>> {
        stream::once(async { Err(Status::unimplemented("no decider in this test")) }).boxed()
    }
}

struct NoFinder;

impl EventFinder for NoFinder {
    fn find(&self, _: FindEventsRequest) -> BoxFuture<'static, Result<FindEventsResponse, Status>> {
        Box::pin(async { Err(Status::unimplemented("these nodes have no API")) })
    }
}

pub(super) fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

/// A node's directory and address, which survive a restart.
pub(super) struct Site {
    directory: TempDir,
    ports: Ports,
    pub(super) config: Config,
    pub(super) log: LogOptions,
}

/// A node that runs.
pub(super) struct Running {
    pub(super) node: RaftNode,
    cancel: CancellationToken,
    server: JoinHandle<()>,
}

impl Site {
    /// Uses timeouts that avoid spurious elections when all tests run at once.
    pub(super) fn new(name: &str, expect: Option<usize>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config::local(name, directory.path(), 1);
        config.bootstrap_expect = expect;
        config.heartbeat = Duration::from_millis(100);
        config.election = Duration::from_millis(1200);
        let mut site = Self { directory, ports: Ports::take(1), config, log: LogOptions::default() };
        site.announce();
        site
    }

    /// Gives it another port.
    pub(super) fn move_elsewhere(&mut self) {
        self.ports = Ports::take(1);
        self.announce();
    }

    /// Swaps ports with `other`.
    pub(super) fn changes_place_with(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.ports, &mut other.ports);
        self.announce();
        other.announce();
    }

    fn announce(&mut self) {
        self.config.listen_peer = self.ports.socket(0);
        self.config.advertise_peer = self.config.listen_peer.to_string();
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.config.listen_peer
    }

    pub(super) async fn try_start(&self) -> Result<RaftNode, StartError> {
        let path = self.directory.path();
        let known = NodeIdentity::load(path).unwrap();
        let identity = known.unwrap_or_else(|| {
            let identity =
                NodeIdentity { node_id: rand::random(), cluster_id: None, name: self.config.name.clone() };
            identity.save(path).unwrap();
            identity
        });
        let log = LogStore::open(&path.join("log"), self.log.clone()).unwrap();
        let snapshots = SnapshotStore::open(&path.join("snapshots")).unwrap();
        let space = DiskSpace::open(&self.config.name, path, self.config.disk_low_water).unwrap();
        let disk =
            Disk { identity, log, snapshots, space, security: crate::security::NodeSecurity::default() };
        RaftNode::start(&self.config, disk).await
    }

    pub(super) async fn start(&self) -> Running {
        let node = self.try_start().await.unwrap();
        let listener =
            eventually("the port is free", || async { TcpListener::bind(self.address()).await.ok() }).await;
        let cancel = CancellationToken::new();
        let finder = Arc::new(NoFinder);
        let served =
            PeerApi::new(node.clone(), Arc::new(NoForwarder), finder).serve(listener, cancel.clone());

        let server = tokio::spawn(async { served.await.unwrap() });
        Running { node, cancel, server }
    }
}

impl Running {
    /// Stops the node as SIGTERM does.
    pub(super) async fn stop(self) {
        // The transfer may fail: the node may not lead, may be alone, or may be the last one running.
        let _ = self.node.hand_over(Instant::now() + Duration::from_secs(1)).await;
        self.node.shutdown(soon()).await.unwrap();
        self.cancel.cancel();
        self.server.await.unwrap();
    }

    /// Stops without notifying peers: the closest to a crash within one process.
    pub(super) async fn crash(self) {
        self.server.abort();
        let _ = self.server.await;
        self.node.crash().await;
    }

    /// Waits until the cluster has recorded its addresses.
    pub(super) async fn announce(&self) {
        tokio::time::timeout(TIMEOUT, announce_addresses(&self.node)).await.expect("it is heard").unwrap();
    }

    pub(super) fn revision(&self) -> Revision {
        self.node.replica().revision()
    }

    pub(super) fn digests(&self) -> (Revision, Digest, Digest) {
        let state = self.node.replica().state();
        (state.revision(), state.history_digest(), state.state_digest())
    }

    pub(super) async fn reaches(&self, revision: Revision) {
        self.node.replica().wait_revision(revision, soon()).await.unwrap();
    }

    pub(super) fn term(&self) -> Option<u64> {
        self.node.leadership().borrow().map(|leader| leader.term)
    }

    /// Proposes `count` entries of one event each, all in flight at once, as the leader of its term.
    pub(super) async fn write(&self, count: u64) -> Result<(), ProposeError> {
        let term = self.term().ok_or(ProposeError::NotLeader { leader: None })?;
        let base = self.revision();
        let mut proposals = Vec::new();
        for revision in base..base + count {
            let data = EntryData::new(filler(revision, term, 1));
            proposals.push((revision + 1, self.node.propose(term, data).await?));
        }
        for (revision, proposal) in proposals {
            assert_eq!(proposal.outcome(soon()).await?, Applied::Done { revision });
        }
        Ok(())
    }

    /// Gives this leader's cluster the id `id`.
    pub(super) async fn create_cluster(&self, id: u128) {
        let term = self.term().unwrap();
        let proposal = self.node.propose(term, EntryData::new(filler_of(id, 0, term, 1))).await.unwrap();
        assert_eq!(proposal.outcome(soon()).await.unwrap(), Applied::Done { revision: 1 });
    }
}

/// A cluster of `count` nodes that find each other.
pub(super) async fn cluster(count: usize, adjust: impl Fn(&mut Config)) -> (Vec<Site>, Vec<Running>) {
    cluster_with(count, |site| adjust(&mut site.config)).await
}

/// Like [`cluster`], but can also adjust settings that users cannot.
pub(super) async fn cluster_with(
    count: usize,
    mut adjust: impl FnMut(&mut Site),
) -> (Vec<Site>, Vec<Running>) {
    let mut sites = Vec::new();
    for number in 0..count {
        sites.push(Site::new(&format!("cn-{number}"), Some(count)));
    }
    let everybody: Vec<_> = sites.iter().map(|site| site.address().to_string()).collect();
    for site in &mut sites {
        // Including the node's own address must be harmless.
        site.config.join.clone_from(&everybody);
        adjust(site);
    }
    let mut nodes = Vec::new();
    for site in &sites {
        nodes.push(site.start().await);
    }
    for entered in enter_all(&sites, &nodes).await {
        assert!(matches!(entered, Ok(Entered::Formed | Entered::Joined)), "{entered:?}");
    }
    leader(&nodes).await;
    (sites, nodes)
}

pub(super) async fn enter_all(sites: &[Site], nodes: &[Running]) -> Vec<Result<Entered, BootstrapError>> {
    let all = sites.iter().zip(nodes).map(|(site, running)| enter(&running.node, &site.config.join));
    tokio::time::timeout(TIMEOUT, futures::future::join_all(all)).await.expect("nodes find each other")
}

/// The index of the leader in `nodes`.
pub(super) async fn leader(nodes: &[Running]) -> usize {
    eventually("a leader", || async { nodes.iter().position(|node| node.term().is_some()) }).await
}

/// Writes through the leader, and retries if leadership changes.
pub(super) async fn write(nodes: &[Running], count: u64) -> Revision {
    eventually("a write", || async {
        let leader = &nodes[leader(nodes).await];
        leader.write(count).await.ok().map(|()| leader.revision())
    })
    .await
}

/// Adds a learner, and waits until it has applied that membership. openraft's own wait accepts a learner with an empty log if the
/// leader's log is short.
pub(super) async fn add_learner(nodes: &[Running], new: &Running) {
    let (id, member) = (new.node.local().node_id, new.node.local().member.clone());
    nodes[leader(nodes).await].node.inner.raft.add_learner(id, member, false).await.unwrap();
    let knows = || async { new.node.replica().membership().get_node(&id).map(|_| ()) };
    eventually("it knows that it is a learner", knows).await;
}

pub(super) async fn all_equal(nodes: &[Running], revision: Revision) {
    for node in nodes {
        node.reaches(revision).await;
    }
    let digests: Vec<_> = nodes.iter().map(Running::digests).collect();
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
}

/// Appends sandbox lifecycle entries to a stopped node's log, in the term of its last entry, up to `end`.
pub(super) async fn fill_log(site: &Site, lives: &mut Lives, end: u64) {
    let mut store = LogStore::open(&site.data_dir().join("log"), LogOptions::default()).unwrap();
    let last = store.get_log_state().await.unwrap().last_log_id.unwrap();
    lives.lead_in(last.leader_id.term);
    let mut next = last.index + 1;
    while next < end {
        let batch: Vec<_> = (next..end.min(next + 1_000))
            .map(|index| {
                let payload = EntryPayload::Normal(EntryData::new(lives.decide()));
                LogEntry { log_id: LogId { index, ..last }, payload }
            })
            .collect();
        next += batch.len() as u64;
        store.blocking_append(batch).await.unwrap();
    }
    store.save_committed(Some(LogId { index: next - 1, ..last })).await.unwrap();
    store.shutdown().await.unwrap();
}
