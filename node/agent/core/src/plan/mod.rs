//! The planner: decides what to do about an input. Pure: no IO, no clock.
//!
//! [`plan`] reads the [`State`] and returns a list of [`Action`]s. The executor applies each to the state in order
//! ([`State::apply`]) and performs its side effects. If those fail, the remaining actions are skipped. A term is
//! therefore on disk before its commands are obeyed, and a placeholder is in the table before the runtime is called.

mod admission;
mod commands;
mod display;
mod egress;
mod resize;
mod runtime;
mod state;
mod suspend;

use std::collections::BTreeSet;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::ledger::Incarnation;
use sandkeeper_agent_base::spec::{EgressPlan, Reservation, SandboxSpec, Size};
use sandkeeper_agent_base::table::{IdleCount, Order, Sandbox, StartFailure};
use sandkeeper_agent_runtimes::readiness::ProbeFailure;
use sandkeeper_proto::v1::{LayerPlan, VolumePlan};
pub use state::{Fence, Origin, State};

/// An event for the planner.
#[derive(Clone, Debug)]
pub enum Input {
    /// A session with a control node has begun.
    Opened {
        /// Its number, which increases across the sessions with all nodes.
        session: u64,
    },
    /// The session has ended. No more of its messages follow.
    Closed {
        /// Its number.
        session: u64,
    },
    /// The control node has identified itself.
    Welcome {
        /// The session.
        session: u64,
        /// The cluster of the node.
        cluster_id: String,
        /// The cluster whose agents it takes over. Empty: none.
        predecessor_id: String,
    },
    /// A command from a leader, which may be deposed.
    Command(Command),
    /// A start has returned. A failed start leaves nothing behind.
    Created {
        /// The order that was started.
        order: Order,
        /// The reason if it failed.
        result: Result<(), StartFailure>,
    },
    /// The progress of a start, or the result of a repeated readiness probe, has changed.
    Waits {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// What it waits for, for users.
        waits_for: String,
    },
    /// A readiness probe has succeeded or given up.
    Probed {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// The reason if it gave up.
        result: Result<(), ProbeFailure>,
    },
    /// The workload of a sandbox has ended.
    Exited {
        /// The sandbox.
        sandbox_id: String,
        /// How it ended.
        exit: Ended,
    },
    /// A sandbox's guard has received its newest lease.
    Instructed {
        /// The sandbox.
        sandbox_id: String,
        /// The delivered lease.
        lease: Option<LeaseTerms>,
    },
    /// A sandbox has been labelled.
    Adopted {
        /// The sandbox.
        sandbox_id: String,
        /// The cluster in the label.
        cluster_id: String,
    },
    /// A sandbox has been removed completely.
    Removed {
        /// The sandbox.
        sandbox_id: String,
    },
    /// The agent has just started, and the sandbox was frozen before.
    FoundFrozen {
        /// The sandbox.
        sandbox_id: String,
    },
    /// A freeze or thaw has ended.
    Frozen {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// Whether it is frozen now. A failed freeze leaves it thawed.
        frozen: bool,
    },
    /// A sandbox's new egress rules are in force.
    EgressEnforced {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// The digest of the plan.
        digest: u64,
    },
    /// An attempt at a resize has ended.
    Resized {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// The limits that are in force now. `None`: the attempt has failed.
        size: Option<Size>,
    },
    /// A save has failed, and the sandbox is still frozen. A save that succeeds is followed by an exit instead.
    SaveFailed {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// For users.
        reason: String,
    },
    /// A sandbox has become idle, or is used again.
    Idle {
        /// The sandbox.
        sandbox_id: String,
        /// The count that has found this.
        count: IdleCount,
        /// Whether it is idle.
        idle: bool,
    },
    /// The agent is under pressure, and this sandbox must end at once.
    Evict {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// For users.
        reason: String,
    },
    /// Time has passed.
    Tick,
}

/// A command and its fencing data.
#[derive(Clone, Debug)]
pub struct Command {
    /// The session it came in.
    pub session: u64,
    /// The term of its sender.
    pub term: u64,
    /// Its sequence number in the session, from 1.
    pub sequence: u64,
    /// The incarnation that it is addressed to.
    pub incarnation: Incarnation,
    /// The request.
    pub body: Body,
}

/// The request in a command.
#[derive(Clone, Debug)]
pub enum Body {
    /// Start a sandbox.
    Create(Order),
    /// A create that no agent with this runtime could obey.
    Unusable {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
        /// The reason.
        reason: String,
    },
    /// Remove it, and every lower generation.
    Terminate {
        /// The sandbox.
        sandbox_id: String,
        /// The highest generation to remove.
        generation: u64,
        /// Overrides the sandbox's grace period.
        grace: Option<Duration>,
        /// Its named processes and terminals get the grace period too.
        shut_down: bool,
        /// Its writable layer stays, which this generation has created.
        kept_layer: Option<u64>,
    },
    /// Change the terms under which it runs.
    Update(Update),
    /// Label it as ours.
    Adopt {
        /// The sandbox.
        sandbox_id: String,
        /// Its generation.
        generation: u64,
    },
    /// Report all sandboxes.
    Inventory,
    /// Summarize all sandboxes.
    Summary {
        /// The sandboxes to report in full.
        named: BTreeSet<String>,
    },
    /// Follow this plan for volumes. Only the volume manager interprets it.
    VolumePlan(VolumePlan),
    /// Keep only these writable layers.
    LayerPlan(LayerPlan),
}

/// New terms for a sandbox. They replace the previous ones.
#[derive(Clone, Debug, Default)]
pub struct Update {
    /// The sandbox.
    pub sandbox_id: String,
    /// Its generation.
    pub generation: u64,
    /// See [`Order::expires_at`].
    pub expires_at: Option<BootTime>,
    /// See [`Order::expire_time`].
    pub expire_time: Option<i64>,
    /// See [`Order::lease`].
    pub lease: Option<LeaseTerms>,
    /// See [`Order::idle_timeout`].
    pub idle_timeout: Option<Duration>,
    /// Whether its processes must be frozen.
    pub frozen: bool,
    /// See [`Sandbox::keep_probing`].
    pub keep_probing: bool,
    /// `None` keeps its egress rules.
    pub egress_plan: Option<EgressPlan>,
    /// `None` keeps its CPU and memory limits.
    pub limits: Option<Capacity>,
    /// See [`SandboxSpec::reservation`].
    pub reservation: Option<Reservation>,
}

/// The command that delivered a volume plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanSource {
    /// Its session.
    pub session: u64,
    /// The term of its sender.
    pub term: u64,
    /// Its sequence number.
    pub sequence: u64,
}

/// The sandbox and generation that a command targets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subject<'a> {
    pub sandbox_id: &'a str,
    pub generation: u64,
}

impl Body {
    /// The command's sandbox and generation. An inventory, a summary and a plan have none.
    pub fn subject(&self) -> Subject<'_> {
        match self {
            Self::Create(order) => {
                Subject { sandbox_id: &order.spec.sandbox_id, generation: order.spec.generation }
            }
            Self::Unusable { sandbox_id, generation, .. }
            | Self::Terminate { sandbox_id, generation, .. }
            | Self::Update(Update { sandbox_id, generation, .. })
            | Self::Adopt { sandbox_id, generation } => Subject { sandbox_id, generation: *generation },
            Self::Inventory | Self::Summary { .. } | Self::VolumePlan(_) | Self::LayerPlan(_) => {
                Subject::default()
            }
        }
    }

    /// Makes a create unusable if the runtime can't run such a sandbox.
    pub fn check_admission(&mut self, admit: impl FnOnce(&SandboxSpec) -> Result<(), SpecRefusal>) {
        if let Self::Create(order) = self
            && let Err(SpecRefusal { reason }) = admit(&order.spec)
        {
            let spec = &order.spec;
            *self =
                Self::Unusable { sandbox_id: spec.sandbox_id.clone(), generation: spec.generation, reason };
        }
    }
}

/// Why a command is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// It does not fit, or can't be run here. Nothing was started.
    Admission,
    /// A higher term has been seen.
    StaleTerm,
    /// A higher generation is known.
    StaleGeneration,
    /// It was for another incarnation.
    WrongIncarnation,
    /// The sandbox has no label, or another cluster's.
    NotOurs,
}

/// A refusal, which is sent on the command's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The session.
    pub session: u64,
    /// The highest term seen.
    pub term: u64,
    /// The sequence of the command.
    pub sequence: u64,
    /// The sandbox.
    pub sandbox_id: String,
    /// Its generation.
    pub generation: u64,
    /// The kind.
    pub kind: RefusalKind,
    /// The reason, for users.
    pub reason: String,
}

/// Something to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Remember the session.
    Track { session: u64 },
    /// Forget the session.
    Forget { session: u64 },
    /// The session's node belongs to our cluster.
    Welcomed { session: u64 },
    /// The command has been processed.
    Processed { session: u64, sequence: u64 },
    /// Write the cluster into the ledger.
    Join { cluster_id: String },
    /// Record in the ledger that the agent and its sandboxes have moved to another cluster.
    Rehome { cluster_id: String },
    /// Write the term into the ledger.
    RaiseTerm { term: u64 },
    /// From now on this session is the leader's: reports go there.
    Obey { session: u64 },
    /// Insert it into the table, replacing any entry with its id.
    Put(Box<Sandbox>),
    /// Drop it from the table.
    Drop { sandbox_id: String },
    /// Have the runtime start it.
    Create(Order),
    /// Have the runtime cancel its start.
    GiveUp { sandbox_id: String },
    /// Probe it until it is ready or its start times out.
    Probe { order: Order, until: Option<BootTime> },
    /// Have the runtime end its workload, and keep its record. `grace`: see [`Sandbox::grace`].
    End { sandbox_id: String, grace: Option<Duration> },
    /// Have the runtime end it and remove everything of it. `shut_down`: see [`Body::Terminate`].
    Remove { sandbox_id: String, grace: Option<Duration>, shut_down: bool },
    /// Have the runtime keep the writable layer that this generation has created.
    KeepLayer { sandbox_id: String, generation: u64 },
    /// Have the runtime delete the kept layers that are not in the plan.
    ApplyLayerPlan(LayerPlan),
    /// Send its new expiry and lease to its guard.
    Instruct { sandbox_id: String, expires_at: Option<BootTime>, lease: Option<LeaseTerms> },
    /// Have the runtime freeze or thaw it.
    SetFrozen { sandbox_id: String, generation: u64, frozen: bool },
    /// Replace its egress rules.
    SetEgress { sandbox_id: String, generation: u64, plan: EgressPlan },
    /// Give a running sandbox the limits of this spec. [`Input::Resized`] follows.
    Resize(std::sync::Arc<SandboxSpec>),
    /// Have the runtime save its memory to its machine volume, and end it.
    Save { sandbox_id: String, generation: u64 },
    /// Stop its idle count, and start this one.
    CountIdle { sandbox_id: String, count: Option<IdleCount> },
    /// Have the runtime label it.
    Adopt { sandbox_id: String, cluster_id: String },
    /// Report the state of this generation to the leader.
    Report { sandbox_id: String, generation: u64 },
    /// Refuse a command.
    Refuse(Refusal),
    /// Report all sandboxes.
    Inventory { session: u64 },
    /// Summarize all sandboxes, and report the named ones in full.
    Summary { session: u64, named: BTreeSet<String> },
    /// Pass the plan to the volume manager, and send the volume inventory to its source from now on.
    ApplyVolumePlan { source: PlanSource, plan: VolumePlan },
    /// Close the session: the peer violates the protocol, or belongs to another cluster.
    Close { session: u64, reason: String },
}

/// The actions for `input` in `state`. `now` is when the input was received.
pub fn plan(state: &State, input: &Input, now: BootTime) -> Vec<Action> {
    let actions = match input {
        Input::Opened { session } => vec![Action::Track { session: *session }],
        Input::Closed { session } => vec![Action::Forget { session: *session }],
        Input::Welcome { session, cluster_id, predecessor_id } => {
            welcome(state, *session, cluster_id, predecessor_id)
        }
        Input::Command(command) => commands::plan(state, command, now),
        Input::Created { order, result } => runtime::created(state, order, result, now),
        Input::Waits { sandbox_id, generation, waits_for } => {
            runtime::waits(state, sandbox_id, *generation, waits_for)
        }
        Input::Probed { sandbox_id, generation, result } => {
            runtime::probed(state, sandbox_id, *generation, result)
        }
        Input::Exited { sandbox_id, exit } => runtime::exited(state, sandbox_id, exit),
        Input::Instructed { sandbox_id, lease } => runtime::instructed(state, sandbox_id, *lease),
        Input::Adopted { sandbox_id, cluster_id } => runtime::adopted(state, sandbox_id, cluster_id),
        Input::Removed { sandbox_id } => runtime::removed(state, sandbox_id, now),
        Input::FoundFrozen { sandbox_id } => suspend::found_frozen(state, sandbox_id),
        Input::Frozen { sandbox_id, generation, frozen } => {
            suspend::frozen(state, sandbox_id, *generation, *frozen)
        }
        Input::EgressEnforced { sandbox_id, generation, digest } => {
            egress::enforced(state, sandbox_id, *generation, *digest)
        }
        Input::Resized { sandbox_id, generation, size } => {
            resize::ended(state, sandbox_id, *generation, *size)
        }
        Input::SaveFailed { sandbox_id, generation, reason } => {
            suspend::save_failed(state, sandbox_id, *generation, reason)
        }
        Input::Idle { sandbox_id, count, idle } => suspend::idle(state, sandbox_id, *count, *idle),
        Input::Evict { sandbox_id, generation, reason } => {
            runtime::evict(state, sandbox_id, *generation, reason)
        }
        Input::Tick => runtime::tick(state, now),
    };
    // Many inputs can make a freeze, an egress change or a resize due, so those follow from each changed sandbox.
    resize::reconcile(egress::reconcile(suspend::reconcile(actions, now)))
}

fn welcome(state: &State, session: u64, cluster_id: &str, predecessor_id: &str) -> Vec<Action> {
    match state.fence.cluster_id.as_deref() {
        _ if cluster_id.is_empty() => {
            vec![Action::Close { session, reason: "the control node's welcome has no cluster id".to_owned() }]
        }
        Some(ours) if ours == cluster_id => vec![Action::Welcomed { session }],
        Some(ours) if ours == predecessor_id => rehome(state, cluster_id),
        Some(_) if state.fence.former.contains_key(cluster_id) => {
            let reason =
                format!("the control node belongs to cluster {cluster_id}, which this agent has left");
            vec![Action::Close { session, reason }]
        }
        // Other nodes may be ours, or an operator may still rehome this agent. Its sandboxes keep running.
        Some(ours) => {
            let reason = format!(
                "the control node belongs to cluster {cluster_id}, but this agent belongs to cluster \
                 {ours}; correct --servers, move the agent after a restore with `sandkeeper agents \
                 rehome`, or abandon its sandboxes by starting it with another --data-dir"
            );
            vec![Action::Close { session, reason }]
        }
        None => vec![Action::Join { cluster_id: cluster_id.to_owned() }, Action::Welcomed { session }],
    }
}

/// All sessions restart, because the old ones addressed an agent of the old cluster.
fn rehome(state: &State, cluster_id: &str) -> Vec<Action> {
    let reason = format!("this agent is moving to cluster {cluster_id}");
    let close = |session: &u64| Action::Close { session: *session, reason: reason.clone() };
    let mut actions = vec![Action::Rehome { cluster_id: cluster_id.to_owned() }];
    actions.extend(state.fence.sessions.keys().map(close));
    actions
}

#[cfg(test)]
mod interleavings;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
