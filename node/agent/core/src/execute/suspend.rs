//! Performs freezes, saves and thaws, and runs the idle counts.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_agent_base::table::{IdleCount, Sandbox};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_agent_runtimes::usage::{InUse, Usage};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Executor, retry};
use crate::mailbox::Message;
use crate::plan::Input;

/// What the executor keeps for a sandbox that has had a tunnel or an idle timeout.
#[derive(Debug, Default)]
pub(super) struct Tracked {
    usage: Usage,
    /// Stops the idle count when it is dropped.
    count: Option<DropGuard>,
}

impl Executor {
    pub(super) fn set_frozen(&mut self, sandbox_id: String, generation: u64, frozen: bool) {
        let runtime = Arc::clone(&self.runtime);
        let gone = CancellationToken::new();
        self.freezes.insert(sandbox_id.clone(), gone.clone().drop_guard());
        self.spawn(async move {
            if frozen {
                match runtime.set_frozen(&sandbox_id, true).await {
                    Ok(()) => return Some(Input::Frozen { sandbox_id, generation, frozen }),
                    Err(fault) => {
                        tracing::error!(sandbox_id, fault = fault.with_causes(), "cannot freeze a sandbox")
                    }
                }
            }
            // This also undoes a partial freeze.
            let thaw = retry("thaw a sandbox", &sandbox_id, || runtime.set_frozen(&sandbox_id, false));
            gone.run_until_cancelled(thaw).await?;
            Some(Input::Frozen { sandbox_id, generation, frozen: false })
        });
    }

    pub(super) fn save(&mut self, sandbox_id: String, generation: u64) {
        let runtime = Arc::clone(&self.runtime);
        let returned = CancellationToken::new();
        self.saves.insert(sandbox_id.clone(), returned.clone());
        self.spawn(async move {
            let _returned = returned.drop_guard();
            let reason = runtime.save(&sandbox_id).await.err()?.with_causes();
            tracing::error!(sandbox_id, reason, "cannot save a sandbox's memory");
            Some(Input::SaveFailed { sandbox_id, generation, reason })
        });
    }

    /// Replaces the sandbox's idle count. `None` only stops it.
    pub(super) fn count_idle(&mut self, sandbox_id: String, count: Option<IdleCount>) {
        let stop = self.token.child_token();
        let Some(spec) = self.state.table.get(&sandbox_id).map(|sandbox| Arc::clone(&sandbox.order.spec))
        else {
            return;
        };
        let Some(tracked) = self.track(&sandbox_id) else { return };
        tracked.count = count.map(|_| stop.clone().drop_guard());
        let Some(count) = count else { return };
        let usage = tracked.usage.clone();
        let runtime = Arc::clone(&self.runtime);
        let mailbox = self.mailbox.clone();
        self.tasks.spawn(async move {
            let runtime = &*runtime;
            let spec = &*spec;
            let mailbox = &mailbox;
            let has_ports = spec.published().next().is_some();
            let connections = has_ports.then_some(move || runtime.connections(spec));
            let report = move |idle| {
                let input = Input::Idle { sandbox_id: sandbox_id.clone(), count, idle };
                async move {
                    // The mailbox is closed only when the agent shuts down.
                    let _ = mailbox.send(Message::Runtime(input)).await;
                }
            };
            let busy_from = spec.options.as_ref().map_or(0, |options| options.idle_cpu_millis);
            let counting = async {
                tokio::select! {
                    never = usage.watch(count.timeout, connections, report) => never,
                    never = usage.watch_cpu(count.timeout, busy_from, || cpu_time(runtime, spec)), if busy_from > 0 => never,
                }
            };
            stop.run_until_cancelled(counting).await;
        });
    }

    /// Counts a tunnel as use of its sandbox. `None`: it reads the sandbox from outside, or the sandbox is unknown.
    pub(super) fn use_sandbox(
        &mut self,
        sandbox_id: &str,
        kind: Option<&v1::open_tunnel::Kind>,
    ) -> Option<InUse> {
        match kind? {
            v1::open_tunnel::Kind::Logs(_)
            | v1::open_tunnel::Kind::Activity(_)
            | v1::open_tunnel::Kind::PullImage(_)
            | v1::open_tunnel::Kind::Exec(v1::ExecTask {
                task: Some(Task::Stats(_) | Task::EgressLog(_) | Task::Commit(_) | Task::CommitLayer(_)),
                ..
            }) => None,
            v1::open_tunnel::Kind::Exec(_) | v1::open_tunnel::Kind::Resumable(_) => self.enter(sandbox_id),
        }
    }

    /// Counts the sandbox as in use. `None`: it is unknown.
    pub(super) fn enter(&mut self, sandbox_id: &str) -> Option<InUse> {
        let sandbox = self.state.table.get(sandbox_id)?;
        let may_be_saved = sandbox.idle && sandbox.order.spec.volume(VolumeKind::Machine).is_some();
        let usage = &self.track(sandbox_id)?.usage;
        if may_be_saved {
            usage.expect_save();
        }
        Some(usage.enter())
    }

    /// Tells waiting tunnels whether the sandbox is frozen.
    pub(super) fn publish_frozen(&self, sandbox: &Sandbox) {
        if let Some(tracked) = self.tracked.get(&sandbox.order.spec.sandbox_id) {
            tracked.usage.set_frozen(sandbox.freeze.may_be_frozen());
        }
    }

    fn track(&mut self, sandbox_id: &str) -> Option<&mut Tracked> {
        let sandbox = self.state.table.get(sandbox_id)?;
        let tracked = self.tracked.entry(sandbox_id.to_owned()).or_default();
        tracked.usage.set_frozen(sandbox.freeze.may_be_frozen());
        Some(tracked)
    }
}

/// The CPU time of a running sandbox. Without control groups, only its statistics have that.
async fn cpu_time(runtime: &dyn Runtime, spec: &SandboxSpec) -> Option<Duration> {
    match runtime.counters(&spec.sandbox_id).await {
        Some(counters) => blocking(move || counters.cpu_time()).await,
        None => Box::pin(runtime.stats(spec)).await.ok()?.cpu_time?.try_into().ok(),
    }
}
