//! Requests checkpoints and waits for them, or finds out why they cannot be recorded now.

use std::fmt;
use std::time::Duration;

use futures::future::try_join_all;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_client::{ClientError, DEFAULT_UPLOAD_DEADLINE, v1};
use tokio::time::{Instant, sleep};

use super::transfers;

/// The interval between checks of the volumes.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an upload may keep failing without progress before the wait ends. This is longer than the agent's
/// longest pause between attempts, so an error from before the wait does not end it.
const FAILING_FOR: Duration = Duration::from_secs(8);

/// Why a checkpoint has not been recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NoStore,
    AgentLost,
    UploadFails(String),
    TimedOut(Duration),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoStore => write!(f, "the cluster has no volume store (see `server --volume-store`)"),
            Self::AgentLost => write!(f, "the agent is lost; the upload resumes when it returns"),
            Self::UploadFails(error) => {
                write!(f, "the upload to the volume store failed ({error}); the agent keeps retrying")
            }
            Self::TimedOut(after) => {
                write!(f, "the upload has not finished after {}; it continues", human::duration(*after))
            }
        }
    }
}

/// A volume whose checkpoint cannot be recorded now.
pub struct Blocked {
    pub volume: v1::Volume,
    pub obstacle: Obstacle,
}

/// Checkpoints the volumes, and returns when everything that was written before the call is in the store.
pub async fn create(volumes: &[v1::VolumeRef], context: &Context) -> Result<(), CliError> {
    let timeout = context.chosen_deadline().unwrap_or(DEFAULT_UPLOAD_DEADLINE);
    let client = context.client.with_upload_deadline(timeout);
    let checkpoint = |volume: &v1::VolumeRef| {
        client.checkpoint_volume(v1::CheckpointVolumeRequest { r#ref: Some(volume.clone()), no_wait: false })
    };
    let all = try_join_all(volumes.iter().map(checkpoint));
    transfers::of_volumes(&label(volumes), &context.default_client(), volumes, all).await?;
    Ok(())
}

fn label(volumes: &[v1::VolumeRef]) -> String {
    let names: Vec<_> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    format!("checkpointing {}", names.join(", "))
}

/// Waits until each volume is no longer `pending` or has an obstacle. Returns the volumes that have one.
pub async fn wait(
    volumes: &[v1::VolumeRef],
    pending: impl Fn(&v1::Volume) -> bool,
    context: &Context,
) -> Result<Vec<Blocked>, ClientError> {
    let client = context.default_client();
    let timeout = context.chosen_deadline().unwrap_or(DEFAULT_UPLOAD_DEADLINE);
    let began = Instant::now();
    let poll = async {
        let mut healthy_at = began;
        let mut most_done = 0;
        loop {
            let mut remaining = transfers::read(&client, volumes).await?;
            remaining.retain(&pending);
            let done = remaining
                .iter()
                .flat_map(|volume| &volume.transfer)
                .map(|transfer| transfer.done_bytes)
                .sum();
            // An upload that advances is not failing, whatever errors it reports.
            if done > most_done || remaining.iter().all(|volume| upload_error(volume).is_none()) {
                healthy_at = Instant::now();
                most_done = u64::max(done, most_done);
            }
            let timed_out = (began.elapsed() >= timeout).then_some(Obstacle::TimedOut(timeout));
            let keeps_failing = healthy_at.elapsed() >= FAILING_FOR || timed_out.is_some();
            let mut blocked = Vec::new();
            for volume in &remaining {
                let obstacle = obstacle(volume, is_lost(context, &volume.agent_id).await?, keeps_failing);
                blocked.extend(
                    obstacle
                        .or(timed_out.clone())
                        .map(|obstacle| Blocked { volume: volume.clone(), obstacle }),
                );
            }
            if blocked.len() == remaining.len() {
                return Ok(blocked);
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    transfers::of_volumes(&label(volumes), &client, volumes, poll).await
}

/// Whether the agent is LOST. An agent that was removed is not, and a caller with a namespace cannot find that out.
pub async fn is_lost(context: &Context, agent_id: &str) -> Result<bool, ClientError> {
    if context.is_confined() {
        return Ok(false);
    }
    match context.default_client().get_agent(agent_id, v1::ReadOptions::default()).await {
        Ok(found) => Ok(found.agent.is_some_and(|agent| agent.status() == v1::AgentStatus::Lost)),
        Err(ClientError::Refused(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

fn obstacle(volume: &v1::Volume, agent_lost: bool, keeps_failing: bool) -> Option<Obstacle> {
    if !volume.has_store {
        Some(Obstacle::NoStore)
    } else if agent_lost {
        Some(Obstacle::AgentLost)
    } else {
        upload_error(volume).filter(|_| keeps_failing).map(|error| Obstacle::UploadFails(error.to_owned()))
    }
}

fn upload_error(volume: &v1::Volume) -> Option<&str> {
    volume.transfer.as_ref().map(|transfer| transfer.error.as_str()).filter(|error| !error.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_failed_attempt_does_not_end_the_wait() {
        let transfer = Some(v1::Transfer { error: "connection refused".into(), ..Default::default() });
        let failing = v1::Volume { has_store: true, transfer, ..Default::default() };
        assert_eq!(obstacle(&failing, false, false), None);
        assert_eq!(obstacle(&failing, false, true), Some(Obstacle::UploadFails("connection refused".into())));
        assert_eq!(obstacle(&failing, true, true), Some(Obstacle::AgentLost));
        assert_eq!(obstacle(&v1::Volume { transfer: None, ..failing }, false, true), None);
        assert_eq!(obstacle(&v1::Volume::default(), true, false), Some(Obstacle::NoStore));
    }
}
