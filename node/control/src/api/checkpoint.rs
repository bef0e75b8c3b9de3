//! Requests checkpoints and waits until they are recorded. Snapshots and forks then copy the heads of their volumes.

use std::time::Duration;

use sandkeeper_statemachine::{
    AgentId, AgentStatus, Checkpoint, CheckpointOffer, Command, DecisionContext, Draft, Outcome, Rejection,
    Request, State, Timestamp, Volume, VolumeCommand, VolumeName,
};
use tokio::time::Instant;
use tonic::{Code, Status};
use uuid::Uuid;

use super::Api;
use super::activity::describe_transfer;
use super::call::Call;
use super::convert::target::find;
use super::status::{Problem, fault, rejected};
use crate::replica::View;

/// How often a wait checks the agent and its transfer. An event about the volume wakes it at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a transfer may fail without progress before the wait ends. An agent retries at least twice in this time.
const FAILING_FOR: Duration = Duration::from_secs(10);

/// How a request for a checkpoint has ended.
#[derive(Debug, PartialEq, Eq)]
enum Ended {
    Recorded,
    Deleted,
    PinBroken,
    AgentLost,
}

impl Api {
    /// Asks for a checkpoint. Returns the volume with the request.
    pub(super) async fn request_checkpoint(&self, name: VolumeName, call: &Call) -> Result<Volume, Status> {
        match self.order(Command::Volume(Box::new(VolumeCommand::RequestCheckpoint(name))), call).await? {
            Outcome::Volume(volume) => Ok(*volume),
            _ => Err(fault("unexpected outcome for a checkpoint request")),
        }
    }

    /// Waits until the checkpoint that `requested` asks for is recorded.
    pub(super) async fn until_recorded(&self, requested: &Volume, deadline: Instant) -> Result<(), Status> {
        let Some(agent) = requested.pinned_to() else { return Ok(()) };
        self.unless_cut_off(self.follow_request(requested, agent, deadline)).await?
    }

    async fn follow_request(
        &self,
        requested: &Volume,
        agent: &AgentId,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (parts, name) = (self.parts(), &requested.name);
        let failed = |code, reason, why: String| {
            let problem = Problem::new(code, reason, format!("volume {name} is not checkpointed: {why}"));
            Err(problem.with("volume", name).with("agent_id", agent).status())
        };
        let (mut furthest, mut failing_since) = (0, Instant::now());
        loop {
            let until = deadline.min(Instant::now() + CHECK_INTERVAL);
            let look = |view: &View| ended(&view.state, requested);
            let found = parts.volume_waiters.until(&requested.id, parts.raft.replica(), until, look).await;
            match found.map(|(_, ended)| ended) {
                Some(Ended::Recorded) => return Ok(()),
                Some(Ended::Deleted) => return Err(rejected(&Rejection::VolumeNotFound(name.clone()))),
                Some(Ended::PinBroken) => {
                    let why = format!(
                        "it was unpinned from agent {agent} and lacks the latest writes; see `sandkeeper history \
                         --volume {}`",
                        name.short()
                    );
                    return failed(Code::FailedPrecondition, "PIN_BROKEN", why);
                }
                Some(Ended::AgentLost) => {
                    let why = format!("its agent {agent} is lost; try again when the agent has reconnected");
                    return failed(Code::FailedPrecondition, "AGENT_LOST", why);
                }
                None => {}
            }
            let (now, transfer) = (Instant::now(), self.activity_of(requested).transfer);
            match &transfer {
                Some(failing) if !failing.error.is_empty() && failing.done_bytes <= furthest => {}
                _ => failing_since = now,
            }
            furthest = furthest.max(transfer.as_ref().map_or(0, |transfer| transfer.done_bytes));
            let status =
                transfer.as_ref().map_or_else(|| "no transfer is reported".to_owned(), describe_transfer);
            if now >= failing_since + FAILING_FOR {
                let why = format!("on agent {agent}, {status}; check the volume store and try again");
                return failed(Code::FailedPrecondition, "CHECKPOINT_FAILED", why);
            }
            if now >= deadline {
                let why = format!(
                    "the deadline has passed, and on agent {agent}, {status}; try again with a longer one"
                );
                return failed(Code::DeadlineExceeded, "CHECKPOINT_PENDING", why);
            }
        }
    }

    /// Submits a snapshot or a fork, after making new checkpoints of its volumes unless `from_last_checkpoint` is set.
    pub(super) async fn submit_copy(
        &self,
        request: Request,
        from_last_checkpoint: bool,
        call: &Call,
    ) -> Result<Outcome, Status> {
        if !from_last_checkpoint {
            let state = self.read(None, call.deadline).await?.state;
            let mut requested = Vec::new();
            for name in to_checkpoint(state, &request).map_err(|rejection| rejected(&rejection))? {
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
fn ended(state: &State, requested: &Volume) -> Option<Ended> {
    let pin = requested.pin.as_ref().filter(|_| state.revision() >= requested.revision)?;
    let Some(volume) = state.volume(&requested.id) else { return Some(Ended::Deleted) };
    let request = requested.checkpoint_requested;
    // A later pin can fulfil a later request, so a broken pin is checked first.
    if volume.broken_pins.contains(&pin.since) || volume.checkpoint_requested < request {
        Some(Ended::PinBroken)
    } else if volume.checkpoint_done >= request {
        Some(Ended::Recorded)
    } else {
        let agent = state.agent(&pin.agent);
        agent.is_none_or(|agent| agent.status == AgentStatus::Lost).then_some(Ended::AgentLost)
    }
}

/// The volumes that need a checkpoint before this snapshot or fork. None do if it repeats an earlier request.
///
/// The request is decided on a draft that is then discarded, so that a rejected request causes no checkpoint.
fn to_checkpoint(state: State, request: &Request) -> Result<Vec<VolumeName>, Rejection> {
    let sources: Vec<&Volume> = match &request.command {
        Command::ForkSandbox { target, .. } => {
            find(&state, &target.sandbox).map(|source| state.volumes_of(source).collect()).unwrap_or_default()
        }
        Command::Volume(command) if let VolumeCommand::CreateSnapshot { volume, .. } = &**command => {
            state.volume_named(volume).into_iter().collect()
        }
        _ => Vec::new(),
    };
    let mut draft = Draft::new(state.clone(), state.last_time());
    for command in sources.iter().filter_map(|volume| first_checkpoint(volume)) {
        draft.decide(&Request { actor: request.actor.clone(), id: None, command }, &mut DryRun)?;
    }
    Ok(match draft.decide(request, &mut DryRun)? {
        Outcome::Sandbox { duplicate: false, .. } | Outcome::VolumeSnapshot { existed: false, .. } => {
            sources.iter().filter(|volume| volume.pin.is_some()).map(|volume| volume.name.clone()).collect()
        }
        _ => Vec::new(),
    })
}

/// For a dry run: records a placeholder as the first checkpoint of a pinned volume, which cannot be copied without one.
fn first_checkpoint(volume: &Volume) -> Option<Command> {
    let pin = volume.pin.as_ref().filter(|_| volume.head.is_none())?;
    let placeholder = Checkpoint {
        name: "placeholder".to_owned(),
        digest: String::new(),
        time: pin.attachment,
        size_bytes: volume.size_bytes,
        used_bytes: 0,
        uploaded_bytes: 0,
    };
    Some(Command::Volume(Box::new(VolumeCommand::Offer(CheckpointOffer {
        agent: pin.agent.clone(),
        volume: volume.id,
        pin: pin.since,
        attachment: pin.attachment,
        parent: None,
        checkpoint: Some(placeholder),
        request: Timestamp(0),
        is_final: false,
    }))))
}

struct DryRun;

impl DecisionContext for DryRun {
    fn new_uuid(&mut self) -> Uuid {
        Uuid::new_v4()
    }
}
