//! The registry of the agents' sessions with this node. The agent service fills it; the applier and the API read it.

mod backlog;
mod copies;
mod departed;
mod devices;
mod dirty;
mod listening;
mod pings;
mod tunnels;
mod turns;
mod unsent;
mod volumes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use copies::{CopyIndex, CopySubscription};
use departed::Departed;
pub(crate) use departed::LastMessage;
pub use devices::OfferedDevices;
pub use dirty::Dirty;
pub(crate) use dirty::{DirtyVolumes, Marked};
use listening::Listening;
use parking_lot::Mutex;
pub use pings::Pings;
use sandkeeper_control_consensus::raft::silence::SilenceReader;
use sandkeeper_proto::internal::Silence;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentId, AgentSpec, Capabilities, SandboxId};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tunnels::Tunnels;
pub use tunnels::{FromAgent, MAX_TUNNELS, NotOpened, Relayed, Tunnel};
pub use turns::Turns;
pub(crate) use turns::{LONGEST_TURN, REPORTS_PER_TURN};
pub use unsent::Unsent;
use uuid::Uuid;
pub use volumes::{VolumeActivities, VolumeActivity};

/// The capacity of one agent's outbox. Reconciliation pauses while it is full.
pub const OUTBOX: usize = 1_024;

/// The part of a session that is shared with other tasks.
#[derive(Debug)]
pub struct Session {
    /// The spec from the agent's hello, without its devices, which can change.
    pub spec: AgentSpec,
    /// The sequence number among the agent's sessions with this node.
    pub number: u64,
    /// `{agent_id}-{host-and-port}`.
    pub connection_id: String,
    /// Whether the agent has proven its id with a certificate.
    pub certified: bool,
    /// The random id of the agent's process. Empty for an agent that does not respond to pings.
    pub process_id: String,
    /// Whether the agent can summarize its inventory.
    pub summarizes: bool,
    pub pings: Pings,
    pub outbox: mpsc::Sender<Result<v1::ServerMessage, tonic::Status>>,
    pub dirty: Arc<Dirty>,
    pub ended: CancellationToken,
    pub heard: Mutex<Instant>,
    pub volumes: VolumeActivities,
    /// What the agent has last reported. The session may have been opened with an older certificate.
    pub tls_roots: Mutex<Option<v1::TlsRoots>>,
    /// Why the agent cannot open tunnels to this node, as it has last reported. Empty if it can.
    pub tunnel_error: Mutex<String>,
    pub devices: OfferedDevices,
    /// See [`Self::is_busy`].
    pub busy: AtomicBool,
    /// Where the session comes from.
    pub remote: Option<SocketAddr>,
}

impl Session {
    /// When the agent last sent a message.
    pub fn last_heard(&self) -> Instant {
        *self.heard.lock()
    }

    /// The spec to register: that of the hello, with the devices that the agent offers now.
    pub(crate) fn current_spec(&self) -> AgentSpec {
        let names = self.devices.names();
        let devices = (!names.is_empty()).then(|| names.into_iter().map(Into::into).collect());
        AgentSpec { devices, ..self.spec.clone() }
    }

    /// Whether the agent has last reported a high use of CPU or memory.
    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    /// Whether the agent has declared the capability.
    pub fn supports_volumes(&self) -> bool {
        self.spec
            .capabilities
            .as_ref()
            .is_some_and(|declared| declared.features.contains(Capabilities::VOLUMES))
    }

    /// Whether the session is open, and the agent has sent a message within `alive`.
    pub fn is_alive(&self, alive: Duration) -> bool {
        !self.ended.is_cancelled() && self.last_heard().elapsed() < alive
    }

    pub fn responds_to_pings(&self) -> bool {
        !self.process_id.is_empty()
    }

    /// Pings the agent. Returns `None` if the session ends or the deadline passes first.
    pub async fn ping(&self, sandbox_id: String, deadline: Instant) -> Option<v1::Pong> {
        self.exchange(v1::Ping { sandbox_id, ..v1::Ping::default() }, deadline).await?.pong
    }

    /// Like [`Self::ping`], for a ping that may ask for more. Its id is set here.
    pub async fn exchange(&self, ping: v1::Ping, deadline: Instant) -> Option<v1::EgressPong> {
        self.ended.run_until_cancelled(self.pings.send(&self.outbox, ping, deadline)).await.flatten()
    }

    /// Notes that a caller waits for the agent to enforce a sandbox's terms. On a new leader, the agent then goes first.
    pub fn hurry(&self, id: &SandboxId) {
        self.dirty.mark(id);
    }

    pub fn hear(&self) {
        *self.heard.lock() = Instant::now();
    }
}

/// Why a hello opens no session.
#[derive(Clone, Debug)]
pub enum NotEntered {
    /// The same agent has a newer session.
    Older,
    /// An agent with the same id and another ledger has this session.
    OtherLedger(Arc<Session>),
    /// Another process with the same ledger has this session. It has either just died, or runs from a copy.
    OtherProcess(Arc<Session>),
}

/// All sessions of this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    by_agent: Arc<Mutex<BTreeMap<AgentId, Arc<Session>>>>,
    /// When the agents of closed sessions were last heard from.
    departed: Arc<Mutex<Departed>>,
    listening: Arc<Mutex<Listening>>,
    pub tunnels: Tunnels,
    pub copies: CopyIndex,
    #[doc(hidden)]
    pub unsent: Unsent,
}

impl Sessions {
    pub fn new(max_tunnels: usize) -> Self {
        Self { tunnels: Tunnels::new(max_tunnels), ..Self::default() }
    }

    /// The session of an agent, if it has one with this node right now.
    pub fn get(&self, agent: &AgentId) -> Option<Arc<Session>> {
        self.by_agent.lock().get(agent).cloned()
    }

    /// The id of an agent's connection with this node.
    pub fn connection_id(&self, agent: &AgentId) -> Option<String> {
        self.get(agent).map(|session| session.connection_id.clone())
    }

    /// What an agent last reported to this node about a volume or snapshot.
    pub fn volume_activity(&self, agent: &AgentId, id: Uuid) -> Option<VolumeActivity> {
        self.get(agent)?.volumes.get(id)
    }

    /// How many volume transfers of the connected agents have failed in their last attempt.
    pub fn failing_transfers(&self) -> usize {
        self.all().iter().map(|session| session.volumes.failing()).sum()
    }

    /// How many of the connected agents are busy.
    pub fn busy_count(&self) -> usize {
        self.by_agent.lock().values().filter(|session| session.is_busy()).count()
    }

    /// How many agents have a session with this node.
    pub fn count(&self) -> usize {
        self.by_agent.lock().len()
    }

    /// The agents that are connected without a certificate.
    pub fn uncertified(&self) -> Vec<AgentId> {
        let sessions = self.by_agent.lock();
        sessions.iter().filter(|(_, session)| !session.certified).map(|(id, _)| id.clone()).collect()
    }

    /// All sessions.
    pub fn all(&self) -> Vec<Arc<Session>> {
        self.by_agent.lock().values().cloned().collect()
    }

    /// The first `count` sessions, by agent.
    pub(crate) fn first(&self, count: usize) -> Vec<Arc<Session>> {
        self.by_agent.lock().values().take(count).cloned().collect()
    }

    /// The incarnation of each session and the time of its last message, ordered by agent.
    pub(crate) fn last_heard(&self) -> Vec<(AgentId, LastMessage)> {
        let sessions = self.by_agent.lock();
        sessions
            .iter()
            .map(|(id, session)| {
                (id.clone(), LastMessage { incarnation: session.spec.incarnation, at: session.last_heard() })
            })
            .collect()
    }

    /// Adds a session, and closes the agent's older one. An agent counts as alive if it was heard from within `alive`.
    ///
    /// # Errors
    /// If the agent has a newer session (a hello can be late when two addresses lead to one node), or another process
    /// is alive under its id.
    pub fn enter(&self, session: Arc<Session>, alive: Duration) -> Result<(), NotEntered> {
        let mut sessions = self.by_agent.lock();
        if let Some(old) = sessions.get(&session.spec.agent_id) {
            let previous = old.spec.incarnation;
            let current = session.spec.incarnation;
            let is_alive = old.is_alive(alive);
            if previous.ledger != current.ledger && is_alive {
                return Err(NotEntered::OtherLedger(Arc::clone(old)));
            }
            let is_other_process = old.responds_to_pings() && old.process_id != session.process_id;
            if is_other_process && is_alive {
                return Err(NotEntered::OtherProcess(Arc::clone(old)));
            }
            // Session numbers of different processes cannot be compared.
            let is_older = (current.start, session.number) < (previous.start, old.number);
            if previous.ledger == current.ledger && is_older && !is_other_process {
                return Err(NotEntered::Older);
            }
            old.ended.cancel();
            self.note_departed(old);
        }
        sessions.insert(session.spec.agent_id.clone(), session);
        Ok(())
    }

    /// Records a hello from an agent that was not given a session.
    pub fn heard(&self, spec: &AgentSpec) {
        self.note_heard(spec, Instant::now());
    }

    /// Takes a session out, unless a newer one has taken its place.
    pub fn leave(&self, session: &Arc<Session>) {
        // Record it before the removal, so that it is always visible in one of the two places.
        self.note_departed(session);
        session.ended.cancel();
        let mut sessions = self.by_agent.lock();
        let id = &session.spec.agent_id;
        if sessions.get(id).is_some_and(|present| Arc::ptr_eq(present, session)) {
            sessions.remove(id);
        }
    }

    /// Keeps the time of a closed session's last message: leases count from it.
    fn note_departed(&self, session: &Session) {
        self.note_heard(&session.spec, session.last_heard());
    }

    fn note_heard(&self, spec: &AgentSpec, heard: Instant) {
        self.departed.lock().note(&spec.agent_id, spec.incarnation, heard);
        self.listening.lock().note(&spec.agent_id, heard);
    }

    /// Records that this node is part of a working cluster, so that agents can reach it.
    #[doc(hidden)]
    pub fn confirm_listening(&self) {
        self.listening.lock().confirm(Instant::now());
    }

    /// Notes that this node was paused or starved, so that the silence until now proves nothing.
    pub(crate) fn interrupt_listening(&self) {
        self.listening.lock().interrupt();
    }

    /// Forgets when agents were heard from, if that is longer ago than `age`.
    pub(crate) fn forget_heard(&self, age: Duration) {
        self.listening.lock().prune(Instant::now(), age);
    }

    /// Takes the times at which the agents of closed sessions were last heard from. Call it after reading the open sessions, so
    /// that no agent is missed.
    pub(crate) fn take_departed(&self) -> Departed {
        std::mem::take(&mut *self.departed.lock())
    }

    /// Asks an agent to open a tunnel to a sandbox.
    pub async fn open_tunnel(
        &self,
        agent: &AgentId,
        sandbox_id: String,
        kind: v1::open_tunnel::Kind,
        claim: &sandkeeper_transport::shares::Claim,
        deadline: Instant,
    ) -> Result<Tunnel, NotOpened> {
        let Some(session) = self.get(agent) else {
            let why = format!("agent {agent} is not connected to this control node");
            return Err(NotOpened::Agent(why));
        };
        self.tunnels.open(&session, sandbox_id, kind, claim, deadline).await
    }
}

impl SilenceReader for Sessions {
    fn silence(&self, agent: &AgentId) -> Silence {
        let in_session = self.get(agent).map(|session| session.last_heard());
        self.listening.lock().silence(agent, in_session, Instant::now())
    }
}
