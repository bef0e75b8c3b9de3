//! Runs the job of a sandbox: at most once, and independently of the tunnels that wait for its result.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! The agent does what can be repeated: it fetches, writes, collects and uploads files. The [`shim`] does the rest, and holds
//! the job's lock meanwhile. An agent that gets the lock therefore finds either a result, or a job that has not started.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod build;
mod cache;
mod cases;
mod command;
mod compare;
mod compiled;
mod cpus;
mod exchange;
mod files;
mod inputs;
mod interactive;
mod jury;
mod outputs;
mod program;
mod record;
mod scores;
pub mod shim;
mod testlib;
mod verdict;

use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message as _;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_agent_images::digest;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{self, JobStatus};
use tokio::sync::watch;

use self::cache::Cache;
use self::command::Command;
use self::files::Files;
use self::inputs::Inputs;
use self::record::Record;
pub use self::shim::run_recorded;
use self::shim::{Order, RAN, Ran, STARTED, Work, failed, interrupted};
use sandkeeper_agent_runtimes::runtime::supervisor::ChannelParts;
use sandkeeper_agent_runtimes::runtime::{JobError, Runtime};
use sandkeeper_agent_settings::AgentConfig;
use sandkeeper_agent_shared_shim::message;

/// The lock of a job, in its sandbox's directory.
const LOCK: &str = "job.lock";
/// How often an agent checks on a job that the shim of an earlier agent runs.
const LOCK_RETRY: Duration = Duration::from_millis(100);
/// How long the leader has to fetch the result of a command that may still be running, before the agent kills the sandbox.
const KILL_DELAY: Duration = Duration::from_secs(3);
/// How long the upload of a large result may take.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(2);

/// The result of a job or a build. `None`: it has not finished.
pub type PendingResult = watch::Receiver<Option<v1::TaskResult>>;

/// What the jobs of an agent share.
pub struct Jobs {
    cluster: ClusterClient,
    cache: Arc<Cache>,
}

impl Jobs {
    pub async fn open(config: &AgentConfig, cluster: ClusterClient) -> Self {
        let dir = config.data_dir.clone();
        let reserve = config.volumes.disk_reserve;
        blocking(move || Self { cluster, cache: Cache::open(&dir, reserve).into() }).await
    }

    /// Deletes the cached blobs that no job is using.
    pub async fn empty_cache(&self) {
        let cache = Arc::clone(&self.cache);
        blocking(move || cache.shrink_to(0)).await;
    }

    /// Runs a job unless it has run before, and publishes its result.
    pub async fn run(
        &self,
        runtime: &dyn Runtime,
        sandbox: &SandboxSpec,
        task: v1::JobTask,
        publish: watch::Sender<Option<v1::TaskResult>>,
    ) {
        let sandbox_id = &sandbox.sandbox_id;
        let is_plain = task.run_memory_limit == 0;
        let result = self.boxed_run_once(runtime, sandbox, task).await;
        let may_be_running = is_plain && result.as_ref().is_ok_and(|result| result.exit_code.is_none());
        let job = Some(result.unwrap_or_else(|error| failed(error.reason)));
        publish.send_replace(Some(v1::TaskResult { job, ..v1::TaskResult::default() }));
        if may_be_running {
            tokio::time::sleep(KILL_DELAY).await;
            if let Err(fault) = runtime.end(sandbox_id, Duration::ZERO).await {
                tracing::error!(sandbox_id, fault = fault.with_causes(), "cannot kill the sandbox of a job");
            }
        }
    }

    /// Boxing compiles the future in this crate, and not in the caller's.
    fn boxed_run_once<'a>(
        &'a self,
        runtime: &'a dyn Runtime,
        sandbox: &'a SandboxSpec,
        task: v1::JobTask,
    ) -> BoxFuture<'a, Result<v1::JobResult, JobError>> {
        Box::pin(self.run_once(runtime, sandbox, task))
    }

    /// After an error, the command was not started.
    async fn run_once(
        &self,
        runtime: &dyn Runtime,
        sandbox: &SandboxSpec,
        task: v1::JobTask,
    ) -> Result<v1::JobResult, JobError> {
        let directory =
            runtime.directory(&sandbox.sandbox_id).ok_or("this agent's runtime cannot run jobs")?;
        let lock =
            lock(directory.join(LOCK)).await.map_err(|error| format!("cannot lock the job: {error}"))?;
        let mut files = Files { runtime, sandbox, job: &task, working_dir: String::new() };
        let ran = match Record(directory.join(STARTED)).load::<v1::JobResult>().await? {
            None => Box::pin(self.run_in_shim(&mut files, &directory, lock)).await?,
            // Earlier releases have stored the final result there.
            result => Record(directory.join(RAN)).load().await?.unwrap_or(Ran { result, working_dir: None }),
        };
        let mut result =
            ran.result.filter(|result| result.status() != JobStatus::Unspecified).unwrap_or_else(interrupted);
        if let Some(working_dir) = ran.working_dir.filter(|_| result.exit_code.is_some()) {
            Files { working_dir, ..files }.collect(&mut result).await;
        }
        let max_bytes = task.max_result_bytes as usize;
        if max_bytes > 0 && result.encoded_len() > max_bytes {
            match self.upload(&sandbox.namespace, result.clone()).await {
                Ok(digest) => {
                    result.full_result =
                        Some(v1::BlobRange { digest, offset: 0, length: Some(result.encoded_len() as u64) })
                }
                Err(error) if result.error.is_empty() => {
                    result.error = format!(
                        "the outputs were cut to {max_bytes} bytes, because they cannot be stored as a blob: {error}"
                    );
                }
                Err(_) => {}
            }
            outputs::shrink(&mut result, max_bytes);
        }
        Ok(result)
    }

    /// After an error, the command was not started.
    async fn run_in_shim(&self, files: &mut Files<'_>, dir: &Path, lock: File) -> Result<Ran, JobError> {
        let runtime = files.runtime;
        let sandbox = files.sandbox;
        let task = files.job;
        let id = &sandbox.sandbox_id;
        let cannot_reach = |error| format!("cannot reach the shim of jobs: {error}");
        let Some(guards) = runtime.guards() else {
            return Ok(Ran { result: Some(runtime.run_job(id, task, lock).await?), working_dir: None });
        };
        let liveness = guards.liveness(id).ok_or("the sandbox is not running")?;
        let inputs = Arc::new(Inputs::fetch(&self.cache, &self.cluster, &sandbox.namespace, task).await?);
        let (work, mut open) = if task.run_memory_limit == 0 {
            let stdin_path = files.write(&inputs).await?;
            let subject = runtime.subject(id).await.map_err(|error| error.to_string())?.for_shim().await;
            let channel = files.connect().await.map_err(|failure| failure.reason)?;
            let ChannelParts { checks, files: open } = channel.into_parts().map_err(cannot_reach)?;
            let command = Command { checks, subject, working_dir: files.working_dir.clone(), stdin_path };
            (Work::Command(Box::new(command)), open)
        } else {
            // The shim cannot evict blobs. It reports a lack of space if a case needs that.
            let cache = Arc::clone(&self.cache);
            let bytes = task.max_output;
            let _ = blocking(move || cache.require_space(bytes)).await;
            (Work::Cases(Box::new(runtime.runners(id, &task.user).await?)), Vec::new())
        };
        open.push(lock.into());
        let blobs = inputs.blobs();
        let reserve = self.cache.reserve;
        let order = Order { sandbox: sandbox.clone(), dir: dir.to_owned(), liveness, blobs, reserve, work };
        let mut socket = guards.job_shim.connect_or_spawn().await.map_err(cannot_reach)?.socket;
        message::send(&mut socket, &order, task, open).await.map_err(cannot_reach)?;
        let response: io::Result<message::Received<(), Ran>> = message::read(&mut socket).await;
        Ok(response.map_or_default(|response| response.body))
    }

    /// Returns the digest.
    async fn upload(&self, namespace: &str, result: v1::JobResult) -> io::Result<String> {
        let cache = Arc::clone(&self.cache);
        let written = blocking(move || {
            let encoded = result.encode_to_vec();
            let mut file = cache.temporary(encoded.len() as u64)?;
            file.write_all(&encoded).map(|()| (file, digest(&encoded)))
        });
        let (file, digest) = written.await?;
        let uploaded =
            tokio::time::timeout(UPLOAD_TIMEOUT, self.cluster.publish(namespace, &[(&digest, file.path())]))
                .await;
        blocking(move || drop(file)).await;
        uploaded?.map(|()| digest).map_err(|status| io::Error::other(status.message()))
    }
}

/// The job's limits and the end of its sandbox bound the wait.
async fn lock(path: PathBuf) -> io::Result<File> {
    let file = blocking(move || File::create(path)).await?;
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_RETRY).await,
            locked => return Ok(locked.map(|()| file)?),
        }
    }
}
