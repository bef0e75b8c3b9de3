//! Has an agent pull a sandbox's new image before the update is decided, so that a failed pull changes nothing.

use sandkeeper_control_leader::sessions::{NotOpened, Relayed, Tunnel};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_statemachine::{
    AgentId, Command, Draft, ImageChange, Outcome, Rejection, Request, Sandbox, SandboxUpdate,
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::status::{rejected, unavailable};
use crate::services::task::detour::too_many_tunnels;
use crate::services::volume::dry_run::DryRun;

impl Api {
    /// Pulls the image that an update names in a registry, and pins the update to the digest that was pulled.
    pub(super) async fn pull_new_image(&self, request: &mut Request, call: &Call) -> Result<(), Status> {
        let Some(sandbox) = self.awaiting_pull(request, call).await? else { return Ok(()) };
        let Command::UpdateSandbox { update: SandboxUpdate { image: Some(change), .. }, .. } =
            &mut request.command
        else {
            return Ok(());
        };
        let digest = self.pull(&sandbox, change, call).await?;
        // A sandbox that pulls at every start follows its tag.
        if !digest.is_empty() && !sandbox.spec.template.options().always_pulls() {
            change.pulled = Some(digest);
        }
        Ok(())
    }

    /// The sandbox, if the update would give it an image that is not in the cluster. The update is decided on a draft
    /// that is then discarded, so that a rejected one causes no pull.
    async fn awaiting_pull(&self, request: &Request, call: &Call) -> Result<Option<Sandbox>, Status> {
        let Command::UpdateSandbox { update: SandboxUpdate { image: Some(_), .. }, .. } = &request.command
        else {
            return Ok(None);
        };
        let state = self.read(None, call.deadline).await?.state;
        let time = state.last_time();
        Ok(match Draft::new(state, time).decide(request, &mut DryRun).map_err(rejected)? {
            Outcome::Sandbox { sandbox, duplicate: false, .. } => {
                Some(*sandbox).filter(|updated| updated.spec.template.cluster_image.is_none())
            }
            _ => None,
        })
    }

    /// The agent that has run the sandbox, or else another one that could.
    fn puller(&self, sandbox: &Sandbox) -> Option<AgentId> {
        let sessions = &self.parts().sessions;
        let shape = sandbox.spec.template.shape();
        let last = sandbox.status.agent.as_ref().and_then(|agent| sessions.get(agent));
        let mut candidates = last.into_iter().chain(sessions.all());
        candidates.find(|session| session.spec.could_run(&shape)).map(|session| session.spec.agent_id.clone())
    }

    /// Returns the digest that a tag has in its registry, or nothing if the name needs no pinning.
    async fn pull(&self, sandbox: &Sandbox, change: &ImageChange, call: &Call) -> Result<String, Status> {
        let name = &sandbox.spec.name;
        let agent = self
            .puller(sandbox)
            .ok_or_else(|| unavailable("no agent that could pull the image is connected"))?;
        let claim = call.share_in(&name.namespace);
        let kind = Kind::PullImage(change.image.clone());
        let deadline = call.deadline.min(Instant::now() + DEFAULT_DEADLINE);
        let opened =
            self.parts().sessions.open_tunnel(&agent, sandbox.id.to_string(), kind, &claim, deadline);
        let tunnel = self.unless_stopped(Box::pin(opened)).await?.map_err(|why| match why {
            NotOpened::TooMany(full) => too_many_tunnels(&full),
            NotOpened::Agent(why) => unavailable(&why),
        })?;
        let pulled = self.unless_stopped(timeout_at(call.deadline, digest_from(tunnel))).await?;
        pulled
            .unwrap_or_else(|_| Err("the pull did not finish before the deadline; try again".to_owned()))
            .map_err(|why| {
                rejected(Rejection::FailedPrecondition(format!(
                    "{name} is unchanged, because agent {agent} cannot get its new image: {why}"
                )))
            })
    }
}

async fn digest_from(mut tunnel: Tunnel) -> Result<String, String> {
    while let Some(received) = tunnel.up.recv().await {
        if let Relayed::Output(Output::Result(result)) = received.map_err(|failure| failure.reason)? {
            return Ok(result.image_digest);
        }
    }
    Err("the agent disconnected; try again".to_owned())
}
