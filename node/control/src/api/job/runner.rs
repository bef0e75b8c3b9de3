//! The leader's reconciler for jobs. It sends each job to the agent of its running sandbox, and records the result.
//!
//! An agent runs a job once, however often it is sent. The runner therefore repeats after any failure, and a new leader
//! starts over from the state.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind, open_tunnel};
use sandkeeper_statemachine::{
    Actor, AgentId, Command, JobCommand, JobResult, Phase, Request, SandboxId, State, Term,
};
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::api::Api;
use crate::api::call::DEFAULT_DEADLINE;
use crate::api::convert::job as convert;
use crate::raft::LeaderTerm;
use crate::sessions::Relayed;

/// The pool of running jobs, of which one namespace gets 560. Each takes one of the leader's tunnels.
const MAX_RUNNING_JOBS: usize = 1_280;
/// The delays between attempts for one job.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(2);
/// The runner rests this many times as long as it took to scan the queue.
const REST_FACTOR: u32 = 20;

impl Api {
    /// Runs jobs in each term in which this node leads, until it stops.
    pub(in crate::api) async fn run_jobs(self) {
        let mut leads = self.parts().raft.leadership();
        loop {
            let leadership = *leads.borrow_and_update();
            let lead = async {
                if let Some(LeaderTerm { term }) = leadership {
                    self.reconcile_jobs(term).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                changed = leads.changed() => if changed.is_err() { return },
                () = self.parts().stop.cancelled() => return,
                () = lead => {}
            }
        }
    }

    /// Keeps one attempt going for each unfinished job whose sandbox runs.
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
            let state = replica.look(|view| view.state.has_unfinished_jobs().then(|| view.state.clone()));
            let state = state.unwrap_or_default();
            started.retain(|id, _| state.job(id).is_some_and(|job| job.input().is_some()));
            let mut ready: Vec<_> = state
                .job_sandboxes(None)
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

    /// Tries until the job's result is recorded.
    async fn complete_job(&self, term: Term, id: SandboxId, claim: Claim) {
        let mut delay = FIRST_RETRY;
        while let Err(error) = self.attempt_job(term, &id, &claim).await {
            tracing::debug!(job = %id, error, "cannot complete a job; trying again");
            sleep(delay).await;
            delay = LAST_RETRY.min(delay * 2);
        }
    }

    async fn attempt_job(&self, term: Term, id: &SandboxId, claim: &Claim) -> Result<(), String> {
        // A deposed leader must not start a job that has since been deleted.
        let deadline = Instant::now() + DEFAULT_DEADLINE;
        let view = self.parts().raft.read_index(deadline).await.map_err(|error| error.to_string())?;
        let Some((agent, task)) = task_of(&view.state, id) else { return Ok(()) };
        drop(view);
        let result = self.result_of(&agent, id, task, claim, deadline).await?;
        let command = Command::Job(Box::new(JobCommand::Finish { id: id.clone(), result }));
        let request = Request { actor: Actor::Agent(agent), id: None, command };
        let recorded = self.parts().commands.submit_in_term(term, request, Instant::now() + DEFAULT_DEADLINE);
        recorded.await.map(drop).map_err(|error| error.to_string())
    }

    /// Waits for the agent's result. The expiry of the job's sandbox bounds the wait.
    async fn result_of(
        &self,
        agent: &AgentId,
        id: &SandboxId,
        task: v1::JobTask,
        claim: &Claim,
        dial_by: Instant,
    ) -> Result<JobResult, String> {
        let kind = open_tunnel::Kind::Exec(v1::ExecTask { task: Some(v1::exec_task::Task::Job(task)) });
        let opened = self.parts().sessions.open_tunnel(agent, id.to_string(), kind, claim, dial_by).await;
        let mut tunnel = opened.map_err(|why| format!("{why:?}"))?;
        loop {
            match tunnel.up.recv().await.ok_or("the agent closed the tunnel")? {
                Ok(Relayed::Output(Output::Result(v1::TaskResult { job: Some(result), .. }))) => {
                    return Ok(convert::result(result));
                }
                Ok(_) => {}
                Err(failure) => {
                    let is_final = matches!(
                        failure.kind(),
                        TunnelFailureKind::NotSupported | TunnelFailureKind::CanNotStart
                    );
                    return if is_final {
                        Ok(JobResult::failed(failure.reason))
                    } else {
                        Err(failure.reason)
                    };
                }
            }
        }
    }
}

/// The agent and the task of a job. None: the job is over.
fn task_of(state: &State, id: &SandboxId) -> Option<(AgentId, v1::JobTask)> {
    Some((state.sandbox(id)?.holder()?.clone(), convert::task(state.job(id)?.input()?)))
}
