//! What the leader does: it decides commands, and makes the agents follow the state.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! It owns the command queue, the agents' sessions, the keys of secrets, and the upkeep of the volume store. It changes the
//! state only by proposing entries to `sandkeeper-control-consensus`, and listens on no port. The rules themselves are in
//! `sandkeeper-statemachine`.
//!
//! ```text
//! caller ──command──► decider ──entry──► Raft ──► state ──► applier ──create──► agent
//!                        ▲                                                        │
//!                        └─────────────────────────report─────────────────────────┘
//! ```
//!
//! # Deciding
//!
//! A *command* is a request, such as "create web". It may be rejected. An *event* is a fact, such as "web is allocated to
//! agent 3 at this time". Only events are replicated, so replicas need no clock and no random numbers to agree.
//!
//! Any node accepts a command, and [`commands`] passes it to the leader. There one task, the [`decider`], decides a batch
//! in order on a working copy of the state, and proposes the events as one entry. Each command sees the effects of the
//! earlier ones, so two creates cannot take the same slot. The next batch is decided while this one commits.
//!
//! The working copy is a guess, because the leader may be deposed before its entries commit. Three rules make that safe:
//!
//! 1. An entry names the revision and the term in which it was decided. Every replica skips it unless both match.
//! 2. A response waits until the entries that it depends on are applied. A rejection has no entry, so it waits until a
//!    majority has confirmed the leader.
//! 3. If an entry's outcome is unknown, its commands are retried with the same request id. The state remembers the ids, so
//!    a retry either returns the first result or takes effect for the first time.
//!
//! # Applying
//!
//! A leader can fail between committing a create and sending it. The [`applier`] therefore does not act on events. It
//! compares what the state assigns to an agent with what that agent has, and sends the difference. Events only wake it.
//!
//! 1. Agents keep a session with every node ([`sessions`]), so a new leader has its connections already.
//! 2. The leader asks each agent for an inventory, which is mostly one digest if the agent has what the state expects. The
//!    agent stores the new term, and from then on refuses older leaders.
//! 3. The leader sends creates and terminates. A create carries the recorded id, generation and create timestamp, so
//!    repeating it starts nothing twice.
//! 4. The agent reports what happened, and each report is decided like any other command.
//!
//! Calls are numbered, and a report names the last one that the agent had processed. "I do not have it" thus counts only
//! if it was said after the create arrived.
//!
//! Silence proves nothing: a silent agent's sandboxes may still run. They are recreated elsewhere only after their lease
//! has ended, which a process beside each sandbox enforces ([`applier::losses`]).

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod applier;
pub mod commands;
pub mod decider;
pub mod secrets;
pub mod sessions;
pub mod time_corrections;
pub mod traces;
pub mod versions;
pub mod volume_store;
pub mod waiters;
