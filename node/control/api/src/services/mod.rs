//! The gRPC services for clients, and their server. Agent sessions on the same port are in `crate::agents`.
//!
//! | module | what |
//! | --- | --- |
//! | `convert` | wire types to core types and back: the only place where both are known |
//! | `status`, `call`, `oversized` | errors as gRPC statuses; deadlines and actors |
//! | `submit` | decoding and submitting a command, in the ways that several services share |
//! | `command_kind`, `audited` | the names of commands in metrics; their details in the audit log |
//! | `scope`, `seal` | confining a caller to its namespace; encrypting a request's secrets |
//! | `sandbox`, `template`, `job`, `volume`, `event`, `fleet`, `cluster` | the service of that name |
//! | `catalog` | blobs, cluster images, their indexes, and builds |
//! | `relay` | the volume store, for agents without its credentials |
//! | `runner` | the leader's reconciler for jobs and builds |
//! | `task` | logs, commands, processes, files and ports: the calls that are relayed to a sandbox's agent |
//! | `access` | tokens, quotas, certificates and SSH keys |
//! | `people` | issuers, sign-ins and owners |
//! | `egress` | named secrets, egress policies and logs, and waiting until agents enforce them |
//! | `multiplex` | many writes in one stream, each served as a plain call |
//! | `serve` | the server, its limits, health and reflection |
//!
//! Architecture invariants: the state changes only through [`Commands`]. Every wait has a deadline and ends at
//! shutdown. No request blocks the node: slow clients are disconnected, and long work is split into steps.

mod access;
mod audited;
mod call;
mod catalog;
mod cluster;
mod command_kind;
pub mod convert;
mod egress;
mod event;
mod fleet;
mod job;
mod multiplex;
mod namespace;
mod oversized;
mod people;
mod relay;
mod runner;
mod sandbox;
mod scope;
mod seal;
mod serve;
pub mod status;
mod submit;
mod task;
mod template;
#[cfg(test)]
pub(crate) mod testing;
mod volume;

use std::sync::Arc;
use std::time::Duration;

pub use access::certificate::Issuing;
pub use call::{DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE, MAX_DEADLINE};
pub use convert::Retention;
use convert::freshness;
pub use event::scan::Searcher;
pub use event::watch::MAX_WATCHERS;
pub use sandbox::create_stream::MAX_CREATE_STREAMS;
pub use sandbox::list::PeerPages;
use sandbox::pages::Pages;
use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::clock::Clocks;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_ingress::pacing::Pacer;
use sandkeeper_control_leader::commands::{Commands, SubmitError};
use sandkeeper_control_leader::secrets::Secrets;
use sandkeeper_control_leader::sessions::Sessions;
use sandkeeper_control_leader::waiters::Waiters;
use sandkeeper_control_metrics::{CommandLabels, Metrics};
use sandkeeper_control_settings::{BackupSchedule, IndexAgents, Reloadable, UserLimits};
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Outcome, Rejection, Request, Revision, State, VolumeId};
use sandkeeper_telemetry::trace::Span;
use sandkeeper_transport::shares::Pool;
use scope::Scope;
pub use serve::health::{PUBLIC_SERVICES, public_descriptors};
pub use serve::{MAX_STREAMS, serve, serve_with_runtime};
use tokio::sync::Semaphore;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, interval, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use self::command_kind::kind_of;
use crate::access::Gate;
pub use crate::access::{ACTING_NAMESPACE_KEY, ACTOR_KEY, MAX_ACTOR_BYTES};

/// How long a linearizable read (whatever its deadline), a watch or a wait tolerates having no leader. It
/// outlasts an election. A partitioned node must then fail the call, so that the caller can try another node.
const WITHOUT_LEADER: Duration = Duration::from_secs(5);

/// The interval for dropping the states of abandoned lists.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The client-facing services of a node. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    inner: Arc<Inner>,
}

struct Inner {
    parts: Parts,
    started: Instant,
    gate: Gate,
    pages: Pages,
    watchers: Pool,
    create_streams: Pool,
    transfers: catalog::Transfers,
    read_hints: catalog::ReadHints,
    relay: relay::Relay,
    /// Bounds the calls that read the volume store at length.
    store_readers: Arc<Semaphore>,
    /// Whether a majority confirms the leader. It is checked continuously.
    serves: Sender<bool>,
    /// Owns the tasks of streams.
    tasks: TaskTracker,
    absent_agents: task::detour::AbsentAgents,
    sign_ins: people::SignIns,
}

/// The dependencies of the services.
pub struct Parts {
    /// Provides reads, the membership and the leader.
    pub raft: RaftNode,
    /// The clock of each term.
    pub clocks: Clocks,
    /// Submits commands.
    pub commands: Commands,
    /// The connected agents.
    pub sessions: Sessions,
    /// Counts commands and watchers.
    pub metrics: Arc<Metrics>,
    /// How long requests are remembered.
    pub retention: Retention,
    /// How long unreferenced checkpoints stay in the volume store.
    pub volume_retention: Duration,
    /// The keys that encrypt secrets.
    pub secrets: Secrets,
    /// The settings for issuing certificates.
    pub issuing: Issuing,
    /// How long a client may take to send one message.
    pub upload_timeout: Duration,
    /// The limits of each principal.
    pub user_limits: Reloadable<UserLimits>,
    /// Reading activity and logs needs the grants for entering the sandbox.
    pub activity_needs_grants: bool,
    /// The agents to which this node assigns the indexing of any image.
    pub index_agents: IndexAgents,
    /// This node's own schedule of backups.
    pub backups: Option<BackupSchedule>,
    /// Finds events.
    pub searcher: Searcher,
    /// Slows down bulk data on the API port.
    pub pacer: Pacer,
    /// Wakes calls that wait for a sandbox.
    pub waiters: Waiters,
    /// Wakes calls that wait for a checkpoint.
    pub volume_waiters: Waiters<VolumeId>,
    /// Ends all streams and waits.
    pub stop: CancellationToken,
}

/// The state that serves a read.
pub(crate) struct Read {
    pub state: State,
    pub linearizable: bool,
}

impl Read {
    /// Runs work that scans tables on a thread that may block.
    async fn scan<T: Send + 'static>(
        &self,
        work: impl FnOnce(&State) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Status> {
        let state = self.state.clone();
        let done = try_blocking(move || work(&state)).await;
        done.map_err(|_| status::fault("reading the state failed"))?.map_err(status::rejected)
    }
}

impl Api {
    /// The services of a node.
    pub fn new(parts: Parts) -> Self {
        let inner = Inner {
            absent_agents: task::detour::AbsentAgents::default(),
            sign_ins: people::SignIns::default(),
            gate: Gate::new(parts.raft.clone(), Arc::clone(&parts.metrics)),
            parts,
            started: Instant::now(),
            pages: Pages::default(),
            transfers: catalog::Transfers::default(),
            read_hints: catalog::ReadHints::default(),
            relay: relay::Relay::default(),
            watchers: Pool::new(MAX_WATCHERS, "watches of this node", "add control nodes"),
            create_streams: Pool::new(MAX_CREATE_STREAMS, "create streams of this node", "add control nodes"),
            store_readers: Arc::new(Semaphore::new(volume::verify::MAX_CALLS)),
            serves: Sender::new(true),
            tasks: TaskTracker::new(),
        };
        Self { inner: Arc::new(inner) }
    }

    fn parts(&self) -> &Parts {
        &self.inner.parts
    }

    fn node_name(&self) -> String {
        self.parts().raft.local().member.name.clone()
    }

    /// Returns a state that satisfies the read options.
    async fn read(&self, options: Option<v1::ReadOptions>, deadline: Instant) -> Result<Read, Status> {
        let wanted = freshness(options).map_err(status::rejected)?;
        let raft = &self.parts().raft;
        let mut view = if wanted.linearizable && !planted(Bug::ReadWithoutReadIndex) {
            let leader_deadline = deadline.min(Instant::now() + WITHOUT_LEADER);
            let read = self.unless_stopped(raft.read_index(leader_deadline)).await?;
            read.map_err(|error| status::read(&error, &self.describe_view()))?
        } else if let Some(why) = raft.lacks_state() {
            return Err(status::unavailable(why));
        } else {
            raft.replica().view()
        };
        if view.revision() < wanted.min_revision && !planted(Bug::MinRevisionIgnored) {
            let reached = raft.replica().wait_revision(wanted.min_revision, deadline);
            let reached = self.unless_stopped(reached).await?;
            view = reached.map_err(|error| status::wait(error, wanted.min_revision).status())?;
        }
        Ok(Read { state: view.state.clone(), linearizable: wanted.linearizable })
    }

    /// Describes this node's view of the cluster, for error messages.
    fn describe_view(&self) -> String {
        let status = self.parts().raft.status();
        let leader =
            self.parts().raft.leader().map_or_else(|| "unknown".to_owned(), |(_, member)| member.name);
        format!(
            "node {}, term {}, leader {leader}, {} members",
            status.member.name,
            status.term,
            status.members.len()
        )
    }

    fn header(&self, read: &Read) -> v1::ResponseHeader {
        self.header_at(read.state.revision(), read.linearizable)
    }

    /// The response header for a command that left its subject at `revision`.
    fn header_written(&self, revision: Revision) -> v1::ResponseHeader {
        self.header_at(revision, true)
    }

    fn header_at(&self, revision: Revision, linearizable: bool) -> v1::ResponseHeader {
        v1::ResponseHeader { node: self.node_name(), revision, linearizable }
    }

    /// Submits a command and records its metrics. The wait is capped whatever the caller's deadline, because
    /// another node may succeed where this one cannot. The cap also keeps retries within the request id's
    /// retention, so none is applied twice.
    async fn submit(&self, request: impl Into<Arc<Request>>, deadline: Instant) -> Result<Outcome, Status> {
        let request: Arc<Request> = request.into();
        let id = request.id.as_ref().map(|caller| caller.id.clone());
        let deadline = deadline.min(Instant::now() + DEFAULT_DEADLINE);
        let kind = kind_of(&request.command);
        let scope = Scope::for_actor(&request.actor);
        let began = Instant::now();
        audited::note_command(&request.command);
        let outcome = self.parts().commands.submit(Arc::clone(&request), deadline).await;
        if let Ok(outcome) = &outcome {
            audited::note_outcome(&request.command, outcome);
            sandkeeper_control_leader::traces::set_outcome(&Span::current(), outcome);
        }
        let result = outcome.as_ref().map_or_else(status::result_of, |_| "OK");
        let metrics = &self.parts().metrics;
        metrics.commands.get_or_create(&CommandLabels { kind, result }).inc();
        metrics.command_seconds.observe(began.elapsed().as_secs_f64());
        outcome.map_err(|mut error| {
            if let SubmitError::Rejected(rejection) = &mut error {
                scope.redact_rejection(rejection);
            }
            if self.parts().stop.is_cancelled() {
                return status::shutdown_problem().with_request_id(id.as_ref()).status();
            }
            status::submit(&error, id.as_ref())
        })
    }

    /// Awaits `wait`, or fails if the node stops first.
    async fn unless_stopped<T>(&self, wait: impl Future<Output = T>) -> Result<T, Status> {
        self.parts().stop.run_until_cancelled(wait).await.ok_or_else(status::shutting_down)
    }

    /// Awaits a long `wait`. Fails if the node stops or is partitioned, because it could then miss the
    /// awaited change.
    async fn unless_cut_off<T>(&self, wait: impl Future<Output = T>) -> Result<T, Status> {
        tokio::select! {
            done = self.unless_stopped(wait) => done,
            why = self.cut_off() => Err(status::unavailable(why)),
        }
    }

    /// Returns the reason when this node is outside the cluster, or there has been no leader for some time.
    async fn cut_off(&self) -> &'static str {
        tokio::select! {
            why = self.parts().raft.until_outside() => why,
            () = self.without_leader() => "this node cannot reach a leader; continue on another node",
        }
    }

    async fn without_leader(&self) {
        let mut serves = self.inner.serves.subscribe();
        loop {
            // `self` keeps the sender alive.
            let _ = serves.wait_for(|serves| !*serves).await;
            if timeout(WITHOUT_LEADER, serves.wait_for(|serves| *serves)).await.is_err() {
                return;
            }
        }
    }

    /// Drops the states of abandoned lists until the node stops.
    async fn sweep(self) {
        let mut ticks = interval(SWEEP_INTERVAL);
        while self.parts().stop.run_until_cancelled(ticks.tick()).await.is_some() {
            self.inner.pages.sweep(Instant::now());
        }
    }
}
