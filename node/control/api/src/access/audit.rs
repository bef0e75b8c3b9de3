//! Writes a call's line of the audit log.
//!
//! The layer knows the caller and the outcome, and handlers add what the call is about with [`note`]. The line is written
//! when the response begins, or when the call is dropped before that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderMap;
use parking_lot::Mutex;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{Principal, SandboxId};
use sandkeeper_telemetry::audit::{Outcome, log};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::caller::Caller;
use super::presented::FORWARDED_KEY;
use super::subject::Subject;

/// The metadata keys with which a caller names its interface, and the address of its own client.
const INTERFACE_KEY: &str = "sandkeeper-interface";
const FORWARDED_FOR_KEY: &str = "sandkeeper-forwarded-for";
/// Any other value counts as `grpc`.
const INTERFACES: [&str; 10] =
    ["cli", "console", "e2b", "judge0", "mcp", "preview", "registry", "rest", "sandbox-fusion", "ssh"];

tokio::task_local! {
    static CURRENT: Arc<Audit>;
}

/// Adds to the subject of the call that this task serves, if there is one.
pub(crate) fn note(change: impl FnOnce(&mut Subject)) {
    let _ = CURRENT.try_with(|audit| change(&mut audit.subject.lock()));
}

/// Logs a sandbox that the current call has created among many.
pub(crate) fn log_create(sandbox: &v1::Sandbox) {
    let _ = CURRENT.try_with(|audit| {
        if matches!(audit.caller, Caller::Client(_)) {
            audit.write_lines(&Subject::for_create(sandbox), Outcome::Allowed, None);
        }
    });
}

/// Logs an error inside a stream of the current call, if it is a refusal.
pub(crate) fn log_if_refused(status: &Status) {
    let _ = CURRENT.try_with(|audit| {
        audit.log(Some(status));
        // The stream's next message has a subject of its own.
        *audit.subject.lock() = Subject::default();
    });
}

/// The line of a call whose outcome is known only after its response has begun. Dropping it logs a cancellation.
#[derive(Default)]
pub(crate) struct Deferred(Option<Arc<Audit>>);

impl Deferred {
    /// Holds back the line of the current call.
    pub(crate) fn take_current() -> Self {
        let Ok(audit) = CURRENT.try_with(Arc::clone) else { return Self(None) };
        let was_due = audit.is_due.swap(false, Ordering::Relaxed);
        Self(was_due.then_some(audit))
    }

    /// Only the first call writes a line.
    pub(crate) fn log(&mut self, error: Option<&Status>) {
        if let Some(audit) = self.release() {
            audit.log(error);
        }
    }

    /// For a call that has done nothing, and that its caller repeats in another form.
    pub(crate) fn discard(mut self) {
        self.0 = None;
    }

    fn release(&mut self) -> Option<Arc<Audit>> {
        let audit = self.0.take()?;
        audit.is_due.store(true, Ordering::Relaxed);
        Some(audit)
    }
}

impl Drop for Deferred {
    fn drop(&mut self) {
        if let Some(audit) = self.release() {
            audit.write(Outcome::Cancelled, None);
        }
    }
}

/// Keeps the current call for `work`, which another task will run.
pub(crate) fn in_current_call<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let audit = CURRENT.try_with(Arc::clone);
    let work = Box::pin(work);
    async move {
        match audit {
            Ok(audit) => audit.scope(work).await,
            Err(_) => work.await,
        }
    }
}

/// What the audit log knows about a call.
pub(super) struct Audit {
    pub caller: Caller,
    /// The token from which a gateway has derived the caller's access.
    pub issuer: Option<String>,
    method: &'static str,
    interface: &'static str,
    remote: Option<SocketAddr>,
    forwarded_for: Option<SocketAddr>,
    is_marked_forwarded: bool,
    subject: Mutex<Subject>,
    /// Whether an action still needs its line.
    is_due: AtomicBool,
}

impl Audit {
    pub(super) fn new(path: &'static str, headers: &HeaderMap, remote: Option<SocketAddr>) -> Self {
        let header = |key: &str| headers.get(key)?.to_str().ok();
        let method = path.rsplit('/').next().unwrap_or(path);
        let interface = header(INTERFACE_KEY);
        Self {
            caller: Caller::Anonymous,
            issuer: None,
            method,
            interface: INTERFACES.into_iter().find(|known| Some(*known) == interface).unwrap_or("grpc"),
            remote,
            forwarded_for: header(FORWARDED_FOR_KEY).and_then(|address| address.parse().ok()),
            is_marked_forwarded: headers.contains_key(FORWARDED_KEY),
            subject: Mutex::new(Subject::for_method(method)),
            is_due: AtomicBool::new(false),
        }
    }

    /// Marks the call as admitted. Until then only a refusal is logged, because anybody can cause the other errors.
    pub(super) fn admitted(mut self) -> Arc<Self> {
        // A forwarded call is logged by the node that its caller has reached. Nodes of an open cluster may have no
        // certificate, so only the mark identifies them.
        let subject = self.subject.get_mut();
        if subject.is_change() && !matches!(self.caller, Caller::Client(_)) {
            *subject = Subject::default();
        }
        *self.is_due.get_mut() = match self.caller {
            Caller::Client(_) => true,
            // Anybody can set that mark, and no node forwards a sign-in.
            Caller::Anonymous => !self.is_marked_forwarded || self.method == "SignIn",
            Caller::Agent(_) | Caller::Node(_) => false,
        };
        Arc::new(self)
    }

    /// The sandbox that the call's handler has found.
    pub(super) fn found_sandbox(&self) -> Option<SandboxId> {
        self.subject.lock().found_sandbox().cloned()
    }

    /// Makes this the current call while `handler` runs.
    pub(super) fn scope<T>(self: Arc<Self>, handler: impl Future<Output = T>) -> impl Future<Output = T> {
        CURRENT.scope(self, handler)
    }

    /// Logs the start of the response. After that, this logs only refusals.
    pub(super) fn log(&self, status: Option<&Status>) {
        let error = status.filter(|status| status.code() != Code::Ok);
        let outcome = error.map_or(Outcome::Allowed, |error| match error.code() {
            // That is a file's mode, for example, and the sandbox has written its message.
            Code::PermissionDenied
                if sandkeeper_proto::status::reason_of(error) == Reason::DeniedInSandbox =>
            {
                Outcome::Failed
            }
            Code::PermissionDenied | Code::Unauthenticated => Outcome::Refused,
            Code::NotFound if self.subject.lock().is_hidden => Outcome::Refused,
            _ => Outcome::Failed,
        });
        self.write(outcome, error);
    }

    fn write(&self, outcome: Outcome, error: Option<&Status>) {
        let subject = self.subject.lock();
        let was_due = self.is_due.swap(false, Ordering::Relaxed);
        let is_due = was_due && subject.action.is_some();
        if is_due || outcome == Outcome::Refused {
            self.write_lines(&subject, outcome, error);
        }
    }

    fn write_lines(&self, subject: &Subject, outcome: Outcome, error: Option<&Status>) {
        let (client, credential) = match &self.caller {
            Caller::Anonymous => (None, None),
            Caller::Client(client) => {
                (Some(client), Some(Principal { on_behalf_of: None, ..Principal::clone(client) }.to_string()))
            }
            machine => (None, Some(machine.to_string())),
        };
        let (principal, via) = match &self.issuer {
            Some(token) => (Some(token.clone()), credential),
            None => (credential, None),
        };
        let write_line = |path| {
            log(subject.action.unwrap_or("call"), outcome, principal.as_deref(), |line| {
                line.add_some("via", via.as_ref())
                    .add_some("on_behalf_of", client.and_then(|client| client.on_behalf_of.as_ref()))
                    .add("interface", self.interface)
                    .add_some("remote", self.remote)
                    .add_some("forwarded_for", self.forwarded_for)
                    .add("method", self.method);
                subject.add_to(line, client.and_then(|client| client.namespace.as_ref()), path);
                // The messages of other errors can quote a command or its output.
                line.add_some("reason", error.map(reason))
                    .add_some("detail", error.filter(|_| outcome == Outcome::Refused).map(Status::message));
            })
        };
        write_line(None);
        // An error means that no further file was reached.
        if error.is_none() {
            subject.further_paths.iter().map(Some).for_each(write_line);
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.write(Outcome::Cancelled, None);
    }
}

fn reason(error: &Status) -> String {
    error.get_details_error_info().map_or_else(|| format!("{:?}", error.code()), |info| info.reason)
}
