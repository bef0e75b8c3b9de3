//! Carries a trace from the command that wants a sandbox to run to the create that its agent gets later.
//!
//! Architecture invariant: trace context is never replicated. A new leader starts the sandbox without a trace.

use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_statemachine::{AgentId, Generation, Outcome, Phase, Sandbox, SandboxId};
use sandkeeper_telemetry::trace::{self, Span, SpanKind, TraceContext};

/// The most starts that are remembered. The oldest is forgotten first.
const MAX_STARTS: usize = 4_096;
/// A start that comes later than this has no trace.
const MAX_WAIT: Duration = Duration::from_mins(10);

/// The remembered starts. They are global because the trace exporter is global.
static STARTS: LazyLock<Mutex<Starts>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Starts {
    by_sandbox: HashMap<SandboxId, Start>,
    oldest_first: VecDeque<SandboxId>,
}

struct Start {
    parent: TraceContext,
    decided: Instant,
    /// The first generation that was sent. Later ones have other causes.
    generation: Option<Generation>,
}

impl Starts {
    fn remember(&mut self, id: &SandboxId, parent: TraceContext, now: Instant) {
        if self.by_sandbox.insert(id.clone(), Start { parent, decided: now, generation: None }).is_none() {
            self.oldest_first.push_back(id.clone());
        }
        if self.oldest_first.len() > MAX_STARTS
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.by_sandbox.remove(&oldest);
        }
    }

    fn parent(&mut self, id: &SandboxId, generation: Generation, now: Instant) -> Option<TraceContext> {
        let start = self.by_sandbox.get_mut(id).filter(|start| now - start.decided < MAX_WAIT)?;
        (*start.generation.get_or_insert(generation) == generation).then_some(start.parent)
    }
}

/// Whether calls to this path are traced. Health checks, reflection and the sessions and transfers of agents are not.
pub fn is_traced(path: &str) -> bool {
    // Gateways and clients use the last two as health checks.
    let untraced = [
        "AgentService/",
        "ImageIndexService/",
        "MultiplexService/",
        "StoreRelayService/",
        "AccessService/WhoAmI",
        "ClusterService/GetStatus",
    ];
    path.strip_prefix("/sandkeeper.v1.")
        .is_some_and(|method| !untraced.iter().any(|name| method.starts_with(name)))
}

/// Names the sandbox that `span` is about.
pub fn set_sandbox(span: &Span, sandbox: &Sandbox) {
    span.set_sandbox(&sandbox.id, &sandbox.spec.name.namespace);
}

/// Names the sandbox of an outcome, if it has one.
pub fn set_outcome(span: &Span, outcome: &Outcome) {
    match outcome {
        Outcome::Sandbox { sandbox, .. } => set_sandbox(span, sandbox),
        Outcome::Gone { id, name, .. } => span.set_sandbox(id, &name.namespace),
        _ => {}
    }
}

/// Makes `parent` the cause of the next start of the sandboxes in `outcome` that do not run yet.
pub(crate) fn expect_starts(parent: TraceContext, outcome: &Outcome) {
    let remember = |id: &SandboxId| STARTS.lock().remember(id, parent, Instant::now());
    match outcome {
        Outcome::Sandbox { sandbox, duplicate: false, .. } if sandbox.status.phase != Phase::Running => {
            remember(&sandbox.id);
        }
        Outcome::Batch { sandboxes, duplicate: false, .. } => {
            sandboxes.iter().for_each(|sandbox| remember(&sandbox.id));
        }
        _ => {}
    }
}

/// The span of sending a create to an agent, if a traced command caused it.
pub(crate) fn send_create(sandbox: &Sandbox, generation: Generation) -> Span {
    if !trace::is_enabled() {
        return Span::default();
    }
    let parent = STARTS.lock().parent(&sandbox.id, generation, Instant::now());
    let span = Span::from_context(parent).child(SpanKind::Producer, "send create");
    set_sandbox(&span, sandbox);
    span.set("sandkeeper.agent.id", sandbox.holder().map_or("", AgentId::as_str));
    span
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_covers_one_generation_and_is_forgotten() {
        let parent = TraceContext::parse("00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01").unwrap();
        let id = |number: usize| SandboxId::Fast((number as u128).to_be_bytes());
        let mut starts = Starts::default();
        let now = Instant::now();
        for number in 0..=MAX_STARTS {
            starts.remember(&id(number), parent, now);
            starts.remember(&id(number), parent, now);
        }
        assert_eq!((starts.by_sandbox.len(), starts.oldest_first.len()), (MAX_STARTS, MAX_STARTS));
        assert_eq!(starts.parent(&id(0), 1, now), None);
        assert_eq!(starts.parent(&id(1), 1, now), Some(parent));
        assert_eq!(starts.parent(&id(1), 1, now), Some(parent), "a create may be sent again");
        assert_eq!(starts.parent(&id(1), 2, now), None);
        assert_eq!(starts.parent(&id(2), 1, now + MAX_WAIT), None);
    }
}
