//! Opens tunnels for logs, commands, jobs and builds.

use std::sync::Arc;

use sandkeeper_agent_base::table::Phase;
use sandkeeper_agent_runtimes::runtime::LogError;
use sandkeeper_agent_tasks::{self as tunnel, Caller, Purpose, Source};
use sandkeeper_proto::v1;
use sandkeeper_redaction::Redactor;
use sandkeeper_transport::replay::RESUME_WITHIN;
use sandkeeper_transport::shares::Claim;
use tokio_util::sync::CancellationToken;

use super::Executor;

impl Executor {
    /// Tells the readers of a sandbox's log that it has ended.
    pub(super) fn end_reading(&mut self, sandbox_id: &str) {
        if let Some(ending) = self.endings.remove(sandbox_id) {
            ending.cancel();
        }
    }

    /// Opens the tunnel that a control node asked for.
    pub(crate) fn open_tunnel(&mut self, session: u64, request: v1::OpenTunnel) {
        use v1::exec_task::Task;
        use v1::open_tunnel::Kind;
        use v1::run_task_request::Message;
        let Some(link) = self.links.get(&session) else { return };
        let server = link.server;
        let connections = link.tunnels.clone();
        let v1::OpenTunnel { tunnel_id, sandbox_id, mut kind, for_operator, mut namespace } = request;
        let in_use = self.use_sandbox(&sandbox_id, kind.as_ref());
        let history = self.histories.get(&sandbox_id);
        if in_use.is_some()
            && let Some(history) = &history
        {
            history.wake();
        }
        // The leader bounds its tunnels for jobs. They last long, and must not crowd out those of users.
        let is_job =
            matches!(&kind, Some(Kind::Exec(v1::ExecTask { task: Some(Task::Job(_) | Task::Build(_)), .. })));
        // The spec of a claimed instance has the namespace of its template, but an older control node sends no other.
        if let Some(sandbox) = self.state.table.get(&sandbox_id).filter(|_| namespace.is_empty()) {
            namespace.clone_from(&sandbox.order.spec.namespace);
        }
        let claim =
            if for_operator { Claim::operator(Some(&namespace)) } else { Claim::namespace(&namespace) };
        // The tunnel that a resume replaces may still be open. The shim bounds its tasks.
        let is_resume = matches!(
            &kind,
            Some(Kind::Resumable(v1::RunTaskRequest { message: Some(Message::Resume(_)), .. }))
        );
        let permit = (!is_job && !is_resume).then(|| self.tunnels.take(&claim)).transpose();
        let buffer = tunnel::input::InputBuffer::new(self.tunnel_input.clone(), claim);
        let secrets = kind.as_mut().map_or_default(take_secrets);
        let recorded = self.activity.as_ref().zip(self.state.table.get(&sandbox_id));
        let recorder =
            recorded.and_then(|(activity, sandbox)| activity.recorder(&sandbox.order.spec, secrets));
        let is_running =
            self.state.table.get(&sandbox_id).is_some_and(|sandbox| sandbox.phase == Phase::Running);
        let purpose = match kind {
            Some(Kind::Activity(request)) => self.activity.clone().map_or(Purpose::Unknown, |activity| {
                Purpose::Activity { runtime: Arc::clone(&self.runtime), activity, sandbox_id, request }
            }),
            Some(Kind::PullImage(image)) => self
                .runtime
                .images()
                .map_or(Purpose::Unknown, |images| Purpose::Pull { images, namespace, image }),
            Some(Kind::Logs(logs)) => Purpose::Logs(self.log_source(&sandbox_id), logs),
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::Job(task)), .. })) => {
                self.job(&sandbox_id, namespace, task).map_or(Purpose::NotRunning, Purpose::Job)
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::Build(task)), .. })) => {
                self.build(&sandbox_id, *task).map_or(Purpose::NotRunning, Purpose::Job)
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::BuildLog(task)), .. })) => {
                self.build_log(&sandbox_id).map_or(Purpose::NotRunning, |log| Purpose::BuildLog(log, task))
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::EgressLog(_)), .. })) => {
                self.state.table.get(&sandbox_id).map_or(Purpose::NotRunning, |_| Purpose::EgressLog {
                    runtime: Arc::clone(&self.runtime),
                    sandbox_id: sandbox_id.clone(),
                })
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::Commit(_)), .. })) if is_running => {
                let task = v1::LayerCommitTask::default();
                Purpose::Commit { runtime: Arc::clone(&self.runtime), sandbox_id, namespace, task }
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::CommitLayer(task)), .. }))
                if is_running || task.layer_generation > 0 =>
            {
                Purpose::Commit { runtime: Arc::clone(&self.runtime), sandbox_id, namespace, task }
            }
            Some(Kind::Exec(v1::ExecTask { task: Some(Task::Commit(_) | Task::CommitLayer(_)), .. })) => {
                Purpose::NotRunning
            }
            Some(Kind::Exec(task)) => Purpose::of_task(
                Arc::clone(&self.runtime),
                self.state.table.get(&sandbox_id),
                sandbox_id,
                task,
                history,
                recorder,
            ),
            Some(Kind::Resumable(v1::RunTaskRequest { message, owner })) => {
                let caller = Caller {
                    owner,
                    namespace,
                    is_operator: for_operator,
                    max_tunnels: self.max_tunnels,
                    recorder,
                };
                Purpose::of_resumable(
                    Arc::clone(&self.runtime),
                    self.state.table.get(&sandbox_id),
                    message,
                    caller,
                )
            }
            None => Purpose::Unknown,
        };
        let resumes = in_use.as_ref().map(|in_use| in_use.later_resumes(is_resume));
        let token = self.token.clone();
        self.tasks.spawn(async move {
            let (held, purpose) = match permit {
                Ok(permit) => (permit, Ok(purpose)),
                Err(full) => (None, Err(full.into())),
            };
            let waiting =
                tunnel::run(server, &connections, tunnel_id, purpose, buffer, in_use, token.clone()).await;
            drop((held, connections));
            // A sandbox is not idle while a task waits for its caller.
            if let Some((_in_use, mut resumes)) = waiting.zip(resumes) {
                token.run_until_cancelled(tokio::time::timeout(RESUME_WITHIN, resumes.changed())).await;
            }
        });
    }

    fn log_source(&mut self, sandbox_id: &str) -> Result<Source, LogError> {
        let sandbox = self.state.table.get(sandbox_id).ok_or("the sandbox was not found on its agent")?;
        let path = self.runtime.log(sandbox_id)?;
        let ended = match sandbox.phase {
            Phase::Exited { .. } | Phase::Failed(_) => {
                let ended = CancellationToken::new();
                ended.cancel();
                ended
            }
            _ => self.endings.entry(sandbox_id.to_owned()).or_default().clone(),
        };
        Ok(Source { path, clock: self.runtime.log_clock(sandbox_id), ended })
    }
}

/// Takes the values of secrets out of a task, which goes on into the sandbox. It must never get a named secret.
fn take_secrets(kind: &mut v1::open_tunnel::Kind) -> Redactor {
    use v1::open_tunnel::Kind;
    use v1::run_task_request::Message;
    let mut secrets = Redactor::default();
    match kind {
        Kind::Exec(task)
        | Kind::Resumable(v1::RunTaskRequest {
            message: Some(Message::Open(v1::ExecStart { task: Some(task), .. })),
            ..
        }) => {
            secrets.add_secrets(&std::mem::take(&mut task.secrets));
            secrets.add_whole_secrets(&std::mem::take(&mut task.named_secrets));
        }
        _ => {}
    }
    secrets
}
