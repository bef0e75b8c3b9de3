//! `sandkeeper shim-tasks`: the sandbox's end of resumable tasks (`docs/reference/tasks.md`).
//!
//! ```text
//! client ══ control node ══ agent ══ shim ── supervisor or port
//! ```
//! The shim keeps the connection into the sandbox open while the double lines are replaced. It runs a task as the agent runs
//! a plain one, on a [`Tunnel`] that never breaks. Each connection from an agent begins with a [`Request`], and then carries
//! `CallerFrame`s in and `TunnelUp`s out.

mod session;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sandkeeper_agent_activity::{self as activity, Recorder};
use sandkeeper_agent_runtimes::duplex::Duplex;
use sandkeeper_agent_runtimes::runtime::supervisor::{Channel, Checks};
use sandkeeper_agent_shared_shim::{self as shared_shim, message};
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use sandkeeper_transport::shares::{Claim, Pool};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use self::session::{Resume, Session, Shares, refuse};
use super::input::{self, InputBuffer};
use super::{Failure, connect, exec, has_no_effect};

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// The body is the task, and the files are its connection.
    Open(Open),
    /// Agents of later releases send this, so it must stay compatible.
    Resume { sandbox_id: String, task_id: String, owner: String, attempt: u64, acknowledged: u64 },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Open {
    pub(super) sandbox_id: String,
    pub(super) task_id: String,
    pub(super) caller: Caller,
    /// `None` for a port.
    pub(super) checks: Option<Checks>,
}

/// Whose task it is, and which limit it counts towards.
#[derive(Serialize, Deserialize)]
pub struct Caller {
    pub owner: String,
    pub namespace: String,
    pub is_operator: bool,
    /// The agent's setting, which is the same for all tasks of a shim.
    pub max_tunnels: usize,
    /// Where the task is recorded.
    pub recorder: Option<Recorder>,
}

#[derive(Default)]
struct Shim {
    /// By sandbox id and task id.
    tasks: Mutex<HashMap<(String, String), Entry>>,
    /// The first task creates them, because it carries the agent's setting.
    pools: OnceLock<Pools>,
}

/// The limits that all tasks of a shim share.
struct Pools {
    tasks: Pool,
    /// Bytes of unread input.
    inputs: Pool,
    /// Bytes of unacknowledged output.
    outputs: Pool,
    /// Extra windows.
    wide: Pool,
}

#[derive(Clone)]
struct Entry {
    owner: String,
    resumes: mpsc::Sender<Resume>,
}

enum Target {
    Supervisor(Channel),
    Port(Duplex, i32),
}

pub(super) fn unknown_task() -> Failure {
    let reason = "the agent has no such task: it was closed, it was not resumed within 2 minutes, or its host has restarted";
    Failure::new(TunnelFailureKind::NotFound, reason)
}

pub async fn serve() -> io::Result<()> {
    let shim = Arc::new(Shim::default());
    let served = shared_shim::serve(move |socket| Box::pin(Arc::clone(&shim).handle(socket))).await;
    activity::flush().await;
    served
}

impl Shim {
    async fn handle(self: Arc<Self>, mut socket: UnixStream) -> io::Result<()> {
        let message::Received { header, body: task, files } = message::read(&mut socket).await?;
        match header {
            Request::Open(open) => return self.run(socket, open, task, files).await,
            Request::Resume { sandbox_id, task_id, owner, attempt, acknowledged } => {
                let entry = self.tasks.lock().get(&(sandbox_id, task_id)).cloned();
                match entry {
                    // If it has just ended, the caller's next attempt learns that.
                    Some(entry) if entry.owner == owner => {
                        drop(entry.resumes.send(Resume { socket, attempt, acknowledged }).await)
                    }
                    Some(_) => {
                        let reason =
                            "another principal has started this task, and only that one can resume it";
                        refuse(socket, Failure::new(TunnelFailureKind::PermissionDenied, reason)).await;
                    }
                    None => refuse(socket, unknown_task()).await,
                }
            }
        }
        Ok(())
    }

    /// Returns when the task is closed, or has waited too long.
    async fn run(
        &self,
        socket: UnixStream,
        open: Open,
        task: v1::ExecTask,
        files: Vec<OwnedFd>,
    ) -> io::Result<()> {
        let Open { sandbox_id, task_id, caller, checks } = open;
        let Caller { owner, namespace, is_operator, max_tunnels, recorder } = caller;
        let claim =
            if is_operator { Claim::operator(Some(&namespace)) } else { Claim::namespace(&namespace) };
        let Pools { tasks, inputs, outputs, wide } = self.pools.get_or_init(|| Pools {
            tasks: super::pool(max_tunnels),
            inputs: input::pool(max_tunnels),
            outputs: session::pool(max_tunnels),
            wide: session::wide_pool(max_tunnels),
        });
        let _permit = match tasks.take(&claim) {
            Ok(permit) => permit,
            Err(full) => {
                refuse(socket, full.into()).await;
                return Ok(());
            }
        };
        let target = match &task.task {
            Some(Task::Connect(connect)) => Target::Port(Duplex::from_files(files)?, connect.port),
            _ => Target::Supervisor(Channel::from_parts(checks.ok_or(io::ErrorKind::InvalidData)?, files)?),
        };
        let key = (sandbox_id.clone(), task_id.clone());
        let (resumes, resumed) = mpsc::channel(1);
        self.tasks.lock().insert(key.clone(), Entry { owner, resumes });
        let attached = v1::TaskAttached {
            sandbox_id,
            task_id,
            is_connection: matches!(task.task, Some(Task::Connect(_) | Task::Socket(_))),
            is_reverse: matches!(&task.task, Some(Task::Socket(socket)) if socket.is_reverse()),
            caller_port: 0,
        };
        let buffer = InputBuffer::new(inputs.clone(), claim.clone());
        // The input that an extra window holds back ends with the task, and a process that outlives it would miss that.
        let outlives_task =
            matches!(task.task, Some(Task::Attach(_) | Task::Start(v1::StartTask { detach: true, .. })));
        let wide = (!outlives_task).then(|| wide.clone());
        let shares = Shares { outputs: outputs.clone(), wide, claim, buffer: buffer.clone() };
        let (mut session, started) = Session::new(attached, shares);
        // Its first outputs then travel with its id, which saves a round trip.
        if has_no_effect(&task) {
            session.start();
        }
        let work = async move {
            let Ok(mut tunnel) = started.await else { return };
            let result = match target {
                Target::Supervisor(channel) => {
                    exec::relay(&mut tunnel, &buffer, channel, &task, recorder).await
                }
                Target::Port(socket, port) => {
                    connect::run(&mut tunnel, &buffer, socket, port, recorder).await
                }
            };
            tunnel.finish(result).await;
        };
        tokio::join!(Box::pin(session.run(socket, resumed)), Box::pin(work));
        self.tasks.lock().remove(&key);
        Ok(())
    }
}
