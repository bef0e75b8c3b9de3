//! `ProcessService`, and the statistics and activity of a sandbox. [`Client::attach_process`] is in `workload/exec.rs`.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;

use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::task::{Rpc, task_in};

impl Client {
    /// Returns what was done in a sandbox, which may have stopped or ended.
    pub async fn activity(
        &self,
        request: v1::GetActivityRequest,
    ) -> Result<v1::GetActivityResponse, ClientError> {
        self.require_version(crate::versions::ACTIVITY, "activity").await?;
        self.unary(Kind::LONG, &request).await
    }

    /// Deletes a sandbox's activity and the kept end of its log. Repeating it does no harm.
    pub async fn delete_activity(
        &self,
        target: v1::SandboxRef,
    ) -> Result<v1::DeleteActivityResponse, ClientError> {
        self.require_version(crate::versions::ACTIVITY_CONTROLS, "deleting activity").await?;
        self.unary(Kind::LONG, &v1::DeleteActivityRequest { r#ref: Some(target), ..Default::default() }).await
    }

    /// Starts a process that outlives this client. It never starts twice: if the outcome is unknown, the call fails.
    /// A named process can be started again safely, because that fails with `EXISTS_IN_SANDBOX` while it runs.
    pub async fn start_process(
        &self,
        target: v1::SandboxRef,
        start: v1::StartTask,
    ) -> Result<v1::StartProcessResponse, ClientError> {
        if start.autostart {
            self.require_version(crate::versions::AUTOSTART, "autostart").await?;
        }
        let task = task_in(target.clone(), Task::Start(v1::StartTask { detach: true, ..start.clone() }));
        if let Some(started) = self.start_task(&task, Rpc::Other).await? {
            return Ok(v1::StartProcessResponse { process: started.first.process });
        }
        let request = v1::StartProcessRequest { r#ref: Some(target), start: Some(start) };
        self.unary_to_agent(Kind::ONCE, &request).await
    }

    /// Lists the running processes that were started through the API, and the detached ones that exited last.
    pub async fn list_processes(
        &self,
        target: v1::SandboxRef,
    ) -> Result<v1::ListProcessesResponse, ClientError> {
        let request = v1::ListProcessesRequest { r#ref: Some(target) };
        self.unary_to_agent(Kind::LONG, &request).await
    }

    /// Sends a signal to a process, at most once.
    pub async fn signal_process(
        &self,
        target: v1::SandboxRef,
        signal: v1::SignalTask,
    ) -> Result<v1::SignalProcessResponse, ClientError> {
        let task = task_in(target.clone(), Task::Signal(signal.clone()));
        let request = v1::SignalProcessRequest { r#ref: Some(target), signal: Some(signal) };
        self.once(&request, task, |mut result| v1::SignalProcessResponse { process: result.processes.pop() })
            .await
    }

    /// Measures what a running or suspended sandbox uses now.
    pub async fn stats(&self, target: v1::SandboxRef) -> Result<v1::GetSandboxStatsResponse, ClientError> {
        self.stats_with(v1::GetSandboxStatsRequest { r#ref: Some(target), history: false }).await
    }

    /// Like [`Self::stats`], with all options of the request.
    pub async fn stats_with(
        &self,
        request: v1::GetSandboxStatsRequest,
    ) -> Result<v1::GetSandboxStatsResponse, ClientError> {
        self.unary_to_agent(Kind::LONG, &request).await
    }
}
