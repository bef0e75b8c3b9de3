//! Requests checkpoints and waits until they are recorded. Snapshots and forks then copy the heads of their volumes.
//!
//! A volume's *head* is its newest recorded checkpoint. Its *pin* ties it to the agent that may have newer data, and
//! only that agent can make a checkpoint.

use std::time::Duration;

use sandkeeper_control_consensus::replica::View;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{
    AgentId, AgentStatus, Command, Outcome, Rejection, Request, State, Volume, VolumeCommand, VolumeName,
};
use tokio::time::Instant;
use tonic::Status;

use super::activity::describe_transfer;
use super::dry_run::to_checkpoint;
use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::{Problem, fault, rejected};

/// How often a wait checks the agent and its transfer. An event about the volume wakes it at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a transfer may fail without progress before the wait ends. An agent retries at least twice in this time.
const MAX_STALL: Duration = Duration::from_secs(10);

/// How a request for a checkpoint has ended.
#[derive(Debug, PartialEq, Eq)]
enum RequestOutcome {
    Recorded,
    Deleted,
    PinBroken,
    AgentLost,
}

/// Measures how long a transfer has failed without getting further than before.
struct Stall {
    furthest: u64,
    since: Instant,
}

impl Stall {
    /// Records the state of the transfer, and returns how long it has stalled.
    fn observe(&mut self, transfer: Option<&v1::Transfer>, now: Instant) -> Duration {
        if transfer.is_none_or(|transfer| transfer.error.is_empty() || transfer.done_bytes > self.furthest) {
            self.since = now;
        }
        self.furthest = self.furthest.max(transfer.map_or(0, |transfer| transfer.done_bytes));
        now - self.since
    }
}

impl Api {
    /// Requests a checkpoint. Returns the volume, which records the request.
    pub(in crate::services) async fn request_checkpoint(
        &self,
        name: VolumeName,
        call: &Call,
    ) -> Result<Volume, Status> {
        match self
            .submit_idempotent(Command::Volume(Box::new(VolumeCommand::RequestCheckpoint(name))), call)
            .await?
        {
            Outcome::Volume(volume) => Ok(*volume),
            _ => Err(fault("unexpected outcome for a checkpoint request")),
        }
    }

    /// Waits until the checkpoint that `requested` asks for is recorded.
    pub(in crate::services) async fn until_recorded(
        &self,
        requested: &Volume,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(agent) = requested.pinned_to() else {
            // Without a pin, the head has all data. It only has to be intact.
            return self.unless_cut_off(Box::pin(self.require_stored(requested, deadline))).await?;
        };
        self.unless_cut_off(self.wait_for_agent(requested, agent, deadline)).await?
    }

    async fn wait_for_agent(
        &self,
        requested: &Volume,
        agent: &AgentId,
        deadline: Instant,
    ) -> Result<(), Status> {
        let parts = self.parts();
        let name = &requested.name;
        let not_checkpointed = |reason, why: String| {
            let problem = Problem::new(reason, format!("volume {name} is not checkpointed: {why}"));
            Err(problem.with("volume", name).with("agent_id", agent).status())
        };
        let mut stall = Stall { furthest: 0, since: Instant::now() };
        loop {
            let until = deadline.min(Instant::now() + CHECK_INTERVAL);
            let check = |view: &View| request_outcome(&view.state, requested);
            let found = parts.volume_waiters.until(&requested.id, parts.raft.replica(), until, check).await;
            match found.map(|(_, outcome)| outcome) {
                Some(RequestOutcome::Recorded) => return Ok(()),
                Some(RequestOutcome::Deleted) => {
                    return Err(rejected(Rejection::VolumeNotFound(name.clone())));
                }
                Some(RequestOutcome::PinBroken) => {
                    let why = format!(
                        "it was unpinned from agent {agent} and lacks the latest writes; see `sandkeeper history \
                         --volume {}`",
                        name.short()
                    );
                    return not_checkpointed(Reason::PinBroken, why);
                }
                Some(RequestOutcome::AgentLost) => {
                    let why = format!("its agent {agent} is lost; try again when the agent has reconnected");
                    return not_checkpointed(Reason::AgentLost, why);
                }
                None => {}
            }
            let now = Instant::now();
            let transfer = self.activity_of(requested).transfer;
            let progress =
                transfer.as_ref().map_or_else(|| "no transfer is reported".to_owned(), describe_transfer);
            let stalled_for = stall.observe(transfer.as_ref(), now);
            if stalled_for >= MAX_STALL {
                let why = format!("on agent {agent}, {progress}; check the volume store and try again");
                return not_checkpointed(Reason::CheckpointFailed, why);
            }
            if now >= deadline {
                let why = format!(
                    "the deadline has passed, and on agent {agent}, {progress}; try again with a longer one"
                );
                return not_checkpointed(Reason::CheckpointPending, why);
            }
        }
    }

    /// Decides a snapshot or fork on a draft that is discarded. Fails if it would be rejected, and otherwise returns the
    /// volumes that need a checkpoint first.
    pub(in crate::services) async fn dry_run_copy(
        &self,
        request: &Request,
        call: &Call,
    ) -> Result<Vec<VolumeName>, Status> {
        to_checkpoint(&self.read(None, call.deadline).await?.state, request).map_err(|mut rejection| {
            call.scope().redact_rejection(&mut rejection);
            rejected(&rejection)
        })
    }

    /// Submits a snapshot or a fork, after making new checkpoints of its volumes unless `from_last_checkpoint` is set.
    pub(in crate::services) async fn submit_copy(
        &self,
        request: Request,
        from_last_checkpoint: bool,
        call: &Call,
    ) -> Result<Outcome, Status> {
        if !from_last_checkpoint {
            // All checkpoints are requested before the first wait, so that the agents work at the same time.
            let mut requested = Vec::new();
            for name in self.dry_run_copy(&request, call).await? {
                requested.push(self.request_checkpoint(name, call).await?);
            }
            for volume in &requested {
                self.until_recorded(volume, call.deadline).await?;
            }
        }
        self.submit(request, call.deadline).await
    }
}

/// How the request in `requested` has ended in this state. `None` while it is open.
fn request_outcome(state: &State, requested: &Volume) -> Option<RequestOutcome> {
    // A replica that has not applied the request yet cannot tell.
    let pin = requested.pin.as_ref().filter(|_| state.revision() >= requested.revision)?;
    let Some(volume) = state.volume(&requested.id) else { return Some(RequestOutcome::Deleted) };
    let request = requested.checkpoint_requested;
    // A later pin can fulfil a later request, so a broken pin is checked first.
    if volume.broken_pins.contains(&pin.since) || volume.checkpoint_requested < request {
        Some(RequestOutcome::PinBroken)
    } else if volume.checkpoint_done >= request {
        Some(RequestOutcome::Recorded)
    } else {
        let agent = state.agent(&pin.agent);
        agent.is_none_or(|agent| agent.status == AgentStatus::Lost).then_some(RequestOutcome::AgentLost)
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, ReportedState};
    use test_lives::world::{World, agent, incarnation};

    use super::*;

    #[test]
    fn a_request_ends_with_its_checkpoint_its_pin_or_its_agent() {
        let mut world = World::with_volumes();
        let (id, home) = world.run_with_home("web");
        let before = world.state.clone();
        let older = world.offer(&home, false);
        world.run_volume(VolumeCommand::RequestCheckpoint(home.clone()));
        let requested = world.volume(&home).clone();
        assert_eq!(request_outcome(&before, &requested), None, "this replica is behind");
        world.run_volume(VolumeCommand::Offer(older));
        assert_eq!(request_outcome(&world.state, &requested), None, "that data is from before the request");

        let after = |change: &dyn Fn(&mut World)| {
            let mut world = world.clone();
            change(&mut world);
            request_outcome(&world.state, &requested)
        };
        assert_eq!(after(&|world| world.checkpoint(&home, false)), Some(RequestOutcome::Recorded));
        let lose = Command::LoseAgent { agent: agent(), incarnation: incarnation() };
        assert_eq!(
            after(&|world| drop(world.run(lose.clone(), Actor::Leader))),
            Some(RequestOutcome::AgentLost)
        );
        let unpin = |world: &mut World| {
            world.stop(&id);
            world.run_volume(VolumeCommand::Unpin(home.clone()));
        };
        assert_eq!(after(&unpin), Some(RequestOutcome::PinBroken));
        let terminate = |world: &mut World| {
            world.terminate(&id);
            world.report(&id, ReportedState::Absent);
        };
        assert_eq!(after(&terminate), Some(RequestOutcome::Deleted));
    }

    #[test]
    fn a_transfer_is_stalled_only_while_it_fails_without_progress() {
        let start = Instant::now();
        let mut stall = Stall { furthest: 0, since: start };
        let steps = [(0, ""), (0, "refused"), (0, "refused"), (5, "refused"), (3, "refused"), (3, "")];
        let stalled = (0..).zip(steps).map(|(second, (done_bytes, error))| {
            let transfer = v1::Transfer { done_bytes, error: error.into(), ..v1::Transfer::default() };
            stall.observe(Some(&transfer), start + Duration::from_secs(second)).as_secs()
        });
        assert_eq!(stalled.collect::<Vec<_>>(), [0, 1, 2, 0, 1, 0]);
    }
}
