//! The agent as a whole: its start, its one loop, its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::boottime::BootTime;
use crate::config::{self, AgentConfig, RuntimeConfig};
use crate::error::AgentError;
use crate::execute::{Executor, Parts};
use crate::ledger::Ledger;
use crate::mailbox::{self, Message};
use crate::plan::{Action, Fence, Input, State, plan};
use crate::readiness::Marks;
use crate::runtime::containerd::ContainerdRuntime;
use crate::runtime::process::ProcessRuntime;
use crate::runtime::{Exited, Recovered, Runtime};
use crate::session::{self, Connections, Directory, Sessions, Standing};
use crate::table::{Phase, Sandbox, Table};
use crate::{simulated, wire};

/// How many messages the loop takes before it tells the leader what is new.
const BATCH: usize = 256;
/// How many exits wait at most for the loop.
const EXITS: usize = 256;
/// The longest that the loop sleeps while a sandbox has a deadline: timers stand still while the machine is suspended,
/// and deadlines do not.
const LONGEST_SLEEP: Duration = Duration::from_secs(1);
/// How often the janitor looks around.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// How long an agent that ends waits for runtime calls that are under way.
const FINISH_DEADLINE: Duration = Duration::from_secs(5);

/// Runs the agent until `token` is cancelled (then `Ok`), or until it can't go on. Sandboxes run on.
pub fn run(config: AgentConfig, token: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    // In a box, so that all that it is made of is compiled here, and not once more with the program.
    Box::pin(serve(config, token))
}

async fn serve(config: AgentConfig, token: CancellationToken) -> Result<(), AgentError> {
    config::check(&config)?;
    let (exits, exited) = mpsc::channel(EXITS);
    let (data_dir, agent_id, grace) = (&config.data_dir, &config.agent_id, config.terminate_grace);
    match config.runtime.clone() {
        RuntimeConfig::Simulated(_) => simulated::run(config, token).await,
        RuntimeConfig::Process(process) => {
            let ledger = open_ledger(&config).await?;
            let runtime =
                ProcessRuntime::open(data_dir, agent_id, process, &config.network, grace, exits).await?;
            run_one(config, ledger, runtime, exited, token).await
        }
        RuntimeConfig::Containerd(containerd) => {
            let ledger = open_ledger(&config).await?;
            let opening =
                ContainerdRuntime::open(data_dir, agent_id, containerd, &config.network, grace, exits);
            // It may wait long for containerd.
            let Some(runtime) = token.run_until_cancelled(opening).await.transpose()? else { return Ok(()) };
            run_one(config, ledger, runtime, exited, token).await
        }
    }
}

/// Runs the only agent of this process.
async fn run_one<R: Runtime>(
    config: AgentConfig,
    ledger: Ledger,
    runtime: R,
    exited: mpsc::Receiver<Exited>,
    token: CancellationToken,
) -> Result<(), AgentError> {
    let (directory, look_up) = Directory::new(config.servers.clone(), token.child_token());
    let looking = tokio::spawn(look_up);
    let network =
        Network { connections: Arc::new(Connections::new(session::STREAMS_PER_CONNECTION)), directory };
    let result = drive(config, ledger, runtime, exited, network, token.child_token()).await;
    looking.abort();
    result
}

/// What all agents of a process share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) connections: Arc<Connections>,
    pub(crate) directory: Directory,
}

pub(crate) async fn open_ledger(config: &AgentConfig) -> Result<Ledger, AgentError> {
    let (data_dir, agent_id) = (config.data_dir.clone(), config.agent_id.clone());
    match tokio::task::spawn_blocking(move || Ledger::open(&data_dir, &agent_id)).await {
        Ok(result) => Ok(result?),
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Runs one agent with its runtime, until `token` is cancelled or it can't go on.
pub(crate) async fn drive<R: Runtime>(
    config: AgentConfig,
    ledger: Ledger,
    runtime: R,
    exited: mpsc::Receiver<Exited>,
    network: Network,
    token: CancellationToken,
) -> Result<(), AgentError> {
    let runtime = Arc::new(runtime);
    let mut state = first_state(&config, &ledger);
    let marks = Marks::new(&config.data_dir);
    let probed = take_up(&mut state.table, runtime.recover().await?, &marks).await?;
    tracing::info!(
        agent_id = config.agent_id,
        start = state.fence.incarnation.start,
        term = state.fence.term,
        sandboxes = state.table.len(),
        "agent started"
    );
    let (standing, standing_seen) = watch::channel(Standing {
        cluster_id: state.fence.cluster_id.clone().unwrap_or_default(),
        term: state.fence.term,
        used: state.table.used(),
        leased: state.table.is_leased(),
    });
    let (sender, mailbox) = mpsc::channel(mailbox::CAPACITY);
    let sessions = Arc::new(Sessions::new(
        &config,
        &state.fence.incarnation,
        standing_seen,
        sender.clone(),
        network.connections,
        network.directory,
        &*runtime,
    ));
    let mut executor = Executor::new(Parts {
        state,
        runtime: Arc::clone(&runtime),
        ledger,
        standing,
        mailbox: sender,
        token: token.clone(),
        host: config.host,
        grace: config.terminate_grace,
        marks,
    });
    executor.perform(probed).await?;
    let keeper = tokio::spawn(session::keep(sessions, token.clone()));
    let lease = runtime.lease().map(|lease| tokio::spawn(lease.keep(token.clone())));
    let janitor = tokio::spawn(sweep(Arc::clone(&runtime), token.clone()));
    let images = runtime.images().map(|images| tokio::spawn(images.keep_list(token.clone())));
    let mut agent = Loop { executor, runtime: Arc::clone(&runtime), mailbox, exited };
    // It may wait for a disk that hangs.
    let too_late = async {
        token.cancelled().await;
        sleep(FINISH_DEADLINE).await;
    };
    let result = tokio::select! {
        result = agent.run(&token) => result,
        () = too_late => Ok(()),
    };
    token.cancel();
    agent.close(keeper).await;
    let rest = async {
        for (task, what) in [(lease, "lease"), (images, "list of images")] {
            if let Some(task) = task
                && let Err(error) = task.await
            {
                tracing::error!(%error, "the keeper of the {what} failed");
            }
        }
        if let Err(error) = janitor.await {
            tracing::error!(%error, "the janitor failed");
        }
        runtime.release().await;
    };
    if timeout(FINISH_DEADLINE, rest).await.is_err() {
        tracing::warn!("not all of the agent's work ended in time: does its disk hang?");
    }
    result
}

/// The janitor: removes what is left of sandboxes that this agent does not know, at once and then each minute.
async fn sweep(runtime: Arc<impl Runtime>, token: CancellationToken) {
    let mut total = 0;
    loop {
        match token.run_until_cancelled(runtime.sweep()).await {
            None => return,
            Some(Ok(swept)) if swept.is_empty() => {}
            Some(Ok(swept)) => {
                total += swept.count();
                tracing::warn!(total, "removed what was left of unknown sandboxes: {swept}");
            }
            Some(Err(fault)) => {
                tracing::error!(
                    fault = fault.with_causes(),
                    "can't look for what is left over; trying again later"
                );
            }
        }
        if token.run_until_cancelled(sleep(SWEEP_INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// Puts what the runtime has found into the table. What has not been ready yet is probed on.
async fn take_up(
    table: &mut Table,
    recovered: Vec<Recovered>,
    marks: &Marks,
) -> Result<Vec<Action>, AgentError> {
    if planted(Bug::AgentFromZero) {
        return Ok(Vec::new());
    }
    let there = |one: &Recovered| (one.order.spec.sandbox_id.clone(), one.order.spec.generation);
    let there = recovered.iter().map(there).collect();
    let marks = marks.clone();
    let ready = tokio::task::spawn_blocking(move || marks.take_stock(&there)).await;
    let ready = ready.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    let mut probed = Vec::new();
    for Recovered { order, phase, expired, lease_over } in recovered {
        let unready = order.spec.readiness.is_some() && !ready.contains(&order.spec.sandbox_id);
        let sandbox = Sandbox::starting(order.clone(), BootTime::now());
        let mut phase = phase;
        if unready && phase == Phase::Running {
            phase = Phase::Probing;
            probed.push(Action::Probe { order, until: sandbox.start_by });
        }
        table.put(Sandbox { guarded: sandbox.order.lease, phase, expired, lease_over, ..sandbox });
    }
    Ok(probed)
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

/// The one loop. It alone changes the state.
struct Loop<R> {
    executor: Executor<R>,
    runtime: Arc<R>,
    mailbox: mpsc::Receiver<Message>,
    exited: mpsc::Receiver<Exited>,
}

impl<R: Runtime> Loop<R> {
    async fn run(&mut self, token: &CancellationToken) -> Result<(), AgentError> {
        let mut messages = Vec::with_capacity(BATCH);
        loop {
            let sleep = self.time_to_deadline();
            tokio::select! {
                () = token.cancelled() => return Ok(()),
                _ = self.mailbox.recv_many(&mut messages, BATCH) => {
                    // First: else the end of one generation could be heard after the next has begun.
                    while let Ok(exited) = self.exited.try_recv() {
                        self.hear_exit(exited).await?;
                    }
                    for message in messages.drain(..) {
                        self.take(message).await?;
                    }
                }
                Some(exited) = self.exited.recv() => self.hear_exit(exited).await?,
                () = tokio::time::sleep(sleep.unwrap_or_default()), if sleep.is_some() => {
                    self.plan(Input::Tick, BootTime::now()).await?;
                }
            }
            self.executor.flush();
        }
    }

    async fn hear_exit(&mut self, Exited { sandbox_id, exit }: Exited) -> Result<(), AgentError> {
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

    async fn take(&mut self, message: Message) -> Result<(), AgentError> {
        let now = BootTime::now();
        match message {
            Message::Opened { session, link } => {
                self.executor.link(session, link);
                self.plan(Input::Opened { session }, now).await
            }
            Message::Closed { session } => self.plan(Input::Closed { session }, now).await,
            Message::SentAway { server, reason } => Err(AgentError::SentAway { server, reason }),
            Message::Runtime(input) => self.plan(input, now).await,
            Message::Server { session, message, received, heard } => {
                self.hear(session, *message, received, heard).await
            }
        }
    }

    async fn hear(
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
            Some(Body::OpenTunnel(request)) => {
                self.executor.open_tunnel(session, request);
                Ok(())
            }
            _ => {
                // A session that obeys is welcomed, so the cluster is known.
                let cluster_id = self.executor.state.fence.cluster_id.clone().unwrap_or_default();
                let Some(mut command) = wire::command(session, message, received, heard, cluster_id) else {
                    return Ok(());
                };
                command.body.judge(|spec| self.runtime.admit(spec));
                self.plan(Input::Command(command), received).await
            }
        }
    }

    /// Ends everything that the loop has begun. Its mailbox is emptied meanwhile, so that nobody waits for it.
    async fn close(self, keeper: tokio::task::JoinHandle<()>) {
        let Self { executor, mut mailbox, exited, .. } = self;
        drop(exited);
        let finish = async {
            if let Err(error) = keeper.await {
                tracing::error!(%error, "the keeper of the sessions failed");
            }
            executor.finish(FINISH_DEADLINE).await;
        };
        tokio::select! {
            () = finish => {}
            () = async { while mailbox.recv().await.is_some() {} std::future::pending().await } => {}
        }
    }
}
