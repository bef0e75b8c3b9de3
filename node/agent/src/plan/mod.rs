//! The heart of the agent: what an input means, given what is known. Pure: no IO, no clock.
//!
//! [`plan`] reads the [`State`] and says what to do, as a list of [`Action`]s. Whoever performs them applies each to the
//! state in the same order ([`State::apply`]) and does its outside part; an action whose outside part fails is not
//! followed by the rest. So a term is on disk before anything of it is obeyed, and a placeholder is in the table before
//! the runtime is called.

mod admission;
mod commands;
mod display;
mod runtime;
mod state;
mod suspend;

use std::time::Duration;

use sandkeeper_proto::v1::VolumePlan;

use crate::boottime::BootTime;
use crate::ended::Ended;
use crate::lease::LeaseTerms;
use crate::ledger::Incarnation;
use crate::spec::SandboxSpec;
use crate::table::{IdleCount, Order, Sandbox, StartFailure};

pub use state::{Fence, Origin, State};

/// Something that has happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// A session with a control node has begun.
    Opened {
        /// Its number: higher than that of every session before it, whatever node it is with.
        session: u64,
    },
    /// The session is over; nothing of it comes after this.
    Closed {
        /// Its number.
        session: u64,
    },
    /// The control node has said who it is.
    Welcome {
        /// The session it was said in.
        session: u64,
        /// The cluster of the node.
        cluster_id: String,
        /// The cluster whose agents that one takes over; empty: none.
        predecessor_id: String,
    },
    /// A leader, or one who believes to be, wants something.
    Command(Command),
    /// The runtime has started a sandbox, or could not; in that case nothing of it is left.
    Created {
        /// What it was told to start.
        order: Order,
        /// The reason if it could not.
        result: Result<(), StartFailure>,
    },
    /// What its start waits for has changed.
    Waits {
        /// Which.
        sandbox_id: String,
        /// Which assignment of it.
        generation: u64,
        /// For people.
        waits_for: String,
    },
    /// A sandbox is ready, or is not going to be.
    Probed {
        /// Which.
        sandbox_id: String,
        /// Which assignment of it.
        generation: u64,
        /// The reason if it is not.
        result: Result<(), String>,
    },
    /// The workload of a sandbox has ended.
    Exited {
        /// Which.
        sandbox_id: String,
        /// How.
        exit: Ended,
    },
    /// Whoever guards a sandbox has been told its newest lease.
    Instructed {
        /// Which.
        sandbox_id: String,
        /// What was told.
        lease: Option<LeaseTerms>,
    },
    /// A sandbox has got a label.
    Adopted {
        /// Which.
        sandbox_id: String,
        /// The cluster's.
        cluster_id: String,
    },
    /// Nothing of a sandbox is left.
    Removed {
        /// Which.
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
    /// Time has passed.
    Tick,
}

/// A command and what fences it.
#[derive(Clone, Debug)]
pub struct Command {
    /// The session it came in.
    pub session: u64,
    /// The term of its sender.
    pub term: u64,
    /// Its place in the session: 1, 2, …
    pub sequence: u64,
    /// Whom it is for.
    pub incarnation: Incarnation,
    /// What is wanted.
    pub body: Body,
}

/// What a command wants.
#[derive(Clone, Debug)]
pub enum Body {
    /// Start this.
    Create(Order),
    /// A create that no agent with this runtime could obey.
    Unusable {
        /// Which.
        sandbox_id: String,
        /// Which assignment of it.
        generation: u64,
        /// Why not.
        reason: String,
    },
    /// Remove it, and every lower generation.
    Terminate {
        /// Which.
        sandbox_id: String,
        /// Up to which generation.
        generation: u64,
        /// Between SIGTERM and SIGKILL, instead of its own.
        grace: Option<Duration>,
    },
    /// Change the terms under which it runs.
    Update(Update),
    /// Label it as ours.
    Adopt {
        /// Which.
        sandbox_id: String,
        /// Which assignment of it.
        generation: u64,
    },
    /// Say what there is.
    Inventory,
    /// Follow this plan for volumes. Only the volume manager interprets it.
    VolumePlan(VolumePlan),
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

impl Body {
    /// What the command is about; an inventory and a volume plan are about no sandbox.
    pub fn subject(&self) -> (&str, u64) {
        match self {
            Self::Create(order) => (&order.spec.sandbox_id, order.spec.generation),
            Self::Unusable { sandbox_id, generation, .. }
            | Self::Terminate { sandbox_id, generation, .. }
            | Self::Update(Update { sandbox_id, generation, .. })
            | Self::Adopt { sandbox_id, generation } => (sandbox_id, *generation),
            Self::Inventory | Self::VolumePlan(_) => ("", 0),
        }
    }

    /// Makes a create unusable if the runtime can't run such a sandbox.
    pub fn judge(&mut self, admit: impl FnOnce(&SandboxSpec) -> Result<(), String>) {
        if let Self::Create(order) = self
            && let Err(reason) = admit(&order.spec)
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
    /// The sandbox bears no label, or another cluster's.
    NotOurs,
}

/// A refusal, as it goes back in the session that the command came in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The session.
    pub session: u64,
    /// The highest term seen.
    pub term: u64,
    /// The sequence of the command.
    pub sequence: u64,
    /// What the command was about.
    pub sandbox_id: String,
    /// Which assignment of it.
    pub generation: u64,
    /// The kind.
    pub kind: RefusalKind,
    /// For people.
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
    /// The command has been dealt with.
    Processed { session: u64, sequence: u64 },
    /// Write the cluster into the ledger.
    Join { cluster_id: String },
    /// Write into the ledger that the agent has changed over to another cluster, with what it runs.
    Rehome { cluster_id: String },
    /// Write the term into the ledger.
    RaiseTerm { term: u64 },
    /// From now on this session is the leader's: reports go there.
    Obey { session: u64 },
    /// Put it into the table, in place of what has its id.
    Put(Box<Sandbox>),
    /// Drop it from the table.
    Drop { sandbox_id: String },
    /// Have the runtime start it.
    Create(Order),
    /// Have the runtime give up its start.
    GiveUp { sandbox_id: String },
    /// Find out when it is ready, until its time to start is over.
    Probe { order: Order, until: Option<BootTime> },
    /// Have the runtime end its workload, and keep its record. `grace`: see [`Sandbox::grace`].
    End { sandbox_id: String, grace: Option<Duration> },
    /// Have the runtime end it and remove everything of it.
    Remove { sandbox_id: String, grace: Option<Duration> },
    /// Tell whoever keeps watch over it about its new end and lease.
    Instruct { sandbox_id: String, expires_at: Option<BootTime>, lease: Option<LeaseTerms> },
    /// Have the runtime freeze or thaw it.
    SetFrozen { sandbox_id: String, generation: u64, frozen: bool },
    /// Have the runtime save its memory to its machine volume, and end it.
    Save { sandbox_id: String, generation: u64 },
    /// Stop its idle count, and start this one.
    CountIdle { sandbox_id: String, count: Option<IdleCount> },
    /// Have the runtime label it.
    Adopt { sandbox_id: String, cluster_id: String },
    /// Tell the leader how it is with this generation.
    Report { sandbox_id: String, generation: u64 },
    /// Tell the sender of a command that it is not obeyed.
    Refuse(Refusal),
    /// Tell everything.
    Inventory { session: u64 },
    /// Pass the plan to the volume manager, and send the volume inventory to its source from now on.
    ApplyVolumePlan { source: PlanSource, plan: VolumePlan },
    /// End the session: its other side breaks the rules, or belongs to another cluster.
    Close { session: u64, reason: String },
}

/// What `input` means in `state`. `now` is the time at which the input was received.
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
        Input::SaveFailed { sandbox_id, generation, reason } => {
            suspend::save_failed(state, sandbox_id, *generation, reason)
        }
        Input::Idle { sandbox_id, count, idle } => suspend::idle(state, sandbox_id, *count, *idle),
        Input::Tick => runtime::tick(state, now),
    };
    suspend::reconcile(actions, now)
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
        // Others may be right, and an operator may yet have this agent move there: what it runs stays until then.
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

/// Every session begins anew: what was said in the old ones was said to an agent of the old cluster.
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
