//! Spans, and the current span of a task.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator, SpanData, SpanEvents, SpanLinks};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;

use super::context::TraceContext;
use super::tracer::{Tracer, is_enabled};

tokio::task_local! {
    static CURRENT: Span;
}

/// One step of a trace. It ends when its last clone is dropped. The default is no span, and ignores every call.
///
/// Attributes must never contain tokens, variables, commands, queries, or error messages, which may quote them.
#[derive(Clone, Debug, Default)]
pub struct Span {
    /// A span that is not sampled has a context too, which passes that decision on.
    context: Option<TraceContext>,
    recording: Option<Arc<Recording>>,
}

/// `None` only during the drop.
#[derive(Debug)]
struct Recording(Mutex<Option<SpanData>>);

impl Drop for Recording {
    fn drop(&mut self) {
        let Some(mut data) = self.0.get_mut().take() else { return };
        let Some(tracer) = Tracer::get() else { return };
        data.end_time = SystemTime::now().max(data.start_time);
        tracer.queue.push(data);
    }
}

impl Span {
    /// The span that the running task is in.
    #[inline]
    pub fn current() -> Self {
        if is_enabled() { CURRENT.try_with(Self::clone).unwrap_or_default() } else { Self::default() }
    }

    /// Stands for a span of another task or process, as the parent of new spans. It records nothing itself.
    #[inline]
    pub fn from_context(context: Option<TraceContext>) -> Self {
        Self { context, recording: None }
    }

    /// Like [`Self::from_context`], for the field of a message. An empty or malformed one gives no span.
    #[inline]
    pub fn from_traceparent(text: &str) -> Self {
        Self::from_context(if is_enabled() { TraceContext::parse(text) } else { None })
    }

    /// Starts the span of a request. It follows the caller's sampling decision, and the sampler's if there is none.
    pub(super) fn for_request(caller: Option<TraceContext>, name: String) -> Self {
        let Some(tracer) = Tracer::get() else { return Self::default() };
        let parent = caller.unwrap_or_else(|| {
            let trace_id = RandomIdGenerator::default().new_trace_id();
            TraceContext { trace_id, span_id: SpanId::INVALID, sampled: tracer.samples(trace_id) }
        });
        Self::start(parent, SpanKind::Server, name.into())
    }

    /// Like [`Self::for_request`], but a caller's trace is recorded only if the sampler agrees.
    pub(super) fn for_untrusted_request(caller: Option<TraceContext>, name: String) -> Self {
        // The caller could choose a trace ID that the sampler accepts.
        let agrees = |tracer: &Tracer| tracer.samples(RandomIdGenerator::default().new_trace_id());
        let limit = |caller: TraceContext| TraceContext {
            sampled: caller.sampled && Tracer::get().is_some_and(agrees),
            ..caller
        };
        Self::for_request(caller.map(limit), name)
    }

    /// Starts a span below this one.
    #[inline]
    pub fn child(&self, kind: SpanKind, name: impl Into<Cow<'static, str>>) -> Self {
        self.context.map_or_else(Self::default, |parent| Self::start(parent, kind, name.into()))
    }

    fn start(parent: TraceContext, span_kind: SpanKind, name: Cow<'static, str>) -> Self {
        let context = TraceContext { span_id: RandomIdGenerator::default().new_span_id(), ..parent };
        let recording = context.sampled.then(|| {
            let now = SystemTime::now();
            let flags = TraceFlags::SAMPLED;
            let state = TraceState::default();
            let is_received = matches!(span_kind, SpanKind::Server | SpanKind::Consumer);
            Arc::new(Recording(Mutex::new(Some(SpanData {
                span_context: SpanContext::new(context.trace_id, context.span_id, flags, false, state),
                parent_span_id: parent.span_id,
                parent_span_is_remote: is_received && parent.span_id != SpanId::INVALID,
                span_kind,
                name,
                start_time: now,
                end_time: now,
                attributes: Vec::new(),
                dropped_attributes_count: 0,
                events: SpanEvents::default(),
                links: SpanLinks::default(),
                status: Status::Unset,
                instrumentation_scope: InstrumentationScope::builder("sandkeeper").build(),
            }))))
        });
        Self { context: Some(context), recording }
    }

    /// What its children need to know of this span.
    #[inline]
    pub fn context(&self) -> Option<TraceContext> {
        self.context
    }

    /// The context for the field of a message. It is empty unless the span is recorded.
    #[inline]
    pub fn traceparent(&self) -> String {
        self.context.filter(|context| context.sampled).map_or_else(String::new, |context| context.to_string())
    }

    /// Whether this span will be exported.
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.recording.is_some()
    }

    /// Makes this the current span while `future` runs.
    pub fn scope<F: Future>(self, future: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, future)
    }

    /// Makes this the current span while `function` runs.
    pub fn in_scope<T>(&self, function: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), function)
    }

    /// Sets a text attribute.
    pub fn set(&self, key: &'static str, value: impl Display) {
        if self.is_recording() {
            self.set_value(key, value.to_string().into());
        }
    }

    /// Sets an integer attribute.
    pub fn set_number(&self, key: &'static str, value: u64) {
        self.set_value(key, Value::I64(value.try_into().unwrap_or(i64::MAX)));
    }

    /// Names the sandbox that this span is about.
    pub fn set_sandbox(&self, id: impl Display, namespace: impl Display) {
        self.set("sandkeeper.sandbox.id", id);
        self.set("sandkeeper.namespace", namespace);
    }

    /// Marks the span as failed. `error_type` is a short code, not a message.
    pub fn fail(&self, error_type: impl Display) {
        self.set("error.type", error_type);
        self.change(|data| data.status = Status::error(""));
    }

    fn set_value(&self, key: &'static str, value: Value) {
        self.change(|data| {
            data.attributes.retain(|attribute| attribute.key.as_str() != key);
            data.attributes.push(KeyValue::new(key, value));
        });
    }

    fn change(&self, change: impl FnOnce(&mut SpanData)) {
        if let Some(recording) = &self.recording
            && let Some(data) = recording.0.lock().as_mut()
        {
            change(data);
        }
    }
}

/// Keeps a future that will be spawned in the current trace, without prolonging the current span.
pub fn in_current_trace<F: Future>(future: F) -> TaskLocalFuture<Span, F> {
    Span::from_context(Span::current().context()).scope(future)
}
