//! Runs the job of a sandbox: at most once, and independently of the tunnels that wait for its result.
//!
//! The file `job` in the sandbox's directory holds an encoded `JobResult`. Before the command starts, that is the result of
//! an interrupted job. An agent that finds the file therefore has its answer, and never runs the command again.

pub mod build;
mod cache;
mod cases;
mod command;
mod compare;
mod cpus;
mod inputs;
mod interactive;
mod outputs;
mod program;
mod record;
mod verdict;

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_agent_images::images::digest;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{self, JobStatus};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::cache::Cache;
use self::command::Command;
use self::cpus::Cpus;
use self::inputs::Inputs;
use self::program::Context;
use self::record::Record;
use crate::config::AgentConfig;
use crate::runtime::Runtime;
use crate::runtime::oci::Runners;

/// The name of the record in the sandbox's directory.
const RECORD: &str = "job";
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
    cpus: Arc<Cpus>,
}

impl Jobs {
    pub async fn open(config: &AgentConfig, cluster: ClusterClient) -> Self {
        let (dir, reserve) = (config.data_dir.clone(), config.volumes.disk_reserve);
        blocking(move || Self {
            cluster,
            cache: Cache::open(&dir, reserve).into(),
            cpus: Cpus::find().into(),
        })
        .await
    }

    /// Runs a job unless it has run before, and publishes its result.
    pub async fn run<R: Runtime>(
        &self,
        runtime: &R,
        sandbox: &SandboxSpec,
        task: v1::JobTask,
        publish: watch::Sender<Option<v1::TaskResult>>,
    ) {
        let (sandbox_id, is_plain) = (&sandbox.sandbox_id, task.run_memory_limit == 0);
        let result = Box::pin(self.run_once(runtime, sandbox, task)).await;
        let may_be_running = is_plain && result.as_ref().is_ok_and(|result| result.exit_code.is_none());
        let job = Some(result.unwrap_or_else(failed));
        publish.send_replace(Some(v1::TaskResult { job, ..v1::TaskResult::default() }));
        if may_be_running {
            tokio::time::sleep(KILL_DELAY).await;
            if let Err(fault) = runtime.end(sandbox_id, Duration::ZERO).await {
                tracing::error!(sandbox_id, fault = fault.with_causes(), "cannot kill the sandbox of a job");
            }
        }
    }

    /// After an error, the command was not started.
    async fn run_once<R: Runtime>(
        &self,
        runtime: &R,
        sandbox: &SandboxSpec,
        task: v1::JobTask,
    ) -> Result<v1::JobResult, String> {
        let directory =
            runtime.directory(&sandbox.sandbox_id).ok_or("this agent's runtime cannot run jobs")?;
        let (record, most) = (Record(directory.join(RECORD)), task.max_result_bytes as usize);
        if let Some(result) = record.load::<v1::JobResult>().await? {
            return Ok(if result.status() == JobStatus::Unspecified { interrupted() } else { result });
        }
        let inputs = Inputs::fetch(&self.cache, &self.cluster, &sandbox.namespace, &task).await?;
        let result = if task.run_memory_limit == 0 {
            let command = Command::prepare(runtime, sandbox, &task, inputs).await?;
            let cpu = self.cpus.take_if(task.pin_cpu, &sandbox.namespace).await;
            record.store(&interrupted()).await?;
            command.run(cpu.as_ref().map(|cpu| cpu.number)).await
        } else {
            let runners = runtime.runners(&sandbox.sandbox_id, &task.user).await?;
            record.store(&interrupted()).await?;
            self.run_cases(task, runners, inputs).await
        };
        let mut result = result.unwrap_or_else(failed);
        if most > 0 && result.encoded_len() > most {
            match self.upload(&sandbox.namespace, result.clone()).await {
                Ok(digest) => {
                    result.full_result =
                        Some(v1::BlobRange { digest, offset: 0, length: Some(result.encoded_len() as u64) })
                }
                Err(error) if result.error.is_empty() => {
                    result.error = format!(
                        "the outputs were cut to {most} bytes, because they cannot be stored as a blob: {error}"
                    );
                }
                Err(_) => {}
            }
            outputs::shrink(&mut result, most);
        }
        record.finish(&result).await;
        Ok(result)
    }

    /// Each job has a thread, because it would hold one of the blocking pool for too long. The slots bound their number.
    async fn run_cases(
        &self,
        task: v1::JobTask,
        runners: Runners,
        inputs: Inputs,
    ) -> Result<v1::JobResult, String> {
        let ((sender, result), cancelled, cpus) =
            (oneshot::channel(), CancellationToken::new(), Arc::clone(&self.cpus));
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let judge = move || {
            let context = Context { task: &task, runners: &runners, inputs: &inputs, cancelled: &cancelled };
            drop(sender.send(cases::run(context, &cpus)));
        };
        let started = std::thread::Builder::new().name("job".to_owned()).spawn(judge);
        started.map_err(|error| format!("cannot start a thread: {error}"))?;
        result.await.map_err(|_| "the job's thread panicked".to_owned())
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

fn interrupted() -> v1::JobResult {
    failed("the agent restarted while the command was running; the job is not run again".to_owned())
}

fn failed(error: String) -> v1::JobResult {
    v1::JobResult { status: JobStatus::Failed.into(), error, ..v1::JobResult::default() }
}
