//! Performs the actions of a plan: on the state through [`State::apply`], and on everything else here.
//!
//! Only ledger writes are awaited, because later actions depend on them. Runtime calls become tasks whose results return
//! through the mailbox. A failed one is retried until it succeeds: only then does the sandbox match the table, and one
//! workload must not be able to stop the agent. Sending to a control node never waits: a session whose queue is full is
//! closed, and the next session begins with an inventory.

mod create;
mod evict;
mod job;
mod meter;
mod probe;
mod remove;
mod report;
mod resize;
mod shutdown;
mod suspend;
mod tunnels;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sandkeeper_agent_activity::Activity;
use sandkeeper_agent_base::ledger::{Ledger, LedgerError};
use sandkeeper_agent_base::table::{Phase, Sandbox};
use sandkeeper_agent_jobs::Jobs;
use sandkeeper_agent_runtimes::history::Histories;
use sandkeeper_agent_runtimes::readiness::Marks;
use sandkeeper_agent_runtimes::runtime::{LayerId, Runtime, RuntimeFault};
use sandkeeper_async::{Backoff, blocking};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1;
use sandkeeper_transport::shares::Pool;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::job::Job;
use self::meter::Meter;
use self::suspend::Tracked;
use crate::error::AgentError;
use crate::mailbox::{Link, Message};
use crate::plan::{Action, Input, PlanSource, State};
use crate::session::AgentStatus;
use crate::volume_sync::VolumeSync;
use crate::wire;

/// How long runtime calls may continue during shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(4);
/// The initial and maximum backoff after a failed runtime call.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Retries `call` until it succeeds.
async fn retry<F: Future<Output = Result<(), RuntimeFault>>>(
    what: &str,
    sandbox_id: &str,
    call: impl Fn() -> F,
) {
    let mut backoff = Backoff::new(FIRST_RETRY_DELAY, LONGEST_RETRY_DELAY);
    while let Err(fault) = call().await {
        tracing::error!(
            sandbox_id,
            fault = fault.with_causes(),
            "cannot {what}; retrying in {:?}",
            backoff.peek()
        );
        tokio::time::sleep(backoff.advance()).await;
    }
}

/// Performs actions for the event loop.
pub(crate) struct Executor {
    pub(crate) state: State,
    runtime: Arc<dyn Runtime>,
    ledger: Arc<Mutex<Ledger>>,
    links: BTreeMap<u64, Link>,
    /// Generations with changes not yet reported to the leader.
    unreported: BTreeSet<(String, u64)>,
    /// When those must be reported, if they are delayed.
    pub(crate) reports_due: Option<Instant>,
    /// For log readers: cancelled when the sandbox's output ends.
    endings: HashMap<String, CancellationToken>,
    /// Cancels each sandbox's readiness probe.
    probes: HashMap<String, CancellationToken>,
    /// Dropped when a sandbox's readiness probe is no longer repeated.
    repeated_probes: HashMap<String, DropGuard>,
    /// Dropped when a sandbox's generation is gone, so that the retries of a thaw never reach the next one.
    freezes: HashMap<String, DropGuard>,
    /// The last save of each sandbox: cancelled when the call has returned.
    saves: HashMap<String, CancellationToken>,
    /// The sandboxes that have exited because they were saved. Their phase no longer says so at their removal.
    saved: BTreeSet<String>,
    /// Each sandbox's deliveries of a new expiry or lease that are in progress.
    deliveries: HashMap<String, TaskTracker>,
    /// The deletions of each exited sandbox's files that are in progress.
    discards: HashMap<String, TaskTracker>,
    tracked: HashMap<String, Tracked>,
    jobs: HashMap<String, Job>,
    job_host: Arc<Jobs>,
    build_logs: HashMap<String, sandkeeper_builder::Log>,
    histories: Histories,
    activity: Option<Activity>,
    marks: Marks,
    meter: Meter,
    volumes: Option<VolumeSync>,
    agent_status: watch::Sender<AgentStatus>,
    mailbox: mpsc::Sender<Message>,
    tasks: TaskTracker,
    tunnels: Pool,
    tunnel_input: Pool,
    max_tunnels: usize,
    token: CancellationToken,
    host: String,
    grace: Duration,
}

/// The dependencies of an executor.
pub(crate) struct Parts {
    pub(crate) state: State,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) ledger: Ledger,
    pub(crate) agent_status: watch::Sender<AgentStatus>,
    pub(crate) mailbox: mpsc::Sender<Message>,
    pub(crate) token: CancellationToken,
    pub(crate) host: String,
    pub(crate) grace: Duration,
    pub(crate) max_tunnels: usize,
    pub(crate) marks: Marks,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) activity: Option<Activity>,
}

impl Executor {
    pub(crate) fn new(parts: Parts) -> Self {
        let histories = Histories::default();
        let tasks = TaskTracker::new();
        for (_, sandbox) in parts.state.table.iter() {
            histories.observe(sandbox);
        }
        if parts.runtime.runs_workloads() {
            let histories = histories.clone();
            let runtime = Arc::clone(&parts.runtime);
            let token = parts.token.clone();
            tasks.spawn(async move { token.run_until_cancelled(histories.record(&*runtime)).await });
        }
        if let Some(activity) = parts.activity.clone() {
            tasks.spawn(
                parts
                    .token
                    .clone()
                    .run_until_cancelled_owned(activity.keep_sweeping(Arc::clone(&parts.runtime))),
            );
        }
        Self {
            meter: Meter::new(&parts.state, parts.runtime.volumes().manager()),
            state: parts.state,
            volumes: parts.runtime.volumes().manager().cloned().map(VolumeSync::new),
            runtime: parts.runtime,
            ledger: Arc::new(Mutex::new(parts.ledger)),
            links: BTreeMap::new(),
            unreported: BTreeSet::new(),
            reports_due: None,
            endings: HashMap::new(),
            probes: HashMap::new(),
            repeated_probes: HashMap::new(),
            freezes: HashMap::new(),
            saves: HashMap::new(),
            saved: BTreeSet::new(),
            deliveries: HashMap::new(),
            discards: HashMap::new(),
            tracked: HashMap::new(),
            jobs: HashMap::new(),
            job_host: parts.jobs,
            build_logs: HashMap::new(),
            histories,
            activity: parts.activity,
            marks: parts.marks,
            agent_status: parts.agent_status,
            mailbox: parts.mailbox,
            tasks,
            tunnels: sandkeeper_agent_tasks::pool(parts.max_tunnels),
            tunnel_input: sandkeeper_agent_tasks::input::pool(parts.max_tunnels),
            max_tunnels: parts.max_tunnels,
            token: parts.token,
            host: parts.host,
            grace: parts.grace,
        }
    }

    /// Performs `actions` in order. An error skips the rest and stops the agent.
    pub(crate) async fn perform(&mut self, actions: Vec<Action>) -> Result<(), AgentError> {
        for action in actions {
            tracing::debug!(%action);
            match &action {
                // Persist before updating the state.
                Action::Join { cluster_id } => {
                    let cluster_id = cluster_id.clone();
                    self.write_ledger(move |ledger| ledger.join(&cluster_id)).await?;
                }
                Action::Rehome { cluster_id } => {
                    tracing::warn!(cluster_id, "moving this agent and its sandboxes to another cluster");
                    let cluster_id = cluster_id.clone();
                    self.write_ledger(move |ledger| ledger.rehome(&cluster_id)).await?;
                }
                Action::RaiseTerm { term } => {
                    let term = *term;
                    self.write_ledger(move |ledger| ledger.raise_term(term)).await?;
                }
                _ => {}
            }
            self.meter.observe(&self.state.table, &action);
            self.state.apply(&action);
            self.start_side_effects(action);
        }
        Ok(())
    }

    /// Starts the side effects of an action that are not awaited.
    fn start_side_effects(&mut self, action: Action) {
        match action {
            Action::Forget { session } => self.close(session),
            Action::Close { session, reason } => {
                tracing::warn!(session, server = self.server(session), reason, "session closed");
                self.close(session);
            }
            Action::Put(sandbox) => self.follow_change(&sandbox),
            Action::Drop { sandbox_id } => self.forget(&sandbox_id),
            Action::Create(order) => {
                // The previous generation's log has ended.
                self.end_reading(&order.spec.sandbox_id);
                self.freezes.remove(&order.spec.sandbox_id);
                self.create(order);
            }
            Action::GiveUp { sandbox_id } => self.runtime.give_up(&sandbox_id),
            Action::Probe { order, until } => self.probe(&order, until),
            Action::End { sandbox_id, grace } => {
                let runtime = Arc::clone(&self.runtime);
                let grace = grace.unwrap_or(self.grace);
                self.spawn(async move {
                    retry("stop a sandbox", &sandbox_id, || runtime.end(&sandbox_id, grace)).await;
                    None
                });
            }
            Action::Remove { sandbox_id, grace, shut_down } => {
                self.remove(sandbox_id, grace.unwrap_or(self.grace), shut_down)
            }
            Action::Instruct { sandbox_id, expires_at, lease } => {
                self.runtime.instruct(&sandbox_id, expires_at, lease);
                let runtime = Arc::clone(&self.runtime);
                let delivery = self.deliveries.entry(sandbox_id.clone()).or_default().token();
                self.spawn(async move {
                    retry("update a sandbox's shim", &sandbox_id, || runtime.deliver(&sandbox_id)).await;
                    drop(delivery);
                    Some(Input::Instructed { sandbox_id, lease })
                });
            }
            Action::SetFrozen { sandbox_id, generation, frozen } => {
                self.set_frozen(sandbox_id, generation, frozen)
            }
            Action::SetEgress { sandbox_id, generation, plan } => {
                let runtime = Arc::clone(&self.runtime);
                self.spawn(async move {
                    if let Some(networks) = runtime.networks() {
                        let change =
                            || async { Ok(networks.set_egress(&sandbox_id, generation, &plan).await?) };
                        retry("change a sandbox's egress rules", &sandbox_id, change).await;
                    }
                    Some(Input::EgressEnforced { sandbox_id, generation, digest: plan.digest })
                });
            }
            Action::Resize(spec) => self.resize(spec),
            Action::Save { sandbox_id, generation } => self.save(sandbox_id, generation),
            Action::CountIdle { sandbox_id, count } => self.count_idle(sandbox_id, count),
            Action::Adopt { sandbox_id, cluster_id } => {
                let runtime = Arc::clone(&self.runtime);
                self.spawn(async move {
                    retry("label a sandbox", &sandbox_id, || runtime.adopt(&sandbox_id, &cluster_id)).await;
                    Some(Input::Adopted { sandbox_id, cluster_id })
                });
            }
            Action::Report { sandbox_id, generation } => {
                self.unreported.insert((sandbox_id, generation));
            }
            Action::Refuse(refusal) => {
                mark(Mark::CommandRefused);
                tracing::info!(
                    sandbox_id = refusal.sandbox_id, generation = refusal.generation,
                    kind = ?refusal.kind, reason = refusal.reason, "command refused"
                );
                // A refusal names the last processed command. Report the effects of earlier commands first, or the
                // leader would treat unreported sandboxes as absent.
                self.reports_due = Some(Instant::now());
                self.flush();
                self.send(refusal.session, vec![wire::refusal(&refusal)]);
            }
            Action::Inventory { session } => {
                let parts = wire::inventory(&self.state, self.state.fence.processed(session), &self.host);
                self.send(session, parts);
            }
            Action::Summary { session, named } => {
                let parts =
                    wire::summary(&self.state, self.state.fence.processed(session), &named, &self.host);
                self.send(session, parts);
            }
            Action::ApplyVolumePlan { source, plan } => self.apply_volume_plan(source, plan),
            Action::KeepLayer { sandbox_id, generation } => {
                if let Some(layers) = self.runtime.layers() {
                    layers.keep(LayerId::new(&sandbox_id, generation));
                }
            }
            Action::ApplyLayerPlan(plan) => self.apply_layer_plan(plan),
            Action::Track { .. }
            | Action::Welcomed { .. }
            | Action::Processed { .. }
            | Action::Join { .. }
            | Action::Rehome { .. }
            | Action::RaiseTerm { .. }
            | Action::Obey { .. } => {}
        }
    }

    /// Brings a sandbox's tunnels, history, probes and log readers in line with its new entry in the table.
    fn follow_change(&mut self, sandbox: &Sandbox) {
        self.publish_frozen(sandbox);
        self.histories.observe(sandbox);
        self.repeat_probe(sandbox);
        let sandbox_id = &sandbox.order.spec.sandbox_id;
        if matches!(sandbox.phase, Phase::Exited { .. } | Phase::Failed(_)) {
            self.end_reading(sandbox_id);
        }
        if matches!(sandbox.phase, Phase::Exited { saved_memory: Some(_), .. }) {
            self.saved.insert(sandbox_id.clone());
        }
        if sandbox.phase != Phase::Probing {
            self.end_probing(sandbox_id);
        }
    }

    /// Drops all that is kept for a sandbox that has left the table, which cancels its tasks.
    fn forget(&mut self, sandbox_id: &str) {
        self.end_reading(sandbox_id);
        self.end_probing(sandbox_id);
        self.freezes.remove(sandbox_id);
        self.deliveries.remove(sandbox_id);
        self.tracked.remove(sandbox_id);
        self.histories.remove(sandbox_id);
        self.repeated_probes.remove(sandbox_id);
        self.jobs.remove(sandbox_id);
        self.saved.remove(sandbox_id);
        self.build_logs.remove(sandbox_id);
        if let Some(activity) = &self.activity {
            activity.forget(sandbox_id);
        }
        if let Some(networks) = self.runtime.networks() {
            networks.forget_egress(sandbox_id);
        }
    }

    fn apply_volume_plan(&mut self, source: PlanSource, plan: v1::VolumePlan) {
        // Only a welcomed session is obeyed, so the cluster is known.
        let cluster_id = self.state.fence.cluster_id.as_deref().unwrap_or_default();
        // Without a manager, the agent has not declared the capability and has nothing to report.
        if let Some(volumes) = &mut self.volumes {
            volumes.apply(source, cluster_id, plan);
        }
    }

    fn apply_layer_plan(&self, plan: v1::LayerPlan) {
        let Some(layers) = self.runtime.layers() else { return };
        layers.follow(plan);
        self.spawn(async move {
            layers.collect().await;
            None
        });
    }

    /// Waits until the next [`Self::flush`] has a new volume inventory to send. Cancel-safe.
    pub(crate) async fn volumes_changed(&mut self) {
        match &mut self.volumes {
            Some(volumes) => volumes.changed().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) async fn mark_duplicate(&mut self, reason: String) -> Result<(), AgentError> {
        self.write_ledger(move |ledger| ledger.mark_duplicate(&reason)).await
    }

    /// Raises the agent's next start number above `start`.
    pub(crate) async fn raise_start(&mut self, start: u64) -> Result<(), AgentError> {
        self.write_ledger(move |ledger| ledger.raise_start(start)).await
    }

    async fn write_ledger(
        &self,
        write: impl FnOnce(&mut Ledger) -> Result<(), LedgerError> + Send + 'static,
    ) -> Result<(), AgentError> {
        let ledger = Arc::clone(&self.ledger);
        Ok(blocking(move || write(&mut ledger.lock())).await?)
    }

    /// Runs a runtime call in the background. One that keeps failing is cancelled at shutdown.
    fn spawn(&self, call: impl Future<Output = Option<Input>> + Send + 'static) {
        self.spawn_boxed(Box::pin(call));
    }

    /// Not generic, because tokio compiles its whole task machinery for every type of future.
    fn spawn_boxed(&self, call: BoxFuture<'static, Option<Input>>) {
        let mailbox = self.mailbox.clone();
        let token = self.token.clone();
        self.tasks.spawn(async move {
            // At shutdown, calls in progress get some time to finish.
            let late = async {
                token.cancelled().await;
                tokio::time::sleep(SHUTDOWN_GRACE).await;
            };
            tokio::select! {
                biased;
                input = call => if let Some(input) = input {
                    // The mailbox closes only at shutdown. The next start recovers whatever is left.
                    let _ = mailbox.send(Message::Runtime(input)).await;
                },
                () = late => {}
            }
        });
    }

    /// Waits up to `deadline` for runtime calls in progress.
    pub(crate) async fn finish(self, deadline: Duration) {
        self.tasks.close();
        if tokio::time::timeout(deadline, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "shutting down with runtime calls in progress; the next start will recover their \
                 sandboxes"
            );
        }
    }
}
