//! Records the corrections of cluster time that the survey of the voters' clocks asks for.

use std::time::Duration;

use sandkeeper_control_consensus::clock::Clocks;
use sandkeeper_control_consensus::raft::{RaftNode, while_leading};
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{Actor, Command, Request, TIME_CORRECTIONS_SINCE, Term};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::commands::Commands;

/// The timeout of the command. After a failure, the next survey asks again.
const DEADLINE: Duration = Duration::from_secs(5);

/// While this node leads, records each correction. Runs until `stop`.
pub async fn keep(raft: RaftNode, clocks: Clocks, commands: Commands, stop: CancellationToken) {
    while_leading(raft.leadership(), &stop, |term| record(&raft, &clocks, &commands, term)).await;
}

async fn record(raft: &RaftNode, clocks: &Clocks, commands: &Commands, term: Term) {
    loop {
        let offset = clocks.next_correction(term).await;
        let (version, before) =
            raft.replica().look(|view| (view.state.cluster_version(), view.state.timeline().offset()));
        if version < TIME_CORRECTIONS_SINCE || planted(Bug::TimeNotCorrected) {
            continue;
        }
        let request = Request { actor: Actor::Leader, id: None, command: Command::CorrectTime { offset } };
        match commands.submit_in_term(term, request, Instant::now() + DEADLINE).await {
            Ok(_) => warn!(
                by_seconds = offset.saturating_sub(before) as f64 / 1e9,
                "set the cluster's time to that of most voters' clocks; remaining lifetimes are unchanged"
            ),
            Err(error) => debug!(%error, "cannot correct the cluster's time"),
        }
    }
}
