//! What is to run in a sandbox.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_statemachine::Rejection;
use sandkeeper_statemachine::limits::{MAX_LABEL_TEXT_BYTES, MAX_TEXT_BYTES, check_program};

use super::Fields;

/// Checks a task. Agents take it as the wire has it.
///
/// # Errors
/// Every violation.
pub(crate) fn exec_task(wire: Option<v1::ExecTask>) -> Result<v1::ExecTask, Rejection> {
    let mut fields = Fields::default();
    match wire.as_ref().and_then(|wire| wire.task.as_ref()) {
        Some(Task::Command(command)) => check_command(&mut fields, command),
        Some(Task::ReadFiles(v1::ReadFiles { path, .. })) => {
            check_path(&mut fields, "start.task.read_files.path", path);
        }
        Some(Task::WriteFiles(v1::WriteFiles { path, .. })) => {
            check_path(&mut fields, "start.task.write_files.path", path);
        }
        _ => fields.refuse("start.task", "must be a command, read_files or write_files"),
    }
    fields.done()?;
    Ok(wire.unwrap_or_default())
}

fn check_command(fields: &mut Fields, command: &v1::ExecCommand) {
    let mut part = Fields::default();
    part.require(!command.command.is_empty(), "command", "must have a program");
    part.check(check_program(&command.command, &command.envs, &command.working_dir));
    let user = command.user.len() <= MAX_LABEL_TEXT_BYTES && !command.user.contains('\0');
    part.require(user, "user", format!("must have at most {MAX_LABEL_TEXT_BYTES} bytes, without NUL"));
    fields.take_in("start.task.command.", part);
}

fn check_path(fields: &mut Fields, field: &str, path: &str) {
    let good = !path.is_empty() && path.len() <= MAX_TEXT_BYTES && !path.contains('\0');
    fields.require(good, field, format!("must have 1 to {MAX_TEXT_BYTES} bytes, without NUL"));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn refused(task: Task) -> Vec<String> {
        let Err(Rejection::Invalid(violations)) = exec_task(Some(v1::ExecTask { task: Some(task) })) else {
            panic!("it is refused")
        };
        violations.into_iter().map(|violation| violation.field).collect()
    }

    #[test]
    fn every_violation_is_named() {
        let bad = v1::ExecCommand {
            command: vec!["a\0b".into()],
            envs: BTreeMap::from([("A=B".into(), String::new())]),
            working_dir: "relative".into(),
            user: "u".repeat(MAX_LABEL_TEXT_BYTES + 1),
            ..v1::ExecCommand::default()
        };
        let names =
            ["envs", "command", "working_dir", "user"].map(|name| format!("start.task.command.{name}"));
        assert_eq!(refused(Task::Command(bad)), names);
        assert_eq!(refused(Task::ReadFiles(v1::ReadFiles::default())), ["start.task.read_files.path"]);
        assert_eq!(refused(Task::WriteFiles(v1::WriteFiles::default())), ["start.task.write_files.path"]);
        assert!(exec_task(None).is_err());
        let good = v1::ExecCommand { command: vec!["true".into()], ..v1::ExecCommand::default() };
        let good = v1::ExecTask { task: Some(Task::Command(good)) };
        assert_eq!(exec_task(Some(good.clone())).unwrap(), good);
    }
}
