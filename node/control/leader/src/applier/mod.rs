//! The applier: makes the agents do what the state says. On the leader only.
//!
//! Each session has a [`Worker`] that compares the state with what its agent has, and sends the agent its volume plan.
//! The [`dispatch`] task wakes workers when applied events affect their agents. [`losses`] reports silent agents to the
//! decider, and their sandboxes that may be started elsewhere.
//!
//! Architecture invariant: no decision depends on a single message. A worker knows nothing until its agent has sent an
//! inventory in this leader's term, and forgets everything when the term ends.

pub mod dispatch;
mod egress_plan;
mod long_silence;
pub mod losses;
mod moves;
mod pacing;
mod pause;
mod reconcile;
mod recovery;
mod silence;
#[cfg(test)]
mod tests;
mod unfinished;
mod volumes;
mod wire;
mod worker;

pub use reconcile::{AgentView, Sent, SentKind, Step, reconcile};
pub use worker::{Verdict, VolumeStores, Worker, WorkerContext};
