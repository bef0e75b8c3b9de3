//! The client, and the retry policies of its calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::ConfigError;
use crate::transport::balancer::Balancer;
use crate::transport::connections::Server;
use crate::transport::metadata::Metadata;
use crate::transport::multiplex::Multiplexer;
use crate::transport::open_tasks::OpenTasks;
use crate::transport::resume_turns::ResumeTurns;

/// The default time limit for a call that waits for a checkpoint to be uploaded.
pub const DEFAULT_UPLOAD_DEADLINE: Duration = Duration::from_mins(30);

/// Which server a call tries first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// The server that responded last; initially the first in the list. [Multiplexed
    /// writes](crate::ClientBuilder::multiplex_writes) prefer the leader.
    #[default]
    Sticky,
    /// Each call starts with the next server in the list.
    RoundRobin,
}

/// A client for one cluster. It is cheap to clone, and clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    servers: Arc<[Server]>,
    /// The server that the next call begins with (modulo their number).
    preferred: Arc<AtomicUsize>,
    /// Whether any server has ever responded. After that, refused connections suggest a restart.
    pub(crate) reached: Arc<AtomicBool>,
    pub(crate) cluster_version: Arc<Mutex<Option<KnownVersion>>>,
    deadline: Duration,
    upload_deadline: Duration,
    pub(crate) selection: Selection,
    pub(crate) unreachable_after: Option<Duration>,
    pub(crate) metadata: Metadata,
    /// `None` if all writes are plain calls.
    pub(crate) multiplexer: Option<Arc<Multiplexer>>,
    pub(crate) resumes_tasks: bool,
    pub(crate) resume_turns: Arc<ResumeTurns>,
    pub(crate) open_tasks: OpenTasks,
    /// `None` if every call begins with the preferred server.
    pub(crate) balancer: Option<Arc<Balancer>>,
}

/// The cluster version that was last read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownVersion {
    pub(crate) version: u64,
    pub(crate) read_at: Instant,
}

/// How to make a call that may wait for an upload.
pub(crate) struct UploadPolicy {
    /// A client with the deadline for that call.
    pub(crate) client: Client,
    pub(crate) kind: Kind,
}

/// Whether a call that may have been received can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// A read: it changes nothing.
    Always,
    /// A mutation with a request ID, which takes effect at most once.
    SameId,
    /// Only when it is certain that no server received it.
    NotSent,
}

/// The servers' maximum. A gRPC timeout also has only eight digits.
pub(crate) const LONGEST_TIMEOUT: Duration = Duration::from_hours(24);

/// How long a call is expected to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// The response is immediate, so a silent server is abandoned early.
    Short,
    /// The response waits for an event, so one attempt may last until the deadline.
    Long,
    /// A stream: the deadline is for its opening only.
    Stream,
    /// A stream that is slow to open.
    SlowStream,
    /// The stream of a new task. An attempt has no effect, so it is abandoned if its server stops responding.
    Task,
    /// The stream that resumes a task. It is abandoned like [`Self::Task`], and each attempt waits for a turn.
    Resume,
}

impl Span {
    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Self::Stream | Self::SlowStream | Self::Task | Self::Resume)
    }
}

/// The retry and timeout policy of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    pub(crate) retry: Retry,
    pub(crate) span: Span,
}

impl Kind {
    pub(crate) const SHORT: Self = Self { retry: Retry::Always, span: Span::Short };
    pub(crate) const LONG: Self = Self { retry: Retry::Always, span: Span::Long };
    pub(crate) const ONCE: Self = Self { retry: Retry::NotSent, span: Span::Long };
    pub(crate) const STREAM_ONCE: Self = Self { retry: Retry::NotSent, span: Span::SlowStream };
    pub(crate) const TASK: Self = Self { retry: Retry::Always, span: Span::Task };
    pub(crate) const RESUME: Self = Self { retry: Retry::Always, span: Span::Resume };
    pub(crate) const SLOW_STREAM: Self = Self { retry: Retry::Always, span: Span::SlowStream };
}

impl Client {
    pub(crate) fn new(
        servers: Vec<Server>,
        deadline: Duration,
        selection: Selection,
        unreachable_after: Option<Duration>,
        metadata: Metadata,
        multiplexer: Option<Multiplexer>,
    ) -> Self {
        let preferred = Arc::new(AtomicUsize::new(0));
        Self {
            servers: servers.into(),
            preferred,
            reached: Arc::default(),
            cluster_version: Arc::default(),
            deadline,
            upload_deadline: DEFAULT_UPLOAD_DEADLINE,
            selection,
            unreachable_after,
            metadata,
            multiplexer: multiplexer.map(Arc::new),
            resumes_tasks: true,
            resume_turns: Arc::new(ResumeTurns::new()),
            open_tasks: OpenTasks::default(),
            balancer: None,
        }
    }

    /// Returns a clone whose calls carry this token instead. It shares this client's connections.
    ///
    /// # Errors
    /// If the token is empty, or has a character that no token has.
    pub fn with_token(&self, token: &str) -> Result<Self, ConfigError> {
        Ok(Self { metadata: self.metadata.with_token(token)?, ..self.clone() })
    }

    /// Replaces the token of this client and of its clones, except for those from [`Self::with_token`]. Open calls
    /// continue. Returns false if the client already has this token, or has none to replace.
    ///
    /// # Errors
    /// If the token is empty, or has a character that no token has.
    pub fn replace_token(&self, token: &str) -> Result<bool, ConfigError> {
        self.metadata.replace_token(token)
    }

    /// Returns a clone that acts for `actor` as a user of `namespace`. It shares this client's connections, and needs
    /// credentials with the role `gateway`. Events record both the gateway and the actor.
    ///
    /// # Errors
    /// If `namespace` or `actor` is empty, or is not printable ASCII.
    pub fn acting_for(&self, namespace: &str, actor: &str) -> Result<Self, ConfigError> {
        Ok(Self { metadata: self.metadata.acting_for(namespace, actor)?, ..self.clone() })
    }

    /// Returns a clone that keeps only those of the gateway's grants that `grants` also give. It never gains one. The
    /// cluster rejects its calls unless it is also [acting for](Self::acting_for) somebody.
    #[must_use]
    pub fn with_acting_grants(&self, grants: impl IntoIterator<Item = crate::v1::Grant>) -> Self {
        Self { metadata: self.metadata.with_acting_grants(grants), ..self.clone() }
    }

    /// Returns a clone whose calls and streams end when the token with this [ID](crate::v1::WhoAmIResponse::token_id) is
    /// revoked or expires.
    ///
    /// # Errors
    /// If `token_id` is empty, or is not printable ASCII.
    pub fn with_acting_token(&self, token_id: &str) -> Result<Self, ConfigError> {
        Ok(Self { metadata: self.metadata.with_acting_token(token_id)?, ..self.clone() })
    }

    /// Returns a clone that has the owner of the SSH key with this [ID](crate::v1::SshKey::id), while it is
    /// [acting for](Self::acting_for) somebody. Its calls end when the key is removed.
    ///
    /// # Errors
    /// If `key_id` is empty, or is not printable ASCII.
    pub fn with_acting_ssh_key(&self, key_id: &str) -> Result<Self, ConfigError> {
        Ok(Self { metadata: self.metadata.with_acting_ssh_key(key_id)?, ..self.clone() })
    }

    /// Returns a client whose reads outlast the overlap of a rotation of its token, as an open call does. `gateway` must have
    /// the role `gateway`, and vouches that the reads continue a request that began in time.
    pub fn continued_by(&self, gateway: &Self) -> Self {
        Self { metadata: self.metadata.continued_by(&gateway.metadata), ..self.clone() }
    }

    /// Returns a clone that tells the audit log which interface its calls come through, such as `rest`, and the address
    /// of the client that it forwards them for. An unknown interface is logged as `grpc`.
    #[must_use]
    pub fn with_interface(&self, interface: &str, forwarded_for: Option<SocketAddr>) -> Self {
        Self { metadata: self.metadata.with_interface(interface, forwarded_for), ..self.clone() }
    }

    /// Returns a clone that sends every attempt of every call through `middleware`, for example to trace it. Its
    /// writes are plain calls, unless it also has a [write hook](Self::with_write_hook).
    #[must_use]
    pub fn with_middleware(&self, middleware: crate::transport::metadata::Middleware) -> Self {
        Self { metadata: self.metadata.with_middleware(middleware), ..self.clone() }
    }

    /// Returns a clone that calls `hook` for each multiplexed write, which bypasses the middleware.
    #[must_use]
    pub fn with_write_hook(&self, hook: crate::transport::metadata::WriteHook) -> Self {
        Self { metadata: self.metadata.with_write_hook(hook), ..self.clone() }
    }

    /// How many [multiplexed writes](crate::ClientBuilder::multiplex_writes) of this client and its clones have succeeded.
    pub fn multiplexed_writes(&self) -> u64 {
        self.multiplexer.as_deref().map_or(0, Multiplexer::succeeded)
    }

    /// Returns a clone whose commands, file calls and connections end when their control node or agent is lost, instead
    /// of resuming within two minutes.
    #[must_use]
    pub fn without_resume(&self) -> Self {
        Self { resumes_tasks: false, ..self.clone() }
    }

    /// Stops the commands, transfers and connections of this client and its clones, and waits up to a second until their
    /// sandboxes know. Call it before the program exits. Otherwise they run on for 2 s, or for 15 s behind a proxy. Detached
    /// processes keep running.
    pub async fn close_tasks(&self) {
        self.open_tasks.close().await;
    }

    /// Returns a clone with a different deadline for its calls.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Returns a clone with a different deadline for the calls that wait for a checkpoint to be uploaded:
    /// [`Self::checkpoint_volume`], [`Self::create_volume_snapshot`] and [`Self::fork`]. These calls get the longer of
    /// this deadline and the ordinary one. The default is [`DEFAULT_UPLOAD_DEADLINE`].
    pub fn with_upload_deadline(&self, upload_deadline: Duration) -> Self {
        Self { upload_deadline, ..self.clone() }
    }

    /// `waits`: this call does wait for an upload.
    pub(crate) fn for_upload(&self, waits: bool) -> UploadPolicy {
        if waits {
            UploadPolicy {
                client: self.with_deadline(self.deadline.max(self.upload_deadline)),
                kind: Kind::LONG,
            }
        } else {
            UploadPolicy { client: self.clone(), kind: Kind::SHORT }
        }
    }

    /// The time limit for a call, including retries.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// The addresses of the servers that calls may go to.
    pub fn servers(&self) -> impl Iterator<Item = &str> {
        self.servers.iter().map(|server| server.address.as_str())
    }

    /// Returns each server's address with a client that calls only that server, without failover.
    pub fn on_each_server(&self) -> Vec<(String, Self)> {
        self.servers.iter().map(|server| (server.address.clone(), self.only(server))).collect()
    }

    /// A client for one server, without failover.
    pub(crate) fn only(&self, server: &Server) -> Self {
        Self { reached: Arc::default(), ..self.with_servers(vec![server.clone()]) }
    }

    /// A client that tries these servers in this order.
    pub(crate) fn with_servers(&self, servers: Vec<Server>) -> Self {
        Self {
            servers: servers.into(),
            preferred: Arc::default(),
            multiplexer: None,
            balancer: None,
            ..self.clone()
        }
    }

    /// The server at an address, which need not be listed.
    pub(crate) fn server_at(&self, address: &str) -> Result<Server, ConfigError> {
        match self.servers.iter().find(|server| server.address == address) {
            Some(listed) => Ok(listed.clone()),
            None => Server::new(address.to_owned(), self.server(0).connections.dialer()),
        }
    }

    /// Returns a client that fails immediately if no server accepts a connection.
    pub(crate) fn failing_fast(self) -> Self {
        Self { unreachable_after: Some(Duration::ZERO), ..self }
    }

    pub(crate) fn server(&self, index: usize) -> &Server {
        &self.servers[index % self.servers.len()]
    }

    pub(crate) fn server_count(&self) -> usize {
        self.servers.len()
    }

    /// The server that a new call begins with. Round robin advances, and the balancer may begin a survey.
    pub(crate) fn pick_first_server(&self) -> usize {
        let preferred = match self.selection {
            Selection::Sticky => self.preferred.load(Ordering::Relaxed) % self.servers.len(),
            Selection::RoundRobin => self.preferred.fetch_add(1, Ordering::Relaxed) % self.servers.len(),
        };
        self.balancer.as_ref().map_or(preferred, |balancer| balancer.for_call(preferred))
    }

    pub(crate) fn prefer(&self, index: usize) {
        if self.selection == Selection::Sticky {
            self.preferred.store(index % self.servers.len(), Ordering::Relaxed);
        }
    }
}
