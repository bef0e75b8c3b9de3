//! Tunnels connect a control node's caller to a sandbox. They change no replicated state, so any node may request one.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! Each has its own connection. Streams of one HTTP/2 connection share its window, so a caller that stops reading would
//! block all others, including heartbeats.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

mod activity;
mod claim;
mod connect;
pub mod connections;
mod dial;
mod exec;
pub mod input;
mod job;
mod legacy;
mod logs;
mod resumable;
pub mod shim;
mod stats;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use input::InputBuffer;
pub use logs::Source;
use nix::sys::resource::{Resource, getrlimit};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::{Phase, Sandbox};
use sandkeeper_agent_images::Images;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::run_task_request::Message;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use sandkeeper_transport::shares::{Full, Pool};
pub use shim::Caller;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::connections::TunnelConnections;
use sandkeeper_agent_activity::{Activity, Recorder};
use sandkeeper_agent_jobs::PendingResult;
use sandkeeper_agent_runtimes::history::History;
use sandkeeper_agent_runtimes::runtime::exec::ExecError;
use sandkeeper_agent_runtimes::runtime::{LogError, Runtime};
use sandkeeper_agent_runtimes::usage::InUse;

/// The most bytes in one message.
const CHUNK_BYTES: usize = 32 * 1024;
/// How long a stopping agent waits to notify a caller.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit on an agent's tunnels.
pub fn pool(max_tunnels: usize) -> Pool {
    let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    Pool::of_tunnels("agent", max_tunnels, open_files)
}

/// What a tunnel is for.
pub enum Purpose {
    /// The output of a sandbox, or why there is none.
    Logs(Result<Source, LogError>, v1::LogsRequest),
    /// A command in a sandbox, or files.
    Exec {
        runtime: Arc<dyn Runtime>,
        sandbox_id: String,
        task: Box<v1::ExecTask>,
        recorder: Option<Recorder>,
    },
    /// A connection to a port of a sandbox.
    Connect {
        runtime: Arc<dyn Runtime>,
        sandbox: Arc<SandboxSpec>,
        task: v1::ConnectTask,
        /// The variables of the sandbox's claim.
        claim_envs: BTreeMap<String, String>,
        recorder: Option<Recorder>,
    },
    /// A command, files or a connection that can be resumed.
    Open(Arc<dyn Runtime>, Arc<SandboxSpec>, Box<v1::ExecTask>, Caller),
    /// The resume of such a task.
    Resume { runtime: Arc<dyn Runtime>, resume: v1::ResumeTask, owner: String },
    /// The statistics of a sandbox, and its history if the caller wants it.
    Stats(Arc<dyn Runtime>, Arc<SandboxSpec>, Option<Arc<History>>),
    /// The result of a job or a build.
    Job(PendingResult),
    /// A part of a build's log.
    BuildLog(sandkeeper_builder::Log, v1::BuildLogTask),
    /// What the proxy has decided about a sandbox.
    EgressLog { runtime: Arc<dyn Runtime>, sandbox_id: String },
    /// The activity of a sandbox, which may be gone.
    Activity {
        runtime: Arc<dyn Runtime>,
        activity: Activity,
        sandbox_id: String,
        request: v1::ActivityRequest,
    },
    /// An image of a container's files, for this namespace.
    Commit { runtime: Arc<dyn Runtime>, sandbox_id: String, namespace: String, task: v1::LayerCommitTask },
    /// The pull of an image.
    Pull {
        /// The agent's images.
        images: Images,
        /// The namespace whose pull it is.
        namespace: String,
        /// The image's name.
        image: String,
    },
    /// A connection, statistics or a job, but the sandbox is not running.
    NotRunning,
    /// A request that this agent does not recognize.
    Unknown,
}

/// Whether a task changes nothing, so that it may run for a caller who has gone, or run twice.
fn has_no_effect(task: &v1::ExecTask) -> bool {
    match &task.task {
        Some(Task::File(file)) => {
            matches!(file.operation, Some(Operation::Read(_) | Operation::Stat(_) | Operation::List(_)))
        }
        Some(Task::Attach(_) | Task::ListProcesses(_) | Task::Connect(_)) => true,
        _ => false,
    }
}

impl Purpose {
    /// Whether the work may begin before the node has confirmed that its caller still waits.
    fn may_begin_early(&self) -> bool {
        match self {
            Self::Open(..)
            | Self::Logs(..)
            | Self::Stats(..)
            | Self::BuildLog(..)
            | Self::EgressLog { .. } => true,
            Self::Exec { task, .. } => has_no_effect(task),
            _ => false,
        }
    }

    /// The purpose of the first request of a resumable task.
    pub fn of_resumable(
        runtime: Arc<dyn Runtime>,
        sandbox: Option<&Sandbox>,
        request: Option<Message>,
        caller: Caller,
    ) -> Self {
        match (request, sandbox) {
            (Some(Message::Resume(resume)), _) => Self::Resume { runtime, resume, owner: caller.owner },
            // The caller then repeats it as a plain task, which can read the files of a container that does not run.
            (
                Some(Message::Open(v1::ExecStart {
                    task: Some(v1::ExecTask { task: Some(Task::ReadFiles(_)), .. }),
                    ..
                })),
                _,
            ) if runtime.layers().is_some()
                && sandbox.is_none_or(|sandbox| {
                    matches!(sandbox.phase, Phase::Exited { .. } | Phase::Failed(_))
                }) =>
            {
                Self::Unknown
            }
            (Some(Message::Open(v1::ExecStart { task: Some(task), .. })), Some(sandbox)) => match task.task {
                Some(Task::Connect(_)) if sandbox.phase != Phase::Running => Self::NotRunning,
                None
                | Some(
                    Task::Stats(_)
                    | Task::Job(_)
                    | Task::Build(_)
                    | Task::BuildLog(_)
                    | Task::EgressLog(_)
                    | Task::Commit(_)
                    | Task::CommitLayer(_),
                ) => Self::Unknown,
                Some(_) => Self::Open(runtime, Arc::clone(&sandbox.order.spec), Box::new(task), caller),
            },
            (_, Some(_)) => Self::Unknown,
            (_, None) => Self::NotRunning,
        }
    }

    /// Chooses who serves a task: the agent from outside, or the sandbox's supervisor.
    pub fn of_task(
        runtime: Arc<dyn Runtime>,
        sandbox: Option<&Sandbox>,
        sandbox_id: String,
        task: v1::ExecTask,
        history: Option<Arc<History>>,
        recorder: Option<Recorder>,
    ) -> Self {
        let running = sandbox.filter(|sandbox| sandbox.phase == Phase::Running);
        match (&task.task, running.map(|sandbox| Arc::clone(&sandbox.order.spec))) {
            (Some(Task::Connect(connect)), Some(spec)) => Self::Connect {
                runtime,
                sandbox: spec,
                task: *connect,
                claim_envs: task.claim_envs,
                recorder,
            },
            (Some(Task::Stats(stats)), Some(spec)) => {
                Self::Stats(runtime, spec, history.filter(|_| stats.history))
            }
            (Some(Task::Connect(_) | Task::Stats(_)), None) => Self::NotRunning,
            _ => Self::Exec { runtime, sandbox_id, task: Box::new(task), recorder },
        }
    }
}

/// Why a tunnel failed.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    kind: TunnelFailureKind,
    reason: String,
}

impl Failure {
    fn new(kind: TunnelFailureKind, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
    }

    /// A limit has ended a task. `TooMany` would tell the caller that the task has not started.
    fn interrupted(full: &Full) -> Self {
        Self::new(TunnelFailureKind::Unspecified, full.to_string())
    }

    /// The request is newer than this agent.
    fn too_old() -> Self {
        Self::new(TunnelFailureKind::NotSupported, "the agent does not support this request; upgrade it")
    }

    /// The sandbox's processes are frozen.
    fn frozen() -> Self {
        Self::new(
            TunnelFailureKind::NotRunning,
            "the sandbox is suspended; resume it with `sandkeeper resume`",
        )
    }
}

impl From<Failure> for v1::TunnelUp {
    fn from(Failure { kind, reason }: Failure) -> Self {
        Self {
            failure: Some(v1::TunnelFailure { kind: kind.into(), reason, ..Default::default() }),
            ..Self::default()
        }
    }
}

impl From<Full> for Failure {
    fn from(full: Full) -> Self {
        Self::new(TunnelFailureKind::TooMany, full.to_string())
    }
}

impl From<ExecError> for Failure {
    fn from(error: ExecError) -> Self {
        let kind = match &error {
            ExecError::NotRunning => TunnelFailureKind::NotRunning,
            ExecError::NotSupported(_) => TunnelFailureKind::NotSupported,
            ExecError::NotFound(_) => TunnelFailureKind::ProgramNotFound,
            ExecError::CanNotStart(_) => TunnelFailureKind::CanNotStart,
            ExecError::TooMany(_) => TunnelFailureKind::TooMany,
        };
        Self::new(kind, error.to_string())
    }
}

/// Both directions of a tunnel.
struct Tunnel {
    up: Up,
    /// It ends when the caller is gone.
    down: Down,
}

/// The messages of a caller.
type Down = BoxStream<'static, v1::TunnelDown>;

/// The queue to a caller. A slow caller backpressures the sender.
#[derive(Clone)]
struct Up(mpsc::Sender<v1::TunnelUp>);

/// The caller has gone.
#[derive(Debug)]
struct Gone;

impl Up {
    async fn send(&self, output: Output) -> Result<(), Gone> {
        let output = Some(v1::ExecOutput { output: Some(output) });
        self.0.send(v1::TunnelUp { output, ..v1::TunnelUp::default() }).await.map_err(|_| Gone)
    }

    /// Sends the whole output of a task that has only a result.
    async fn send_result(&self, result: v1::TaskResult) {
        let started = v1::ExecStarted::default();
        let exited = v1::ExecExited::default();
        for output in [Output::Started(started), Output::Result(result), Output::Exited(exited)] {
            if self.send(output).await.is_err() {
                break;
            }
        }
    }
}

/// Dials the control node that requested a tunnel, and serves it until it is done, the caller is gone, or the agent
/// stops. A stop is reported to the caller, because a plain close would mean that the sandbox has ended.
///
/// Returns `in_use` if the tunnel has left a task that waits for a resume.
pub fn run(
    server: SocketAddr,
    connections: &TunnelConnections,
    tunnel_id: String,
    purpose: Result<Purpose, Failure>,
    buffer: InputBuffer,
    in_use: Option<InUse>,
    stop: CancellationToken,
) -> BoxFuture<'_, Option<InUse>> {
    // Boxing compiles the future in this crate, and not in the caller's.
    Box::pin(dial_and_serve(server, connections, tunnel_id, purpose, buffer, in_use, stop))
}

async fn dial_and_serve(
    server: SocketAddr,
    connections: &TunnelConnections,
    tunnel_id: String,
    purpose: Result<Purpose, Failure>,
    buffer: InputBuffer,
    in_use: Option<InUse>,
    stop: CancellationToken,
) -> Option<InUse> {
    let (mut tunnel, dial) = dial::prepare(tunnel_id.clone());
    // An early start saves a round trip. While tunnels keep failing, its work would only be wasted.
    let begins_early = connections.error().is_none() && purpose.as_ref().is_ok_and(Purpose::may_begin_early);
    let (joined, is_joined) = oneshot::channel();
    let dialling = async {
        let dialled = dial.run(connections).await;
        let connection = dialled.inspect_err(
            |error| tracing::warn!(tunnel_id, %server, error = error.reason, "cannot open a tunnel"),
        );
        let _ = joined.send(connection.is_ok());
        connection.ok()
    };
    let mut is_waiting = false;
    let serving = async {
        if begins_early || is_joined.await == Ok(true) {
            let work = Box::pin(work(&mut tunnel, purpose, buffer, in_use.as_ref(), &mut is_waiting));
            let stopping =
                || Err(Failure::new(TunnelFailureKind::Unspecified, "the sandbox's agent is shutting down"));
            let result = stop.run_until_cancelled(work).await.unwrap_or_else(stopping);
            tunnel.finish(result).await;
        }
    };
    let too_late = async {
        stop.cancelled().await;
        sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        (connection, ()) = futures::future::join(dialling, serving) => connections.keep(connection?),
        () = too_late => {}
    }
    in_use.filter(|_| is_waiting)
}

/// Serves a tunnel. If it leaves a task that waits for a resume, that task `is_waiting`.
async fn work(
    tunnel: &mut Tunnel,
    purpose: Result<Purpose, Failure>,
    buffer: InputBuffer,
    in_use: Option<&InUse>,
    is_waiting: &mut bool,
) -> Result<(), Failure> {
    if let Some(in_use) = in_use
        && !matches!(purpose, Ok(Purpose::Resume { .. }))
        && !in_use.is_thawed().await
    {
        return Err(Failure::frozen());
    }
    match purpose {
        Ok(Purpose::Logs(source, request)) => logs::stream(tunnel, source, &request).await,
        Ok(Purpose::Exec { runtime, sandbox_id, task, recorder }) => {
            exec::run(tunnel, &buffer, &*runtime, &sandbox_id, *task, recorder).await
        }
        Ok(Purpose::Connect { runtime, sandbox, task, claim_envs, recorder }) => {
            if let Some(in_use) = in_use {
                claim::deliver(&*runtime, &sandbox, in_use, claim_envs).await;
            }
            let socket = connect::dial(&*runtime, &sandbox, task).await?;
            connect::run(tunnel, &buffer, socket, task.port, recorder).await
        }
        Ok(Purpose::Open(runtime, sandbox, task, caller)) => {
            let shim = Box::pin(resumable::open(&*runtime, &sandbox, *task, caller, in_use)).await?;
            resumable::relay(tunnel, shim, is_waiting).await
        }
        Ok(Purpose::Resume { runtime, resume, owner }) => {
            let shim = Box::pin(resumable::resume(&*runtime, resume, owner)).await?;
            resumable::relay(tunnel, shim, is_waiting).await
        }
        Ok(Purpose::Stats(runtime, sandbox, history)) => {
            stats::run(&tunnel.up, &*runtime, &sandbox, history.as_deref()).await
        }
        Ok(Purpose::Job(result)) => job::run(tunnel, result).await,
        Ok(Purpose::BuildLog(log, task)) => job::read_log(tunnel, &log, &task).await,
        Ok(Purpose::EgressLog { runtime, sandbox_id }) => {
            let log = match runtime.networks() {
                Some(networks) => Box::pin(networks.egress_log(&sandbox_id)).await,
                None => v1::EgressLog::default(),
            };
            tunnel
                .up
                .send_result(v1::TaskResult { egress_log: Some(log.into()), ..Default::default() })
                .await;
            Ok(())
        }
        Ok(Purpose::Activity { runtime, activity: kept, sandbox_id, request }) => {
            Box::pin(activity::send(&tunnel.up, &*runtime, &kept, &sandbox_id, request)).await
        }
        Ok(Purpose::Commit { runtime, sandbox_id, namespace, task }) => {
            job::commit(tunnel, &*runtime, &sandbox_id, &namespace, task).await
        }
        Ok(Purpose::Pull { images, namespace, image }) => {
            job::pull(tunnel, &images, &namespace, &image).await
        }
        Ok(Purpose::NotRunning) => Err(ExecError::NotRunning.into()),
        Ok(Purpose::Unknown) => Err(Failure::too_old()),
        Err(failure) => Err(failure),
    }
}

impl Tunnel {
    /// Waits until the caller is gone.
    async fn gone(down: &mut Down) {
        while down.next().await.is_some() {}
    }

    /// Sends the result, and waits until the node has received everything and closed its side.
    async fn finish(mut self, result: Result<(), Failure>) {
        if let Err(failure) = result {
            // The caller may be gone.
            let _ = self.up.0.send(failure.into()).await;
        }
        drop(self.up);
        Self::gone(&mut self.down).await;
    }
}
