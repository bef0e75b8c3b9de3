//! The leader's reconciler for jobs and builds. It sends each to the agent of its running sandbox, and records the result.
//!
//! An agent runs each once, however often it is sent. The runner therefore repeats after any failure, and a new leader
//! starts over from the state.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sandkeeper_async::Backoff;
use sandkeeper_control_consensus::raft::while_leading;
use sandkeeper_control_leader::sessions::Relayed;
use sandkeeper_control_wire::catalog_request;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, TunnelFailureKind, open_tunnel};
use sandkeeper_statemachine::{
    Actor, AgentId, Command, JUDGE_SINCE, JobCommand, JobResult, Phase, Request, SandboxId, State, Term,
};
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Code, Status};

use crate::services::Api;
use crate::services::call::DEFAULT_DEADLINE;
use crate::services::convert::job as convert;

/// The pool of running jobs and builds, of which one namespace gets 560. Each takes one of the leader's tunnels.
const MAX_RUNNING_JOBS: usize = 1_280;
/// The delays between attempts for one job.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(2);
/// The runner rests this many times as long as it took to scan the running jobs.
const REST_FACTOR: u32 = 20;

impl Api {
    /// Runs jobs and builds in each term in which this node leads, until it stops.
    pub(in crate::services) async fn run_jobs(self) {
        let parts = self.parts();
        while_leading(parts.raft.leadership(), &parts.stop, |term| self.reconcile_jobs(term)).await;
    }

    /// Keeps one attempt going for each unfinished job or build whose sandbox runs.
    async fn reconcile_jobs(&self, term: Term) {
        let replica = self.parts().raft.replica();
        let mut views = replica.subscribe();
        views.mark_changed();
        // Dropping a guard ends its attempt.
        let mut started: HashMap<SandboxId, (DropGuard, Permit)> = HashMap::new();
        let running = Pool::new(MAX_RUNNING_JOBS, "running jobs", "wait");
        let mut attempts = FuturesUnordered::new();
        let mut rested = Instant::now();
        loop {
            let changed = async {
                sleep_until(rested).await;
                views.changed().await
            };
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                Some(_) = attempts.next() => continue,
            }
            let began = Instant::now();
            let has_work =
                |state: &State| state.has_unfinished_jobs() || state.build_sandboxes().next().is_some();
            let state = replica.look(|view| has_work(&view.state).then(|| view.state.clone()));
            let state = state.unwrap_or_default();
            started.retain(|id, _| {
                state.job(id).is_some_and(|job| job.input().is_some()) || state.build_in(id).is_some()
            });
            let mut ready: Vec<_> = state
                .placed_job_sandboxes(None)
                .chain(state.build_sandboxes())
                .filter(|sandbox| {
                    sandbox.status.phase == Phase::Running && !started.contains_key(&sandbox.id)
                })
                .collect();
            ready.sort_unstable_by_key(|sandbox| sandbox.status.running_since);
            for sandbox in ready {
                let claim = Claim::namespace(sandbox.spec.name.namespace.as_str());
                let Ok(permit) = running.take(&claim) else { continue };
                let over = CancellationToken::new();
                started.insert(sandbox.id.clone(), (over.clone().drop_guard(), permit));
                attempts.push(over.run_until_cancelled_owned(self.complete_job(
                    term,
                    sandbox.id.clone(),
                    claim,
                )));
            }
            rested = Instant::now() + began.elapsed() * REST_FACTOR;
        }
    }

    /// Tries until the result is recorded.
    async fn complete_job(&self, term: Term, id: SandboxId, claim: Claim) {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        while let Err(error) = self.attempt_job(term, &id, &claim).await {
            tracing::debug!(sandbox = %id, error = error.message(), "cannot complete a job or build; trying again");
            sleep(backoff.advance()).await;
        }
    }

    async fn attempt_job(&self, term: Term, id: &SandboxId, claim: &Claim) -> Result<(), Status> {
        // A deposed leader must not start work that has since been cancelled.
        let state = self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state;
        let Some(sandbox) = state.sandbox(id) else { return Ok(()) };
        let Some(agent) = sandbox.holder().cloned() else { return Ok(()) };
        // A restarted agent must get the rules again before a command needs them.
        let has_rules = sandbox.spec.template.options().egress_options.is_some()
            || state.egress_policy(&sandbox.spec.name.namespace).is_some();
        if has_rules || state.is_claim_with_egress(sandbox) {
            self.confirm_egress(id, state.revision(), None, Instant::now() + DEFAULT_DEADLINE).await?;
        }
        let request = if let Some((namespace, build)) = state.build_in(id).cloned() {
            let result = async {
                let task = self.build_task(&state, &namespace, &build).await?;
                drop(state);
                let result = self.result_of(&agent, id, Task::Build(Box::new(task)), claim).await?;
                Ok(*result.build.unwrap_or_default())
            };
            let action = self.finish_build(&namespace, build.id, Box::pin(result).await).await?;
            catalog_request(Actor::Agent(agent), namespace, action)
        } else {
            let Some(input) = state.job(id).and_then(|job| job.input()) else { return Ok(()) };
            let task = Task::Job(convert::task(input));
            let has_details = state.cluster_version() >= JUDGE_SINCE;
            drop(state);
            let mut result = match self.result_of(&agent, id, task, claim).await {
                Err(status) if status.code() != Code::Unavailable => JobResult::failed(status.message()),
                result => convert::result(result?.job.unwrap_or_default()),
            };
            if !has_details {
                result.details = None;
            }
            let command = Command::Job(Box::new(JobCommand::Finish { id: id.clone(), result }));
            Request { actor: Actor::Agent(agent), id: None, command }
        };
        let recorded = self.parts().commands.submit_in_term(term, request, Instant::now() + DEFAULT_DEADLINE);
        recorded.await.map(drop).map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Waits for the agent's result. The expiry of the sandbox bounds the wait. Every error but UNAVAILABLE is final.
    async fn result_of(
        &self,
        agent: &AgentId,
        id: &SandboxId,
        task: Task,
        claim: &Claim,
    ) -> Result<v1::TaskResult, Status> {
        let kind = open_tunnel::Kind::Exec(v1::ExecTask::from(task));
        let dial_by = Instant::now() + DEFAULT_DEADLINE;
        let opened = self.parts().sessions.open_tunnel(agent, id.to_string(), kind, claim, dial_by).await;
        let mut tunnel = opened.map_err(|why| Status::unavailable(format!("{why:?}")))?;
        loop {
            match tunnel.up.recv().await.ok_or_else(|| Status::unavailable("the agent closed the tunnel"))? {
                Ok(Relayed::Output(Output::Result(result)))
                    if result.job.is_some() || result.build.is_some() =>
                {
                    return Ok(result);
                }
                Ok(_) => {}
                Err(failure) => {
                    let code = match failure.kind() {
                        TunnelFailureKind::NotSupported | TunnelFailureKind::CanNotStart => {
                            Code::FailedPrecondition
                        }
                        _ => Code::Unavailable,
                    };
                    return Err(Status::new(code, failure.reason));
                }
            }
        }
    }
}
