//! One agent: recovery at start, the event loop, and shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::future::OptionFuture;
use sandkeeper_agent_activity::Activity;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ledger::Ledger;
use sandkeeper_agent_base::spec::{EgressPlan, NetworkMode};
use sandkeeper_agent_base::table::{Kill, Phase, Sandbox, Table};
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_agent_jobs::Jobs;
use sandkeeper_agent_runtimes::pressure::{Enclosure, Gauge, Resource};
use sandkeeper_agent_runtimes::readiness::Marks;
use sandkeeper_agent_runtimes::runtime::{Exited, Recovered, Runtime};
use sandkeeper_agent_settings::{AgentConfig, OnPressure, StoreAccess};
use sandkeeper_async::try_blocking;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use sandkeeper_telemetry::trace::Span;
use sandkeeper_vocabulary::capabilities::RESERVATIONS;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::control_nodes::ControlNodes;
use crate::error::AgentError;
use crate::essential::supervise;
use crate::execute::{Executor, Parts};
use crate::mailbox::{self, Message};
use crate::overcommit::Watcher;
use crate::plan::{Action, Fence, Input, State, plan};
use crate::pressure::Monitor;
use crate::session::{self, AgentStatus, Sessions};
use crate::store_relay::StoreRelay;
use crate::wire;

/// The most messages that the loop handles before it reports to the leader.
const MAX_BATCH: usize = 256;
/// The longest sleep while a sandbox has a deadline. Timers stop while the host is suspended, but deadlines do not.
const LONGEST_SLEEP: Duration = Duration::from_secs(1);
/// The interval between scans for leftovers.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// How long shutdown waits for runtime calls in progress.
const FINISH_DEADLINE: Duration = Duration::from_secs(5);

pub async fn open_ledger(config: &AgentConfig) -> Result<Ledger, AgentError> {
    let data_dir = config.data_dir.clone();
    let agent_id = config.agent_id.clone();
    match try_blocking(move || Ledger::open(&data_dir, &agent_id)).await {
        Ok(result) => Ok(result?),
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Runs one agent on `runtime` until `token` is cancelled or a fatal error occurs.
pub fn drive(
    config: AgentConfig,
    ledger: Ledger,
    runtime: Arc<dyn Runtime>,
    exited: mpsc::Receiver<Exited>,
    control_nodes: ControlNodes,
    token: CancellationToken,
) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxing compiles the future in this crate, and not in each caller's.
    Box::pin(run(config, ledger, runtime, exited, control_nodes, token))
}

async fn run(
    config: AgentConfig,
    ledger: Ledger,
    runtime: Arc<dyn Runtime>,
    exited: mpsc::Receiver<Exited>,
    control_nodes: ControlNodes,
    token: CancellationToken,
) -> Result<(), AgentError> {
    let mut state = first_state(&config, &ledger);
    let marks = Marks::new(&config.data_dir);
    let probes = resume(&mut state.table, runtime.recover().await?, &marks).await?;
    runtime.volumes().recovered();
    tracing::info!(
        agent_id = config.agent_id,
        start = state.fence.incarnation.start,
        term = state.fence.term,
        sandboxes = state.table.len(),
        "agent started"
    );
    let (agent_status, status_receiver) = watch::channel(AgentStatus::new(&state));
    let cluster = ClusterClient::new(control_nodes.directory.subscribe(), control_nodes.connections.dialer());
    if let Some(images) = runtime.images() {
        images.connect(cluster.clone());
        images.load_on_demand(&config.data_dir, token.clone()).await;
    }
    if config.volumes.store_access == StoreAccess::Relay
        && let Some(volumes) = runtime.volumes().manager()
    {
        volumes.relay_through(Arc::new(StoreRelay::new(config.agent_id.clone(), cluster.clone())));
    }
    let jobs = Arc::new(Jobs::open(&config, cluster).await);
    let activity = Activity::open(&config, &runtime).await;
    let (sender, mailbox) = mpsc::channel(mailbox::CAPACITY);
    let sessions = Arc::new(Sessions::new(
        &config,
        &state.fence.incarnation,
        status_receiver.clone(),
        sender.clone(),
        control_nodes.connections,
        control_nodes.directory,
        &*runtime,
    ));
    let mut executor = Executor::new(Parts {
        state,
        runtime: Arc::clone(&runtime),
        ledger,
        agent_status,
        mailbox: sender.clone(),
        token: token.clone(),
        host: config.host.clone(),
        grace: config.terminate_grace,
        max_tunnels: config.max_tunnels,
        marks,
        activity: activity.clone(),
        jobs: Arc::clone(&jobs),
    });
    executor.perform(probes).await?;
    for sandbox_id in runtime.frozen().await {
        let actions = plan(&executor.state, &Input::FoundFrozen { sandbox_id }, BootTime::now());
        executor.perform(actions).await?;
    }
    let mut session_manager = JoinSet::new();
    let mut tasks = JoinSet::new();
    if config.on_pressure != OnPressure::Ignore {
        for gauge in Gauge::all(&*runtime) {
            let monitor = Monitor {
                gauge,
                evicts: config.on_pressure == OnPressure::Evict,
                runtime: Arc::clone(&runtime),
                jobs: Arc::clone(&jobs),
                activity: activity.clone(),
                mailbox: sender.clone(),
                pressure: sessions.pressure.clone(),
            };
            tasks.spawn(token.clone().run_until_cancelled_owned(monitor.run()).map(drop).boxed());
        }
    }
    if let Some(watcher) = overcommit_watcher(&config, &runtime, sender, status_receiver, &sessions) {
        tasks.spawn(token.clone().run_until_cancelled_owned(watcher.run()).map(drop).boxed());
    }
    session_manager.spawn(session::keep(sessions, token.clone()));
    tasks.spawn(sweep(Arc::clone(&runtime), token.clone()));
    if let Some(lease) = runtime.lease() {
        tasks.spawn(lease.keep(token.clone()));
    }
    if let Some(images) = runtime.images() {
        tasks.spawn(images.clone().keep_prefetching(token.clone()));
        tasks.spawn(images.clone().keep_indexing(token.clone()).boxed());
        tasks.spawn(images.keep_list(token.clone()));
    }
    let mut agent = Loop { executor, runtime: Arc::clone(&runtime), mailbox, exited };
    // The loop may be blocked on a hung disk.
    let too_late = async {
        token.cancelled().await;
        sleep(FINISH_DEADLINE).await;
    };
    let result = tokio::select! {
        result = supervise(&mut session_manager, supervise(&mut tasks, Box::pin(agent.run(&token)))) => result,
        () = too_late => Ok(()),
    };
    token.cancel();
    agent.close(session_manager).await;
    let rest = async {
        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a background task failed");
            }
        }
        runtime.release().await;
        if let Some(volumes) = runtime.volumes().manager() {
            volumes.shutdown().await;
        }
    };
    if timeout(FINISH_DEADLINE, rest).await.is_err() {
        tracing::warn!("shutdown timed out before all background tasks finished; the disk may be hung");
    }
    result
}

/// `None`: the runtime reserves every limit in full, or has no workloads.
fn overcommit_watcher(
    config: &AgentConfig,
    runtime: &Arc<dyn Runtime>,
    mailbox: mpsc::Sender<Message>,
    status: watch::Receiver<AgentStatus>,
    sessions: &Sessions,
) -> Option<Watcher> {
    if !runtime.features().iter().any(|feature| feature == RESERVATIONS) {
        return None;
    }
    let gauge = Gauge::all(&**runtime).into_iter().find(|gauge| gauge.resource == Resource::Memory)?;
    Some(Watcher {
        enclosure: Arc::new(Enclosure::new(&gauge, config)),
        gauge,
        reports: config.on_pressure != OnPressure::Ignore,
        evicts: config.on_pressure == OnPressure::Evict,
        runtime: Arc::clone(runtime),
        mailbox,
        status,
        load: sessions.load.clone(),
    })
}

/// The janitor: removes leftovers of unknown sandboxes, at start and then periodically.
async fn sweep(runtime: Arc<dyn Runtime>, token: CancellationToken) {
    let mut total = 0;
    loop {
        match token.run_until_cancelled(runtime.sweep()).await {
            None => return,
            Some(Ok(swept)) if swept.is_empty() => {}
            Some(Ok(swept)) => {
                total += swept.count();
                tracing::warn!(total, "removed leftovers of unknown sandboxes: {swept}");
            }
            Some(Err(fault)) => {
                tracing::error!(fault = fault.with_causes(), "cannot scan for leftovers; will retry");
            }
        }
        if token.run_until_cancelled(sleep(SWEEP_INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// Adds the recovered sandboxes to the table. Returns probes for those that have not been ready yet.
async fn resume(
    table: &mut Table,
    recovered: Vec<Recovered>,
    marks: &Marks,
) -> Result<Vec<Action>, AgentError> {
    if planted(Bug::AgentFromZero) {
        return Ok(Vec::new());
    }
    let specs = recovered.iter().map(|sandbox| &sandbox.order.spec);
    let generations = specs.map(|spec| (spec.sandbox_id.clone(), spec.generation)).collect();
    let marks = marks.clone();
    let ready = try_blocking(move || marks.recover(&generations)).await;
    let ready = ready.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    let mut probes = Vec::new();
    for Recovered { order, mut phase, expired, lease_over, evicted } in recovered {
        let unready = order.spec.readiness.is_some() && !ready.contains(&order.spec.sandbox_id);
        let mut sandbox = Sandbox::starting(order.clone(), BootTime::now());
        // Its rules may have changed since its start, and their secrets were only in memory.
        if order.spec.network != NetworkMode::Host {
            sandbox.egress.enforced = EgressPlan::UNKNOWN;
        }
        if unready && phase == Phase::Running {
            phase = Phase::Probing;
            probes.push(Action::Probe { order, until: sandbox.start_by });
        }
        let kill = evicted.then_some(Kill::Evicted);
        table.put(Sandbox { guarded: sandbox.order.lease, phase, expired, lease_over, kill, ..sandbox });
    }
    Ok(probes)
}

fn first_state(config: &AgentConfig, ledger: &Ledger) -> State {
    State {
        fence: Fence {
            incarnation: ledger.incarnation(),
            cluster_id: ledger.cluster_id().map(str::to_owned),
            term: ledger.term(),
            obeyed: 0,
            sessions: BTreeMap::new(),
            former: ledger.former(),
        },
        table: Table::default(),
        capacity: config.capacity,
    }
}

/// The event loop. Only it changes the state.
struct Loop {
    executor: Executor,
    runtime: Arc<dyn Runtime>,
    mailbox: mpsc::Receiver<Message>,
    exited: mpsc::Receiver<Exited>,
}

impl Loop {
    async fn run(&mut self, token: &CancellationToken) -> Result<(), AgentError> {
        let mut messages = Vec::with_capacity(MAX_BATCH);
        loop {
            let sleep = self.time_to_deadline();
            let reports_due = OptionFuture::from(self.executor.reports_due.map(sleep_until));
            tokio::select! {
                () = token.cancelled() => return Ok(()),
                _ = self.mailbox.recv_many(&mut messages, MAX_BATCH) => {
                    // Exits come first, or the exit of one generation could be handled after the next has started.
                    while let Ok(exited) = self.exited.try_recv() {
                        self.handle_exit(exited).await?;
                    }
                    for message in messages.drain(..) {
                        self.handle_message(message).await?;
                    }
                }
                Some(exited) = self.exited.recv() => self.handle_exit(exited).await?,
                () = self.executor.volumes_changed() => {}
                Some(()) = reports_due => {}
                () = tokio::time::sleep(sleep.unwrap_or_default()), if sleep.is_some() => {
                    self.plan(Input::Tick, BootTime::now()).await?;
                }
            }
            self.executor.flush();
        }
    }

    async fn handle_exit(&mut self, Exited { sandbox_id, exit }: Exited) -> Result<(), AgentError> {
        self.plan(Input::Exited { sandbox_id, exit }, BootTime::now()).await
    }

    fn time_to_deadline(&self) -> Option<Duration> {
        let deadline = self.executor.state.table.next_deadline()?;
        Some(BootTime::now().until(deadline).min(LONGEST_SLEEP))
    }

    async fn plan(&mut self, input: Input, now: BootTime) -> Result<(), AgentError> {
        let actions = plan(&self.executor.state, &input, now);
        self.executor.perform(actions).await
    }

    async fn handle_message(&mut self, message: Message) -> Result<(), AgentError> {
        let now = BootTime::now();
        match message {
            Message::Opened { session, link } => {
                self.executor.link(session, link);
                self.plan(Input::Opened { session }, now).await
            }
            Message::Closed { session } => self.plan(Input::Closed { session }, now).await,
            Message::Rejected { server, reason, duplicate, registered_start } => {
                self.executor.raise_start(registered_start).await?;
                if duplicate {
                    self.executor.mark_duplicate(reason.clone()).await?;
                }
                Err(AgentError::SentAway { server, reason })
            }
            Message::Runtime(input) => self.plan(input, now).await,
            Message::Residents(response) => {
                // The monitor stops at shutdown.
                let _ = response.send(self.executor.residents());
                Ok(())
            }
            Message::Evict { sandbox, reason, discards, done } => {
                let sandbox_id = sandbox.sandbox_id.clone();
                let generation = sandbox.generation;
                self.plan(Input::Evict { sandbox_id, generation, reason }, now).await?;
                self.executor.evict(&sandbox, discards, done);
                Ok(())
            }
            Message::Server { session, message, received, heard } => {
                self.handle_server_message(session, *message, received, heard).await
            }
        }
    }

    async fn handle_server_message(
        &mut self,
        session: u64,
        message: v1::ServerMessage,
        received: BootTime,
        heard: Option<BootTime>,
    ) -> Result<(), AgentError> {
        use v1::server_message::Body;
        match message.body {
            Some(Body::Welcome(welcome)) => {
                let v1::Welcome { cluster_id, predecessor_id, .. } = welcome;
                self.plan(Input::Welcome { session, cluster_id, predecessor_id }, received).await
            }
            Some(Body::Ping(ping)) => {
                self.executor.pong(session, &ping);
                Ok(())
            }
            Some(Body::Prefetch(prefetch)) => {
                if let Some(images) = self.runtime.images() {
                    images.prefetch(prefetch.images);
                }
                Ok(())
            }
            Some(Body::IndexImages(assigned)) => {
                if let Some(images) = self.runtime.images() {
                    images.index(assigned);
                }
                Ok(())
            }
            Some(Body::OpenTunnel(request)) => {
                self.executor.open_tunnel(session, request);
                Ok(())
            }
            _ => {
                // Only a welcomed session is obeyed, so the cluster is known.
                let cluster_id = self.executor.state.fence.cluster_id.clone().unwrap_or_default();
                let cause = match &message.body {
                    Some(Body::Create(create)) => Span::from_traceparent(&create.traceparent),
                    _ => Span::default(),
                };
                let Some(mut command) = wire::command(session, message, received, heard, cluster_id) else {
                    return Ok(());
                };
                command.body.check_admission(|spec| self.runtime.admit(spec));
                cause.scope(self.plan(Input::Command(command), received)).await
            }
        }
    }

    /// Stops everything that the loop started. The mailbox is drained meanwhile, so that no sender blocks.
    async fn close(self, mut session_manager: JoinSet<()>) {
        let Self { executor, mut mailbox, exited, .. } = self;
        drop(exited);
        let finish = async {
            if let Some(Err(error)) = session_manager.join_next().await {
                tracing::error!(%error, "the session manager failed");
            }
            executor.finish(FINISH_DEADLINE).await;
        };
        tokio::select! {
            () = finish => {}
            () = async { while mailbox.recv().await.is_some() {} std::future::pending().await } => {}
        }
    }
}
