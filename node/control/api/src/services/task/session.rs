//! Keeps agents and supervisors that do not know `ExecCommand.session` from running a session's line as a program, and
//! those that do not know `StartTask.autostart` from starting a process only once.
//!
//! They ignore the fields, so the command gets a first word that names no program. A current supervisor skips that word.

use sandkeeper_proto::legacy_reasons::has_run_marker;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, SessionKind, TunnelFailure, TunnelFailureKind};

const MARKER: &str = ":session";
const AUTOSTART_MARKER: &str = ":autostart";
/// For a task with `stored_envs`, which earlier supervisors would leave out of later starts.
const STORED_ENVS_MARKER: &str = ":autostart-envs";

/// Marks the command of a session, or of a process that starts with its sandbox. Other tasks stay unchanged. Call it before
/// adding variables to the caller's.
pub(super) fn marked(mut task: v1::ExecTask) -> v1::ExecTask {
    if let Some(Task::Command(command) | Task::Start(v1::StartTask { command: Some(command), .. })) =
        &mut task.task
        && command.session() != SessionKind::Unspecified
    {
        command.command.insert(0, MARKER.to_owned());
    }
    if let Some(Task::Start(v1::StartTask { command: Some(command), autostart: true, stored_envs, .. })) =
        &mut task.task
    {
        *stored_envs = command.envs.keys().filter(|name| *name != "TERM").cloned().collect();
        let marker = if stored_envs.is_empty() { AUTOSTART_MARKER } else { STORED_ENVS_MARKER };
        command.command.insert(0, marker.to_owned());
    }
    task
}

/// Explains the failure to run the marker as a program.
pub(super) fn explained(failure: TunnelFailure) -> TunnelFailure {
    let reason = if has_run_marker(&failure, MARKER) {
        "this sandbox does not support SSH sessions; upgrade its agent, and then restart the sandbox"
    } else if has_run_marker(&failure, STORED_ENVS_MARKER) {
        "this sandbox does not support autostart with variables; upgrade its agent, and then restart the sandbox"
    } else if has_run_marker(&failure, AUTOSTART_MARKER) {
        "this sandbox does not support autostart; upgrade its agent, and then restart the sandbox"
    } else {
        return failure;
    };
    TunnelFailure {
        kind: TunnelFailureKind::NotSupported.into(),
        reason: reason.to_owned(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_agent_runs_nothing_and_the_caller_learns_why() {
        let program = |session: SessionKind| {
            let command = vec!["reboot".to_owned()];
            let command = v1::ExecCommand { command, session: session.into(), ..Default::default() };
            let task = marked(v1::ExecTask::from(Task::Command(command)));
            let Some(Task::Command(sent)) = task.task else { panic!("it is a command") };
            sent.command[0].clone()
        };
        let reported = |session| {
            let reason = format!("{}: No such file or directory", program(session));
            explained(TunnelFailure {
                kind: TunnelFailureKind::ProgramNotFound.into(),
                reason,
                ..Default::default()
            })
            .kind()
        };
        assert_eq!(program(SessionKind::Unspecified), "reboot");
        assert_eq!(reported(SessionKind::Unspecified), TunnelFailureKind::ProgramNotFound);
        assert_eq!(reported(SessionKind::Shell), TunnelFailureKind::NotSupported);
    }

    #[test]
    fn an_old_supervisor_does_not_ignore_autostart() {
        let command = Some(v1::ExecCommand { command: vec!["httpd".to_owned()], ..Default::default() });
        let task =
            marked(Task::Start(v1::StartTask { command, autostart: true, ..Default::default() }).into());
        let Some(Task::Start(sent)) = task.task else { panic!("it is a start") };
        let reason = format!("{}: No such file or directory", sent.command.unwrap().command[0]);
        let kind = TunnelFailureKind::ProgramNotFound.into();
        let failure = explained(TunnelFailure { kind, reason, ..Default::default() });
        assert!(failure.reason.contains("does not support autostart"), "{failure:?}");
    }
}
