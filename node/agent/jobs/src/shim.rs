//! `sandkeeper shim-jobs`: runs and measures the commands and cases of jobs, and leaves each result on disk.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sandkeeper_agent_base::files;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::oci::{Runners, RunnersSpec};
use sandkeeper_agent_runtimes::runtime::{JobError, Liveness};
use sandkeeper_agent_shared_shim::{self as shared_shim, JOBS, message, own_directory};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{self, JobStatus};
use sandkeeper_volumes::Reserve;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::cache::Cache;
use super::cases;
use super::command::Command;
use super::cpus::Cpus;
use super::inputs::{Blobs, Inputs};
use super::program::Context;
use super::record::Record;

/// In the sandbox's directory: an encoded `JobResult`, which is [`interrupted`] from before the command starts.
pub(super) const STARTED: &str = "job";
/// Beside it: the encoded [`Ran`].
pub(super) const RAN: &str = "job.ran";
/// How long a job may take to find out why its sandbox has ended.
const END_GRACE: Duration = Duration::from_secs(5);

/// The body is the `JobTask`. The last file is the job's lock, and the others connect a command to its supervisor.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) sandbox: SandboxSpec,
    pub(super) dir: PathBuf,
    pub(super) liveness: Liveness,
    pub(super) blobs: Blobs,
    pub(super) reserve: Reserve,
    pub(super) work: Work,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Work {
    Command(Box<Command>),
    Cases(Box<RunnersSpec>),
}

/// The response. Agents of later releases read it, so never reuse or renumber a field.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Ran {
    #[prost(message, optional, tag = "1")]
    pub(super) result: Option<v1::JobResult>,
    /// Set if the agent must still collect the files from there.
    #[prost(string, optional, tag = "2")]
    pub(super) working_dir: Option<String>,
}

struct Shim {
    dir: PathBuf,
    cache: OnceLock<Arc<Cache>>,
    cpus: Cpus,
}

pub async fn serve(data_dir: PathBuf) -> io::Result<()> {
    let opened = blocking(move || {
        let dir = own_directory(&data_dir, JOBS)?;
        files::create_private_directory(&dir).map_err(|fault| fault.source)?;
        io::Result::Ok(Arc::new(Shim { dir, cache: OnceLock::new(), cpus: Cpus::find() }))
    });
    let shim = opened.await?;
    shared_shim::serve(move |socket| Box::pin(Arc::clone(&shim).handle(socket))).await
}

impl Shim {
    async fn handle(self: Arc<Self>, mut socket: UnixStream) -> io::Result<()> {
        let message::Received::<Order, _> { header: order, body: task, mut files } =
            message::read(&mut socket).await?;
        let _lock = files.pop();
        let liveness = order.liveness.clone();
        let ran = tokio::select! {
            ran = Box::pin(self.run(order, task, files)) => ran,
            () = async { liveness.until_ended().await; tokio::time::sleep(END_GRACE).await } => {
                Err("the sandbox ended before the job did".into())
            }
        };
        let ran = ran.unwrap_or_else(|error| Ran { result: Some(failed(error.reason)), working_dir: None });
        message::send(&mut socket, &(), &ran, Vec::new()).await
    }

    /// After an error, nothing was started or stored.
    async fn run(
        self: Arc<Self>,
        order: Order,
        task: v1::JobTask,
        files: Vec<OwnedFd>,
    ) -> Result<Ran, JobError> {
        let Order { sandbox, dir, blobs, reserve, work, .. } = order;
        let shim = Arc::clone(&self);
        let namespace = sandbox.namespace.clone();
        let linked = blocking(move || {
            let cache = shim.cache.get_or_init(|| Cache::open(&shim.dir, reserve).into());
            Inputs::link(Arc::clone(cache), namespace, blobs)
        });
        let inputs = linked.await.map_err(|error| format!("cannot keep the job's blobs: {error}"))?;
        let (working_dir, result) = match work {
            Work::Command(command) => {
                let cpu = self.cpus.take_if(task.pin_cpu, &sandbox.namespace).await;
                let inputs = Arc::new(inputs);
                let number = cpu.as_ref().map(|cpu| cpu.number);
                let working_dir = Some(command.working_dir.clone());
                let run = Box::pin(command.run(&sandbox, &task, &inputs, files, number));
                let result = run_recorded(&dir, working_dir.clone(), run).await?;
                (working_dir, result)
            }
            Work::Cases(spec) => {
                let runners = blocking(move || Runners::new(*spec))
                    .await
                    .map_err(|error| format!("cannot run cases: {error}"))?;
                (None, run_recorded(&dir, None, Box::pin(self.run_cases(task, runners, inputs))).await?)
            }
        };
        Ok(Ran { result: Some(result), working_dir })
    }

    /// Each job has a thread, because it would hold one of the blocking pool for too long. The slots bound their number.
    async fn run_cases(
        self: Arc<Self>,
        task: v1::JobTask,
        runners: Runners,
        inputs: Inputs,
    ) -> Result<v1::JobResult, JobError> {
        let (sender, result) = oneshot::channel();
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let judge = move || {
            let context = Context { task: &task, runners: &runners, inputs: &inputs, cancelled: &cancelled };
            drop(sender.send(cases::run(context, &self.cpus)));
        };
        let started = std::thread::Builder::new().name("job".to_owned()).spawn(judge);
        started.map_err(|error| format!("cannot start a thread: {error}"))?;
        result.await.map_err(|_| "the job's thread panicked".into())
    }
}

/// Records in the sandbox's directory that its job has started, runs it, and stores the result. After an error, nothing
/// was started.
pub async fn run_recorded(
    dir: &Path,
    working_dir: Option<String>,
    run: impl Future<Output = Result<v1::JobResult, JobError>>,
) -> Result<v1::JobResult, JobError> {
    Record(dir.join(STARTED)).store(&interrupted()).await?;
    let ran = Ran { result: Some(run.await.unwrap_or_else(|error| failed(error.reason))), working_dir };
    Record(dir.join(RAN)).finish(&ran).await;
    Ok(ran.result.unwrap_or_default())
}

pub(super) fn interrupted() -> v1::JobResult {
    failed("the job's shim was killed, or its host restarted, while the command was running; the job is not run again".to_owned())
}

pub(super) fn failed(error: String) -> v1::JobResult {
    v1::JobResult { status: JobStatus::Failed.into(), error, ..v1::JobResult::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_golden_files_of_a_job_have_its_start_and_its_result() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/0.3.0/sandbox");
        let started: v1::JobResult = Record(dir.join(STARTED)).load().await.unwrap().unwrap();
        assert_eq!(started.status(), JobStatus::Failed);
        let ran: Ran = Record(dir.join(RAN)).load().await.unwrap().unwrap();
        assert_eq!(ran.working_dir.as_deref(), Some(""));
        let result = ran.result.unwrap();
        assert_eq!(result.status(), JobStatus::Exited);
        assert_eq!(result.exit_code, Some(3));
        assert_eq!(&result.stdout[..], b"5\n");
    }
}
