//! A whole control node: opens its data directory, starts every part in order, and stops them in reverse.

use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sandkeeper_async::try_blocking;
use sandkeeper_control_api::services;
use sandkeeper_control_consensus::clock::Clocks;
use sandkeeper_control_consensus::raft::bootstrap::{self, BootstrapError};
use sandkeeper_control_consensus::raft::node::{Disk, RaftNode, StartError};
use sandkeeper_control_consensus::raft::peer_service::PeerApi;
use sandkeeper_control_consensus::security::{NodeSecurity, SecurityError};
use sandkeeper_control_ingress::bounds::{LEAST_FILES, open_files};
use sandkeeper_control_leader::commands::{CommandForwarder, Commands};
use sandkeeper_control_leader::decider::{self, LeaderKnowledge};
use sandkeeper_control_leader::secrets::{KeyFileError, Secrets};
use sandkeeper_control_leader::sessions::Sessions;
use sandkeeper_control_leader::waiters::Waiters;
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::warn_if_shared;
use sandkeeper_control_log::storage::identity::{self, NodeIdentity};
use sandkeeper_control_log::storage::lock::DataDirLock;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore, MemoryDisk};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_control_settings::Config;
use sandkeeper_transport::Listener;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::api_runtime::ApiRuntime;
use crate::assembly::{Assembly, Servers};
use crate::http;

/// The timeout for a shutdown: transferring leadership, ending streams and closing the log.
const SHUTDOWN: Duration = Duration::from_secs(10);

/// The timeout for a leadership transfer. After it, an election picks the next leader.
pub(crate) const HAND_OVER: Duration = Duration::from_secs(1);

/// Why a control node could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Threads cannot be started.
    #[error("cannot start threads")]
    Threads(#[source] io::Error),
    /// The open file limit is too low for both connections and the log.
    #[error(
        "the open file limit is {allowed}, but this node needs at least {LEAST_FILES}; raise the limit (`ulimit -n`, \
         or LimitNOFILE in its systemd unit)"
    )]
    OpenFiles {
        /// The limit.
        allowed: RawFd,
    },
    /// The data directory can't be used.
    #[error("cannot use the data directory")]
    Storage(#[from] StorageError),
    /// A port cannot be bound.
    #[error("cannot listen on {address} for {what}: is another process using it?")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// What the port serves.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The data directory belongs to a node of another name.
    #[error(
        "the data directory belongs to node {found:?}, but this node is named {wanted:?}; correct the directory or \
         --name"
    )]
    Name {
        /// The name in the data directory.
        found: String,
        /// The configured name.
        wanted: String,
    },
    /// Its certificates are missing or unusable.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// Raft did not start.
    #[error("cannot start the node")]
    Start(#[from] StartError),
    /// The node cannot form or join its cluster.
    #[error("the node cannot join its cluster")]
    Bootstrap(#[from] BootstrapError),
    /// The secrets key file is unreadable or invalid.
    #[error(transparent)]
    SecretsKey(#[from] KeyFileError),
    /// A fault occurred while the node was running.
    #[error("the node stopped because of a fault: {0}")]
    Fault(String),
}

/// The runtimes besides the calling one, which runs Raft, its peers and the decider.
#[derive(Clone, Copy)]
struct Runtimes<'a> {
    /// Serves clients and agents, and runs the tasks that work for them.
    api: &'a Handle,
    /// Serves multiplexed writes.
    writes: &'a Handle,
}

struct Listeners {
    api: Listener,
    peer: Listener,
    /// `None` in the simulator.
    http: Option<TcpListener>,
}

async fn listen(on: &Handle, address: SocketAddr, what: &'static str) -> Result<TcpListener, ServerError> {
    let bound = on.spawn(sandkeeper_transport::bind(address)).await;
    bound.map_err(io::Error::other).flatten().map_err(|source| ServerError::Listen { address, what, source })
}

/// Replaces port 0 in an advertised address with the port that the kernel chose for the listener.
fn advertise_bound_port(advertised: &mut String, listener: &TcpListener) {
    if let Some(host) = advertised.strip_suffix(":0")
        && let Ok(bound) = listener.local_addr()
    {
        *advertised = format!("{host}:{}", bound.port());
    }
}

fn open_disk(config: &Config, memory: Option<&MemoryDisk>) -> Result<(DataDirLock, Disk), ServerError> {
    let lock = DataDirLock::acquire(&config.data_dir)?;
    warn_if_shared(&config.data_dir);
    let identity = match NodeIdentity::load(&config.data_dir)? {
        Some(identity) if identity.name != config.name => {
            return Err(ServerError::Name { found: identity.name, wanted: config.name.clone() });
        }
        Some(identity) => identity,
        // A node writes its identity first, and a restore writes it last.
        None if LogStore::is_there(&config.data_dir.join("log")) => {
            let what = "it is missing, but a log exists: either a `cluster restore` was interrupted (empty the \
                 directory and restore again), or the directory is damaged (replace the node)";
            let path = config.data_dir.join(identity::FILE);
            return Err(StorageError::Identity { path, what: what.to_owned() }.into());
        }
        None => {
            let node_id = rand::random_range(1..=u64::MAX);
            NodeIdentity { node_id, cluster_id: None, name: config.name.clone() }
        }
    };
    // This also adds the checksum to an identity of an older version.
    identity.save(&config.data_dir)?;
    let log_dir = config.data_dir.join("log");
    // The log holds the node's votes and acknowledgements. Without it, the node would act as if it had made none.
    if identity.cluster_id.is_some() && memory.is_none() && !LogStore::is_there(&log_dir) {
        let what = "it is missing, but this node was a cluster member (check that its disk is mounted)";
        return Err(
            StorageError::CorruptLog { dir: log_dir, key: "vote".to_owned(), what: what.to_owned() }.into()
        );
    }
    let log = match memory {
        Some(disk) => LogStore::in_memory(disk, &log_dir),
        None => LogStore::open(&log_dir, LogOptions::default())?,
    };
    let snapshots = SnapshotStore::open(&config.data_dir.join("snapshots"))?;
    // A node that has only waited for its peers is still new.
    let is_new = identity.cluster_id.is_none() && log.reader().last_index().is_none();
    let security = NodeSecurity::open(config, is_new)?;
    let space = DiskSpace::open(&config.name, &config.data_dir, config.disk_low_water)?;
    Ok((lock, Disk { identity, log, snapshots, space, security }))
}

/// Runs a control node until it is cancelled, or has to stop.
///
/// # Errors
/// If it can't start, or a fault stops it. Cancellation is not an error.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, Result<(), ServerError>> {
    // Boxed, so that the future is compiled in this crate and not again in the binary.
    Box::pin(serve(config, cancel))
}

/// Like [`run`], on the calling runtime alone, with a simulator's ports and log disk.
#[doc(hidden)]
pub fn simulate(
    config: Config,
    [api, peer]: [Listener; 2],
    log: MemoryDisk,
    cancel: CancellationToken,
) -> BoxFuture<'static, Result<(), ServerError>> {
    Box::pin(async move {
        let listeners = Listeners { api, peer, http: None };
        let runtime = Handle::current();
        let runtimes = Runtimes { api: &runtime, writes: &runtime };
        run_parts(config, listeners, Some(log), None, runtimes, cancel).await
    })
}

async fn serve(mut config: Config, cancel: CancellationToken) -> Result<(), ServerError> {
    let allowed = open_files().map_err(|error| ServerError::Fault(error.to_string()))?;
    if allowed < LEAST_FILES {
        return Err(ServerError::OpenFiles { allowed });
    }
    let api_runtime = ApiRuntime::start("front").map_err(ServerError::Threads)?;
    let writes_runtime = ApiRuntime::start("writes").map_err(ServerError::Threads)?;
    // Bind first, so that two nodes on one machine detect the conflict before touching the disk.
    // Each port is bound on the runtime that serves it.
    let api = listen(api_runtime.handle(), config.listen_api, "clients and agents").await?;
    let peer = listen(&Handle::current(), config.listen_peer, "peers").await?;
    let http = listen(api_runtime.handle(), config.listen_http, "metrics and health").await?;
    advertise_bound_port(&mut config.advertise_api, &api);
    advertise_bound_port(&mut config.advertise_peer, &peer);
    let starting = http::starting(&http, api_runtime.handle()).map_err(|source| ServerError::Listen {
        address: config.listen_http,
        what: "health",
        source,
    })?;
    let listeners = Listeners { api: Listener::Tcp(api), peer: Listener::Tcp(peer), http: Some(http) };
    let runtimes = Runtimes { api: api_runtime.handle(), writes: writes_runtime.handle() };
    run_parts(config, listeners, None, Some(starting), runtimes, cancel).await
}

/// Opens the disk and runs the node. `starting` is dropped once Raft runs.
async fn run_parts(
    config: Config,
    listeners: Listeners,
    memory: Option<MemoryDisk>,
    starting: Option<DropGuard>,
    runtimes: Runtimes<'_>,
    cancel: CancellationToken,
) -> Result<(), ServerError> {
    let secrets = Secrets::load(&config).await?;
    let for_disk = config.clone();
    let opened = try_blocking(move || open_disk(&for_disk, memory.as_ref())).await;
    let (lock, disk) = opened.map_err(|error| ServerError::Fault(error.to_string()))??;
    let log = disk.log.clone();
    let raft = RaftNode::start(&config, disk).await?;
    info!(name = %config.name, node_id = raft.local().node_id, data_dir = %config.data_dir.display(), "started");
    drop(starting);

    let parts = Parts::start(&config, &raft, listeners, log, secrets, runtimes);
    let ended = parts.watch(&config, &raft, &cancel).await;
    info!("this node is shutting down");
    let stopped = parts.stop(&raft).await;
    drop(lock);
    // The cause of the stop is more informative than the log error that follows from it.
    ended?;
    Ok(stopped?)
}

/// The running parts of a node.
struct Parts {
    /// Ends callers' and agents' streams, and whatever serves them.
    stop_api: CancellationToken,
    /// Ends the decider and what serves peers.
    stop_core: CancellationToken,
    tasks: TaskTracker,
    servers: tokio::sync::Mutex<Servers>,
}

impl Parts {
    /// Starts everything but Raft, which runs already. The servers start last, when all that they call runs.
    fn start(
        config: &Config,
        raft: &RaftNode,
        listeners: Listeners,
        log: LogStore,
        secrets: Secrets,
        runtimes: Runtimes<'_>,
    ) -> Self {
        let stop_api = CancellationToken::new();
        let stop_core = CancellationToken::new();
        let tasks = TaskTracker::new();
        let mut servers = JoinSet::new();
        let (queue, queued) = decider::queue();
        let queued = queued.fed_by(runtimes.api).fed_by(runtimes.writes).paced_by(runtimes.api);
        let node = Assembly {
            config,
            raft,
            api_runtime: runtimes.api,
            stop_api: &stop_api,
            stop_core: &stop_core,
            tasks: &tasks,
            metrics: Arc::new(Metrics::new()),
            commands: Commands::new(queue.clone(), raft.clone(), stop_api.clone(), tasks.clone()),
            knowledge: LeaderKnowledge::new(config.placement),
            clocks: Clocks::default(),
            sessions: Sessions::new(config.max_tunnels),
            secrets,
            waiters: Waiters::default(),
            volume_waiters: Waiters::default(),
        };

        let forwarder = Arc::new(CommandForwarder::new(queue.clone(), stop_core.clone(), tasks.clone()));
        let searcher = services::Searcher::new(raft, runtimes.api.clone());
        let peers = PeerApi::new(raft.clone(), forwarder, Arc::new(searcher.clone()))
            .with_bounds(config.upload_timeout, node.metrics.ingress.clone())
            .with_silence(Arc::new(node.sessions.clone()));
        node.start_decider(queued, &mut servers);
        node.start_upkeep();
        let gate = node.start_agent_gate();
        node.start_followers_of_the_state();
        let pacer = node.start_link_probes();
        let api = node.api(pacer, searcher);
        node.start_backups(&api);

        let list_pages = services::PeerPages { api: api.clone(), threads: runtimes.api.clone() };
        let peers = peers.with_pages(Arc::new(list_pages)).serve_on(listeners.peer, stop_core.clone());
        servers.spawn(async move { peers.await.map_err(|error| format!("serving peers failed: {error}")) });

        let clients =
            services::serve_with_runtime(listeners.api, api, gate, runtimes.writes.clone(), stop_api.clone());
        let clients =
            async move { clients.await.map_err(|error| format!("serving clients failed: {error}")) };
        servers.spawn_on(clients, runtimes.api);

        if let Some(listener) = listeners.http {
            let pages = http::Pages {
                raft: raft.clone(),
                sessions: node.sessions,
                metrics: node.metrics,
                log,
                queue,
                upload_timeout: config.upload_timeout,
            };
            let served = http::serve(listener, pages, stop_api.clone());
            let served = async move { served.await.map_err(|error| format!("serving HTTP failed: {error}")) };
            servers.spawn_on(served, runtimes.api);
        }
        Self { stop_api, stop_core, tasks, servers: tokio::sync::Mutex::new(servers) }
    }

    /// Joins the cluster, and waits until the node is cancelled or fails.
    async fn watch(
        &self,
        config: &Config,
        raft: &RaftNode,
        cancel: &CancellationToken,
    ) -> Result<(), ServerError> {
        let enter = async {
            bootstrap::enter(raft, &config.join).await?;
            bootstrap::announce_addresses(raft).await?;
            bootstrap::complete_join(raft).await?;
            // The node has joined, so this branch never completes.
            std::future::pending::<Result<(), BootstrapError>>().await
        };
        let mut servers = self.servers.lock().await;
        tokio::select! {
            () = cancel.cancelled() => Ok(()),
            entered = enter => entered.map_err(ServerError::from),
            error = bootstrap::locate_members(raft, &config.join) => Err(error.into()),
            reason = raft.fatal() => Err(ServerError::Fault(reason)),
            Some(ended) = servers.join_next() => {
                let reason = match ended {
                    Ok(Ok(())) => "a server stopped unexpectedly".to_owned(),
                    Ok(Err(reason)) => reason,
                    Err(error) => error.to_string(),
                };
                Err(ServerError::Fault(reason))
            }
        }
    }

    /// Transfers leadership first, while everything still runs, so that callers see no outage. Then stops the
    /// streams of callers and agents, Raft and the log, the decider and the peers.
    async fn stop(self, raft: &RaftNode) -> Result<(), StorageError> {
        let deadline = Instant::now() + SHUTDOWN;
        if let Err(reason) = raft.hand_over(Instant::now() + HAND_OVER).await {
            info!(%reason, "leadership transfer failed");
        }
        self.stop_api.cancel();
        let stopped = raft.shutdown(deadline).await;
        self.stop_core.cancel();
        self.tasks.close();
        let mut servers = self.servers.into_inner();
        let ends = async {
            self.tasks.wait().await;
            while servers.join_next().await.is_some() {}
        };
        if tokio::time::timeout_at(deadline, ends).await.is_err() {
            warn!("some tasks did not stop in time and were aborted");
        }
        stopped
    }
}
