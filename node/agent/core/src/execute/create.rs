//! Starts a sandbox, and reports what the start waits for.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::table::{Order, StartFailure};
use sandkeeper_agent_runtimes::runtime::{CreateError, Runtime};
use sandkeeper_telemetry::trace::{Span, SpanKind};
use tokio::sync::mpsc;

use super::{Executor, retry};
use crate::mailbox::Message;
use crate::plan::Input;

/// How often the progress of a start is polled.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Reports changes in what a sandbox's start is waiting for.
async fn report_progress(runtime: &dyn Runtime, order: &Order, mailbox: &mpsc::Sender<Message>) -> ! {
    let sandbox_id = &order.spec.sandbox_id;
    let generation = order.spec.generation;
    let mut reported = None;
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let waits_for = runtime.waits_for(sandbox_id);
        if waits_for != reported {
            reported.clone_from(&waits_for);
            let waits_for = order.spec.for_user(&waits_for.unwrap_or_default());
            let waits = Input::Waits { sandbox_id: sandbox_id.clone(), generation, waits_for };
            // This is only informational, so it may be dropped.
            let _ = mailbox.try_send(Message::Runtime(waits));
        }
    }
}

impl Executor {
    pub(super) fn create(&self, mut order: Order) {
        if let Some(networks) = self.runtime.networks() {
            networks.add_authorities(&mut order.spec);
        }
        let runtime = Arc::clone(&self.runtime);
        let mailbox = self.mailbox.clone();
        // Announce now, because the next action may cancel the start.
        runtime.announce(&order.spec);
        let span = Span::current().child(SpanKind::Consumer, "start sandbox");
        span.set_sandbox(&order.spec.sandbox_id, &order.spec.namespace);
        span.set_number("sandkeeper.sandbox.generation", order.spec.generation);
        let begun = self.activity.as_ref().map(|activity| activity.begin(&order.spec));
        self.spawn(async move {
            if let Some(begun) = begun {
                begun.await;
            }
            let id = &order.spec.sandbox_id;
            let created = tokio::select! {
                biased;
                created = span.clone().scope(runtime.create(order.clone())) => created,
                never = report_progress(&*runtime, &order, &mailbox) => match never {},
            };
            if created.is_err() {
                span.fail("start_failed");
            }
            let failure = |reason: String, elsewhere| StartFailure {
                reason: order.spec.for_user(&reason),
                elsewhere,
                ..StartFailure::default()
            };
            let result = match created {
                Ok(()) => Ok(()),
                Err(CreateError::Start(reason)) => Err(failure(reason, false)),
                Err(CreateError::Here(reason)) => Err(failure(reason, true)),
                Err(CreateError::MemoryLost(reason)) => {
                    Err(StartFailure { memory_lost: true, ..failure(reason, false) })
                }
                Err(CreateError::LayerLost(reason)) => {
                    Err(StartFailure { layer_lost: true, ..failure(reason, false) })
                }
                Err(CreateError::MemoryConsumed(reason)) => {
                    // An older leader recognizes these words.
                    let reason = format!("the restored guest did not continue: {reason}");
                    Err(StartFailure { memory_lost: true, memory_consumed: true, ..failure(reason, false) })
                }
                Err(CreateError::Fault(fault)) => {
                    // "Failed" means that nothing is left.
                    retry("clean up after a failed start", id, || runtime.remove(id, Duration::ZERO)).await;
                    // A guest that was being restored may have run, so no other agent may try the same memory.
                    Err(failure(fault.with_causes(), order.spec.restore.is_none()))
                }
            };
            Some(Input::Created { order, result })
        });
    }
}
