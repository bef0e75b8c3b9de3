//! Waits until a STRONG create runs, or until a sandbox reaches a phase. Changes of this replica's state wake
//! the waits, which never poll.

use std::time::Duration;

use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_leader::commands::how_to_repeat;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{
    AgentId, AgentStatus, Phase, Rejection, RequestKey, RequestResult, Revision, Sandbox, SandboxRef, State,
};
use tokio::time::Instant;
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::sandbox::{self as convert, request as sandbox_request};
use crate::services::status::{Problem, rejected};

/// The outcome of a STRONG create.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// It runs, or ran.
    Ran,
    /// It failed, and was rolled back.
    RolledBack(String),
    /// It was terminated, or it expired.
    Ended,
    /// It was stopped before it ran.
    Stopped,
    /// This agent was lost before it reported that it runs.
    Lost(AgentId),
}

/// The outcome of a STRONG create in this state, or `None` if not yet known. `created` is the sandbox when the
/// request was decided, which for a retry is later than its creation.
fn progress(state: &State, created: &Sandbox, key: &RequestKey) -> Option<Progress> {
    if created.status.ever_ran {
        // The leader may be ahead, and the response comes from this state.
        let has_caught_up = state.sandbox(&created.id).is_none_or(|sandbox| sandbox.status.ever_ran);
        return has_caught_up.then_some(Progress::Ran);
    }
    let Some(sandbox) = state.sandbox(&created.id) else {
        return Some(match state.remembered_result(key) {
            Some(RequestResult::RolledBack { reason }) => Progress::RolledBack(reason),
            _ => Progress::Ended,
        });
    };
    match sandbox.status.phase {
        // A short program may exit before this replica's readers see it run. A later generation may not be
        // running yet.
        _ if sandbox.status.ever_ran => Some(Progress::Ran),
        Phase::Terminating => Some(Progress::Ended),
        Phase::Stopping | Phase::Stopped => Some(Progress::Stopped),
        // The agent may be back, and about to report.
        Phase::Lost => sandbox.holder().filter(|agent| is_lost(state, agent)).cloned().map(Progress::Lost),
        // A failed sandbox is rolled back once its resources are released.
        Phase::Pending | Phase::Allocated | Phase::Running | Phase::Failed => None,
    }
}

fn is_lost(state: &State, agent: &AgentId) -> bool {
    state.agent(agent).is_some_and(|agent| agent.status == AgentStatus::Lost)
}

/// The sandbox of a STRONG create that has run.
pub(in crate::services) struct Ran {
    pub sandbox: v1::Sandbox,
    /// The revision of the state that showed this.
    pub revision: Revision,
}

impl Api {
    /// Waits until the sandbox of a STRONG create runs. `revision` is that of its creation event.
    pub(in crate::services) async fn until_it_runs(
        &self,
        created: &Sandbox,
        revision: Revision,
        key: &RequestKey,
        deadline: Instant,
    ) -> Result<Ran, Status> {
        let id = &created.id;
        let replica = self.parts().raft.replica();
        let known = |view: &View| {
            if view.revision() < revision { None } else { progress(&view.state, created, key) }
        };
        let wait = self.parts().waiters.until(id, replica, deadline, known);
        // The error carries the request id, without which a caller that set none could not retry.
        let waited =
            self.unless_cut_off(wait).await.map_err(|status| self.wait_on_elsewhere(&status, key))?;
        let Some((view, known)) = waited else {
            return Err(not_running_yet(replica.state().sandbox(id).unwrap_or(created), key));
        };
        match known {
            Progress::Ran => {
                let sandbox = match view.state.sandbox(id) {
                    Some(now) => convert::sandbox(now, &view.state),
                    None => convert::gone(convert::sandbox(created, &view.state)),
                };
                Ok(Ran { sandbox, revision: view.revision() })
            }
            Progress::RolledBack(reason) => Err(rejected(Rejection::RolledBack { reason })),
            Progress::Stopped => {
                let text =
                    format!("sandbox {id} was stopped before it was seen running; it can be started again");
                Err(Problem::new(Reason::Stopped, text).with("sandbox_id", id).status())
            }
            Progress::Lost(agent) => {
                let text = format!(
                    "sandbox {id} is LOST: agent {agent} went silent before the sandbox was seen running; terminate it and \
                     create another, or wait until the agent returns"
                );
                Err(Problem::new(Reason::AgentLost, text)
                    .with("sandbox_id", id)
                    .with("agent_id", &agent)
                    .with_request_id(Some(&key.id))
                    .status())
            }
            Progress::Ended => {
                let text = format!("sandbox {id} was terminated before it was seen running");
                Err(Problem::new(Reason::Terminated, text).with("sandbox_id", id).status())
            }
        }
    }

    /// The error for a node that is stopping or partitioned while the create continues.
    fn wait_on_elsewhere(&self, why: &Status, key: &RequestKey) -> Status {
        let text = format!("{}; to keep waiting, {}", why.message(), how_to_repeat(&key.id));
        let reason =
            if self.parts().stop.is_cancelled() { Reason::ShuttingDown } else { Reason::Unavailable };
        Problem::new(reason, text).with_request_id(Some(&key.id)).retry_after(Duration::ZERO).status()
    }

    /// Waits until a sandbox is in one of the phases, or gone.
    pub(in crate::services) async fn wait_for_phase(
        &self,
        wire: &v1::WaitSandboxRequest,
        call: &Call,
    ) -> Result<v1::WaitSandboxResponse, Status> {
        let sandbox_request::Wait { sandbox: wanted, phases } =
            sandbox_request::wait(wire).map_err(rejected)?;
        let read = self.read(None, call.deadline).await?;
        let found = match call.scope().find(&read.state, &wanted) {
            Ok(found) => Some(found.clone()),
            Err(_) if phases.contains(&v1::Phase::Gone) => terminating_sandbox(&read.state, &wanted)
                .filter(|found| call.reach.includes(found.owner()))
                .cloned(),
            Err(rejection) => return Err(rejected(&rejection)),
        };
        let Some(found) = found else {
            // The wait is already satisfied: no sandbox has that name or id.
            let sandbox = Some(convert::never_seen(&wanted));
            return Ok(v1::WaitSandboxResponse { header: Some(self.header(&read)), sandbox });
        };
        // Holding a state forces copy-on-write, and the wait may take hours.
        drop(read);
        let id = found.id.clone();
        let mut last = found;
        let replica = self.parts().raft.replica();
        let reached = |view: &View| match view.state.sandbox(&id) {
            // A reader that began after the linearizable read sees nothing older.
            None => Some(()),
            Some(now) => {
                last = now.clone();
                phases.contains(&convert::phase(now)).then_some(())
            }
        };
        let wait = self.parts().waiters.until(&id, replica, call.deadline, reached);
        match self.unless_cut_off(wait).await? {
            Some((view, ())) => {
                let sandbox = match view.state.sandbox(&id) {
                    Some(now) => convert::sandbox(now, &view.state),
                    None => convert::gone(convert::sandbox(&last, &view.state)),
                };
                let header = Some(self.header_at(view.revision(), true));
                Ok(v1::WaitSandboxResponse { header, sandbox: Some(sandbox) })
            }
            None => Err(still_waiting(&last, &phases)),
        }
    }
}

/// The newest sandbox that has released this name but is still terminating.
pub(in crate::services) fn terminating_sandbox<'a>(
    state: &'a State,
    wanted: &SandboxRef,
) -> Option<&'a Sandbox> {
    let SandboxRef::Name(name) = wanted else { return None };
    state.sandbox_leaving(name)
}

fn not_running_yet(sandbox: &Sandbox, key: &RequestKey) -> Status {
    let phase = sandbox.status.phase.as_str();
    let reason = if sandbox.status.reason.is_empty() {
        String::new()
    } else {
        format!(" ({})", sandbox.status.reason)
    };
    let text = format!(
        "sandbox {} is still {phase}{reason}; the operation continues: to keep waiting, {}",
        sandbox.id,
        how_to_repeat(&key.id)
    );
    Problem::new(Reason::NotRunningYet, text)
        .with("sandbox_id", &sandbox.id)
        .with("phase", &phase)
        .with_request_id(Some(&key.id))
        .status()
}

fn still_waiting(sandbox: &Sandbox, phases: &[v1::Phase]) -> Status {
    let phase = sandbox.status.phase_name();
    let wanted: Vec<&str> =
        phases.iter().map(|phase| phase.as_str_name().trim_start_matches("PHASE_")).collect();
    let text = format!("sandbox {} is still {phase}, not {}", sandbox.id, wanted.join(" or "));
    Problem::new(Reason::StillWaiting, text).with("sandbox_id", &sandbox.id).with("phase", &phase).status()
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, Command, ReportedState, Timestamp, VOLUMES_SINCE};
    use test_lives::world::{World, agent, incarnation};

    use super::*;
    use crate::services::convert::sandbox::target::find;

    #[test]
    fn a_strong_create_is_followed_to_its_end() {
        let mut world = World::with_agent();
        let (id, key) = world.create_strong("web");
        let created = world.state.sandbox(&id).unwrap().clone();
        assert_eq!(progress(&world.state, &created, &key), None, "allocated, not yet running");
        let mut ran = world.clone();
        ran.report(&id, ReportedState::Running { endpoints: vec![], lease_revision: 0 });
        assert_eq!(progress(&ran.state, &created, &key), Some(Progress::Ran));
        let asked_again = ran.state.sandbox(&id).unwrap().clone();
        assert_eq!(progress(&world.state, &asked_again, &key), None, "a retry waits for a lagging replica");
        assert_eq!(progress(&ran.state, &asked_again, &key), Some(Progress::Ran));
        ran.report(
            &id,
            ReportedState::Exited {
                exit_code: Some(0),
                reason: String::new(),
                expired: false,
                lease_over: false,
            },
        );
        assert_eq!(progress(&ran.state, &created, &key), Some(Progress::Ran), "over, but it ran");
        ran.terminate(&id);
        assert!(ran.state.sandbox(&id).is_none());
        assert_eq!(progress(&ran.state, &asked_again, &key), Some(Progress::Ran), "the first answer again");
        let mut stopped = world.clone();
        stopped.run(Command::UpgradeCluster { version: VOLUMES_SINCE }, Actor::Leader);
        stopped.stop(&id);
        assert_eq!(progress(&stopped.state, &created, &key), Some(Progress::Stopped));
        let mut lost = world.clone();
        lost.run(Command::LoseAgent { agent: agent(), incarnation: incarnation() }, Actor::Leader);
        assert_eq!(progress(&lost.state, &created, &key), Some(Progress::Lost(agent())));
        let mut ended = world.clone();
        ended.terminate(&id);
        assert_eq!(progress(&ended.state, &created, &key), Some(Progress::Ended));
        world.report(&id, ReportedState::StartFailed { reason: "no such program".into() });
        assert_eq!(
            progress(&world.state, &created, &key),
            Some(Progress::RolledBack("no such program".into()))
        );
    }

    #[test]
    fn a_freed_name_still_finds_the_terminating_sandbox() {
        let mut world = World::with_agent();
        let (id, _) = world.create_strong("web");
        let name = SandboxRef::Name(World::name("web"));
        world.terminate(&id);
        assert!(find(&world.state, &name).is_err());
        assert_eq!(terminating_sandbox(&world.state, &name).map(|sandbox| &sandbox.id), Some(&id));
        world.report(&id, ReportedState::Absent);
        assert!(terminating_sandbox(&world.state, &name).is_none());
        assert_eq!(convert::never_seen(&name).phase(), v1::Phase::Gone);
        assert!(world.state.last_time() > Timestamp(0));
    }

    #[test]
    fn a_wait_names_phases_and_a_sandbox() {
        let wire = v1::WaitSandboxRequest { r#ref: None, phases: vec![] };
        let Err(Rejection::Invalid(violations)) = sandbox_request::wait(&wire) else {
            panic!("it must be refused")
        };
        let fields: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
        assert_eq!(fields, ["ref", "phases"]);
    }
}
