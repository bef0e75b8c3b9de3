//! Commands beside the workload: under its limits, in its surroundings. All that has to be known of it is in the sandbox's
//! directory, so it makes no difference whether this agent has started the sandbox or an earlier one.

use std::path::PathBuf;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::Shared;
use crate::blocking::blocking;
use crate::runtime::exec::{Exec, ExecError, ExecSpec, FilesTask, enter};
use crate::shim::enter::{Host, Order, Task};
use crate::shim::{GENERATION_VARIABLE, ID_VARIABLE, ShimSpec};

/// What terminals are told to be that no caller has named: every program knows how to write to it.
const TERM: &str = "xterm";

pub(super) async fn exec(shared: &Shared, sandbox_id: &str, spec: ExecSpec) -> Result<Exec, ExecError> {
    if !spec.user.is_empty() {
        let reason = "the process runtime cannot run a command as another user; omit the user";
        return Err(ExecError::NotSupported(reason.to_owned()));
    }
    let (sandbox, host, ended) = look(shared, sandbox_id).await?;
    let (terminal, stdin) = (spec.terminal, spec.stdin);
    let order = order(&sandbox, host, command(&sandbox, spec));
    enter(Arc::clone(&shared.guards.fork_client), order, terminal, stdin, ended).await
}

pub(super) async fn copy(shared: &Shared, sandbox_id: &str, files: FilesTask) -> Result<Exec, ExecError> {
    let (sandbox, host, ended) = look(shared, sandbox_id).await?;
    let task = Task::Copy { working_dir: sandbox.working_dir.clone(), files };
    enter(Arc::clone(&shared.guards.fork_client), order(&sandbox, host, task), None, true, ended).await
}

/// What the sandbox is, its first process, and what is cancelled when it ends.
async fn look(shared: &Shared, sandbox_id: &str) -> Result<(ShimSpec, Host, CancellationToken), ExecError> {
    let handle = shared.guards.handle(sandbox_id).ok_or(ExecError::NotRunning)?;
    let (dir, shim) = (shared.guards.dir(sandbox_id), handle.process());
    let looked_at = blocking(move || Ok::<_, std::io::Error>((dir.read_spec()?, Host::under(&shim)?))).await;
    match looked_at {
        Ok((Some(sandbox), Some(host))) => Ok((sandbox, host, handle.end())),
        Ok(_) => Err(ExecError::NotRunning),
        Err(error) => Err(ExecError::CanNotStart(format!("cannot inspect the sandbox: {error}"))),
    }
}

fn order(sandbox: &ShimSpec, host: Host, task: Task) -> Order {
    Order {
        host: sandbox.namespaces.then_some(host),
        groups: sandbox.groups.clone(),
        open_files: sandbox.open_files,
        data: sandbox.data,
        task,
    }
}

fn command(sandbox: &ShimSpec, spec: ExecSpec) -> Task {
    let mut envs = (*sandbox.envs).clone();
    if spec.terminal.is_some() {
        envs.entry("TERM".to_owned()).or_insert_with(|| TERM.to_owned());
    }
    envs.extend(spec.envs);
    // What it leaves behind is found by this.
    let marks = [ID_VARIABLE, GENERATION_VARIABLE].into_iter();
    envs.extend(marks.filter_map(|name| Some((name.to_owned(), sandbox.envs.get(name)?.clone()))));
    let working_dir = if spec.working_dir.is_empty() {
        sandbox.working_dir.clone()
    } else {
        PathBuf::from(spec.working_dir)
    };
    Task::Run { argv: spec.command, envs: envs.into(), working_dir, terminal: spec.terminal.is_some() }
}
