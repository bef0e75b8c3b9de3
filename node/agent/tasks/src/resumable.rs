//! The agent's part in a resumable task: it connects into the sandbox, hands that connection to the [`super::shim`], and
//! relays frames between a tunnel and that shim.

use std::io;

use futures::StreamExt;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::Tasks;
use sandkeeper_agent_runtimes::runtime::supervisor::{ChannelParts, Frames};
use sandkeeper_agent_runtimes::usage::InUse;
use sandkeeper_agent_shared_shim::{Connection, format_name, is_gone, message, parse_name};
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, TaskClose, TunnelFailureKind};
use sandkeeper_supervisor::frame;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use uuid::Uuid;

use super::shim::{Caller, Open, Request, unknown_task};
use super::{Failure, Tunnel, claim, connect};

/// Returns the connection to the shim that has the new task. The task's id begins with the name of that shim.
pub(super) async fn open(
    runtime: &dyn Tasks,
    sandbox: &SandboxSpec,
    task: v1::ExecTask,
    caller: Caller,
    in_use: Option<&InUse>,
) -> Result<UnixStream, Failure> {
    let unsupported = || {
        Failure::new(
            TunnelFailureKind::NotSupported,
            "the tasks of this sandbox cannot be resumed; use ExecSandbox",
        )
    };
    // On a full disk, for example, a plain command may be what repairs it.
    let Connection { process: shim, mut socket } =
        runtime.guards().ok_or_else(unsupported)?.task_shim.connect_or_spawn().await.map_err(|error| {
            tracing::warn!(%error, "cannot start the shim of tasks; a task will not survive restarts");
            unsupported()
        })?;
    let (checks, files) = if let Some(Task::Connect(port)) = task.task {
        if let Some(in_use) = in_use {
            claim::deliver(runtime, sandbox, in_use, task.claim_envs.clone()).await;
        }
        (None, connect::dial(runtime, sandbox, port).await?.into_files()?)
    } else {
        let ChannelParts { checks, files } =
            runtime.connect(&sandbox.sandbox_id).await?.ok_or_else(unsupported)?.into_parts()?;
        (Some(checks), files)
    };
    let task_id = format!("{}-{}", format_name(shim), Uuid::new_v4().simple());
    let open = Open { sandbox_id: sandbox.sandbox_id.clone(), task_id, caller, checks };
    message::send(&mut socket, &Request::Open(open), &task, files).await?;
    Ok(socket)
}

/// Returns the connection to the shim that the id names, which may be of an earlier release.
pub(super) async fn resume(
    runtime: &dyn Tasks,
    resume: v1::ResumeTask,
    owner: String,
) -> Result<UnixStream, Failure> {
    let v1::ResumeTask { sandbox_id, task_id, attempt, acknowledged } = resume;
    let shim = task_id.rsplit_once('-').and_then(|(name, _)| parse_name(name));
    let (guards, shim) = runtime.guards().zip(shim).ok_or_else(unknown_task)?;
    let mut socket = match guards.task_shim.connect_to(shim).await {
        Err(error) if is_gone(&error) => return Err(unknown_task()),
        connected => connected?,
    };
    message::send(
        &mut socket,
        &Request::Resume { sandbox_id, task_id, owner, attempt, acknowledged },
        &(),
        Vec::new(),
    )
    .await?;
    Ok(socket)
}

/// Relays until the task is closed or either side is lost. In the latter case, the task `is_waiting`.
pub(super) async fn relay(
    tunnel: &mut Tunnel,
    shim: UnixStream,
    is_waiting: &mut bool,
) -> Result<(), Failure> {
    let Tunnel { up, down } = tunnel;
    let (reader, mut writer) = shim.into_split();
    let mut is_attached = false;
    let mut is_closed = false;
    let to_shim = async {
        while !is_closed && let Some(message) = down.next().await {
            let sent = message.frame.unwrap_or_default();
            let closes = sent.close() != TaskClose::Unspecified;
            writer.write_all_buf(&mut frame::split(sent)).await?;
            is_closed = closes;
        }
        Ok(())
    };
    let from_shim = async {
        let mut frames = Frames::new(Box::new(reader));
        while let Some(bytes) = frames.next().await? {
            let message: v1::TunnelUp = frame::decode(bytes)?;
            is_attached |= message.frame.is_some();
            // A close may still follow after the node has stopped reading.
            let _ = up.0.send(message).await;
        }
        Err(Failure::new(TunnelFailureKind::Unspecified, "the task was detached from this call"))
    };
    let result = tokio::select! {
        biased;
        result = to_shim => result,
        result = from_shim => result,
    };
    *is_waiting = is_attached && !is_closed;
    result
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(TunnelFailureKind::Unspecified, format!("cannot reach the shim of tasks: {error}"))
    }
}
