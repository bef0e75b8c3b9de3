//! Stops the cluster of `dev`: its sandboxes, its processes and its mounts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use futures::{StreamExt, TryStreamExt, stream};
use nix::sys::signal::Signal;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::{Client, ClientError, v1};
use sandkeeper_commands::volume::transfers;
use tokio::time::sleep;

use super::{Cluster, POLL_INTERVAL};
use crate::linux::dev::processes::{self, Process};
use crate::linux::dev::{gateway, warm_pools};

/// The deadline for calls during shutdown, which proceeds even if the cluster does not respond.
const END_CALL_DEADLINE: Duration = Duration::from_secs(5);
/// How long to wait for all sandboxes to be gone. Their grace period is 10 s.
const END_SANDBOXES_DEADLINE: Duration = Duration::from_secs(20);
/// How long leftover processes have to exit after SIGTERM.
const LEFT_OVER_GRACE: Duration = Duration::from_secs(3);
/// The most concurrent terminate calls.
const CONCURRENT_TERMINATES: usize = 32;

impl Cluster {
    /// Terminates all sandboxes and stops all processes.
    pub async fn shut_down(&mut self) -> Result<(), CliError> {
        // It has no state, and must not create sandboxes after they have been terminated.
        self.launcher.kill(gateway::NAME).await;
        if self.was_ready {
            self.restart_agents();
        }
        // A cluster that never became ready was never announced, so it has no sandboxes.
        if self.was_ready
            && let Err(error) = self.terminate_sandboxes(END_CALL_DEADLINE).await
        {
            note(format!("cannot terminate the sandboxes through the cluster: {error}"));
        }
        let agents = self.layout.agents.clone();
        // Agents stop first, while they can still report to the control nodes.
        self.launcher.stop(|name| agents.iter().any(|agent| agent == name)).await;
        self.launcher.stop(|_| true).await;
        let stopped = self.stop_leftovers().await;
        self.unmount_volumes().await.and(stopped)
    }

    /// Kills the control nodes and agents, and unmounts their volumes.
    pub async fn kill(&mut self) -> Result<(), CliError> {
        self.launcher.kill_all().await;
        self.unmount_volumes().await
    }

    /// Removes the mounts and loop devices of the agents, which must have exited. The volumes' data stays.
    async fn unmount_volumes(&mut self) -> Result<(), CliError> {
        let mut result = Ok(());
        for agent in &self.layout.agents {
            let dir = self.layout.root().join(agent);
            let unmounted = try_blocking(move || sandkeeper_agent::clean_up_volumes(&dir)).await;
            let unmounted = unmounted.map_err(std::io::Error::other).and_then(|unmounted| unmounted);
            result = result.and(unmounted.with_context(|| format!("cannot unmount the volumes of {agent}")));
        }
        if result.is_err() {
            // Removing the directory would descend into the mounts.
            self.keep_data();
        }
        Ok(result?)
    }

    /// Restarts stopped agents, because only an agent can remove its containers.
    fn restart_agents(&mut self) {
        for agent in &self.layout.agents {
            if self.launcher.pid(agent).is_none()
                && self.layout.needs_cleanup_by(agent)
                && let Err(error) =
                    self.layout.agent_program(agent).and_then(|program| self.launcher.start(&program))
            {
                note(format!("cannot restart {agent}, so its containers may be left behind: {error:#}"));
            }
        }
    }

    /// Terminates every sandbox through the cluster, and returns when none runs. If the cluster's data is kept,
    /// sandboxes with volumes are stopped instead. Saved virtual machines stay as they are. `deadline` applies to each
    /// call.
    pub async fn terminate_sandboxes(&self, deadline: Duration) -> Result<(), ClientError> {
        let client = self.client.with_deadline(deadline);
        warm_pools::empty(&client).await?;
        let mut requested = BTreeSet::new();
        let mut waiting_since = None;
        loop {
            let mut left = self.sandboxes(&client).await?;
            left.retain(|sandbox| {
                sandbox.phase() != v1::Phase::Stopped && sandbox.suspension() != v1::Suspension::Saved
            });
            if !self.layout.is_temporary() {
                left.retain(|sandbox| !(sandbox.has_kept_files && sandbox.phase() == v1::Phase::Failed));
                left = without_waiting_resumes(&client, left).await?;
            }
            // A stopped agent cannot confirm that its sandboxes are gone; `stop_leftovers` handles those.
            let is_awaited = |sandbox: &v1::Sandbox| {
                sandbox.agent_id.is_empty() || self.launcher.pid(&sandbox.agent_id).is_some()
            };
            let is_last = !left.iter().any(is_awaited);
            // A stop would discard the memory that is being saved. If the save fails, a later round stops it.
            let is_saving = |sandbox: &v1::Sandbox| {
                sandbox.suspension() == v1::Suspension::Saving && !self.layout.is_temporary()
            };
            left.retain(|sandbox| !is_saving(sandbox) && !requested.contains(&sandbox.sandbox_id));
            requested.extend(left.iter().map(|sandbox| sandbox.sandbox_id.clone()));
            let ends = stream::iter(left).map(|sandbox| self.end(&client, sandbox));
            ends.buffer_unordered(CONCURRENT_TERMINATES).try_collect::<()>().await?;
            if is_last {
                return Ok(());
            }
            // The first round can take long, because it copies the files that are kept.
            let since = waiting_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= END_SANDBOXES_DEADLINE {
                let deadline = END_SANDBOXES_DEADLINE;
                let failures = Vec::new();
                return Err(ClientError::Deadline { deadline, failures, request_id: None });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops a sandbox whose volumes or files are kept, and terminates any other.
    async fn end(&self, client: &Client, sandbox: v1::Sandbox) -> Result<(), ClientError> {
        let keeps_files = sandbox.has_kept_files
            || sandbox.phase() == v1::Phase::Suspended
            || sandbox.options.as_ref().is_some_and(|options| options.keep_files);
        let r#ref = Some(v1::SandboxRef { sandbox_id: sandbox.sandbox_id, ..Default::default() });
        if keeps_files && !self.layout.is_temporary() {
            let request =
                v1::StopSandboxRequest { r#ref: r#ref.clone(), keep_files: true, ..Default::default() };
            let mut stopped = client.stop(request.clone()).await;
            // With this option, a stop leaves the files on the agent if they cannot be copied.
            let update = v1::UpdateSandboxRequest {
                r#ref: r#ref.clone(),
                update_mask: Some(prost_types::FieldMask { paths: vec!["keep_files".to_owned()] }),
                options: Some(v1::SandboxOptions { keep_files: true, ..Default::default() }),
                ..Default::default()
            };
            if stopped.is_err() {
                let updated = client.update(update).await;
                if updated.is_ok() {
                    stopped = client.stop(request).await;
                }
            }
            match stopped {
                Ok(_) => return Ok(()),
                Err(error) if sandbox.has_kept_files => {
                    output::warning(&format!(
                        "{} keeps only the files of its last stop: {error}",
                        sandbox.name
                    ));
                    return Ok(());
                }
                // It is not a container, or is on an agent that cannot copy it.
                Err(ClientError::Refused(refusal)) if refusal.error_cause() == v1::ErrorCause::NeedsDisk => {}
                Err(error) => output::warning(&format!("cannot keep the files of {}: {error}", sandbox.name)),
            }
        }
        let ended = if self.layout.is_temporary() || sandbox.volumes.is_empty() {
            client.terminate(v1::TerminateSandboxRequest { r#ref, ..Default::default() }).await.map(drop)
        } else {
            client.stop(v1::StopSandboxRequest { r#ref, ..Default::default() }).await.map(drop)
        };
        match ended {
            // It is already gone or terminating.
            Err(ClientError::Refused(_)) => Ok(()),
            ended => ended,
        }
    }

    /// All sandboxes, including terminating ones and warm instances.
    async fn sandboxes(&self, client: &Client) -> Result<Vec<v1::Sandbox>, ClientError> {
        Ok(client
            .list_all(v1::ListSandboxesRequest { include_warm: true, ..Default::default() })
            .await?
            .sandboxes)
    }

    /// Kills the sandboxes that their agents did not stop.
    async fn stop_leftovers(&self) -> Result<(), CliError> {
        // Read the records first: an exiting shim removes the one that identifies its workload.
        let recorded = self.recorded();
        let left = || processes::of_cluster(self.layout.root(), &recorded);
        let count = left().iter().filter(|process| !process.waits_for_agent()).count();
        if count > 0 {
            note(format!("Stopping leftover processes: {count}"));
        }
        for (signal, grace) in [(Signal::SIGTERM, LEFT_OVER_GRACE), (Signal::SIGKILL, LEFT_OVER_GRACE)] {
            processes::signal(&left(), signal);
            let began = Instant::now();
            while !left().is_empty() && began.elapsed() < grace {
                sleep(POLL_INTERVAL).await;
            }
        }
        let lines: Vec<_> = left().iter().map(Process::line).collect();
        if lines.is_empty() {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!("cannot stop these processes:\n  {}", lines.join("\n  "))))
    }
}

/// Leaves out the virtual machines whose resume waits for capacity. A stop would discard their saved memory.
async fn without_waiting_resumes(
    client: &Client,
    sandboxes: Vec<v1::Sandbox>,
) -> Result<Vec<v1::Sandbox>, ClientError> {
    let mut rest = Vec::new();
    for sandbox in sandboxes {
        let machine = transfers::refs(&sandbox, |kind| {
            kind == v1::VolumeKind::Machine && sandbox.phase() == v1::Phase::Pending
        });
        // A detached machine volume without saved memory has neither a checkpoint nor a pin.
        if !transfers::read(client, &machine)
            .await?
            .iter()
            .any(|volume| volume.pinned || volume.last_checkpoint.is_some())
        {
            rest.push(sandbox);
        }
    }
    Ok(rest)
}
