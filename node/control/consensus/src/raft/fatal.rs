//! Why this node must stop. The first reason counts.

use sandkeeper_failpoints::{Mark, mark};
use tokio::sync::watch;

/// Collects the faults that stop a node. Clones share the reason.
#[derive(Clone, Debug, Default)]
pub struct FatalFault(watch::Sender<Option<String>>);

impl FatalFault {
    /// Stops the node.
    pub(crate) fn report(&self, reason: String) {
        self.0.send_if_modified(|known| {
            let first = known.is_none();
            if first {
                mark(Mark::NodeMustStop);
                tracing::error!(%reason, "this node must stop");
                *known = Some(reason);
            }
            first
        });
    }

    /// Waits for the first reason.
    pub(crate) async fn reason(&self) -> String {
        let mut reasons = self.0.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let reason = reasons.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    /// A guard that stops the node if a panic drops it. `owner` names the task or value that holds it.
    pub(crate) fn on_panic(&self, owner: &'static str) -> PanicGuard {
        PanicGuard { fatal: self.clone(), owner }
    }

    /// Wraps a task that the node cannot do without. Tokio would end only that task after a panic.
    pub fn essential<F: Future>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let guard = self.on_panic(name);
        let task = Box::pin(task);
        async move {
            let _guard = guard;
            task.await
        }
    }
}

/// See [`FatalFault::on_panic`]. openraft does not notice a panic in the tasks that it spawns, so the values that we give to
/// those tasks hold a guard.
#[derive(Debug)]
pub(crate) struct PanicGuard {
    fatal: FatalFault,
    owner: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fatal.report(format!("{} panicked; see the panic in the log", self.owner));
        }
    }
}
