//! Gives the commands and the supervisor of a claimed sandbox the variables of its claim.
//!
//! The agent started the sandbox as a warm instance, so it knows only the template's variables and the instance's name.

use std::collections::BTreeMap;

use sandkeeper_control_leader::secrets::Secrets;
use sandkeeper_proto::Reason;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_statemachine::SandboxSpec;

use crate::services::status::Problem;

/// The task with the sandbox's variables below its own. The error says which secret cannot be decrypted.
pub(super) fn with_variables(
    task: &v1::ExecTask,
    spec: &SandboxSpec,
    secrets: &Secrets,
) -> Result<v1::ExecTask, Problem> {
    let mut task = task.clone();
    let command = match &mut task.task {
        _ if !spec.template.is_claimed() => return Ok(task),
        Some(Task::Command(command) | Task::Start(v1::StartTask { command: Some(command), .. })) => {
            Some(command)
        }
        Some(Task::Connect(_)) => None,
        _ => return Ok(task),
    };
    let mut envs: BTreeMap<String, String> = (&spec.template.envs).into();
    match secrets.open_all(spec) {
        Ok(mut opened) => envs.append(&mut opened),
        // A port stays reachable through a node that lacks the key.
        Err(_) if command.is_none() => return Ok(task),
        Err(why) => return Err(Problem::new(Reason::CanNotStart, why)),
    }
    envs.insert("SANDKEEPER_SANDBOX_NAME".to_owned(), spec.name.name.to_string());
    envs.insert("SANDKEEPER_SANDBOX_NAMESPACE".to_owned(), spec.name.namespace.to_string());
    task.claim_envs.clone_from(&envs);
    if let Some(command) = command {
        // A named user gets that user's home, as in any other sandbox.
        envs.retain(|name, _| name != "HOME" || command.user.is_empty());
        envs.append(&mut command.envs);
        command.envs = envs;
    }
    Ok(task)
}
