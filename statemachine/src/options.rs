//! Optional behaviour of a sandbox.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;

/// Optional behaviour of a sandbox. The default selects none of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SandboxOptions {
    /// The main command is process 1 of its container.
    pub no_init: bool,
    /// Setuid programs may gain privileges.
    pub allow_setuid: bool,
    /// As a virtual machine of a template, it boots instead of starting from a golden memory snapshot.
    #[serde(with = "tags::NoMemorySnapshot")]
    pub no_memory_snapshot: Option<()>,
    /// It is paused when it expires. None: it is terminated.
    #[serde(with = "tags::OnExpiry")]
    pub on_expiry: Option<ExpiryPolicy>,
    /// The only networks that it may connect to, in CIDR notation. None: all that its agent allows.
    pub egress: Option<Vec<SmolStr>>,
    /// What happens when nobody is connected to it.
    pub idle: Option<IdlePolicy>,
}

/// Pauses a sandbox when it expires, instead of terminating it. See [`crate::Status::is_paused`].
///
/// Such a sandbox gets a new expiry time with every pause and every resume, whatever their cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExpiryPolicy {
    /// Whether it is suspended or stopped.
    pub action: IdleAction,
    /// It is terminated this many nanoseconds after a pause. None: never.
    pub paused_retention: Option<i64>,
    /// It expires again this many nanoseconds after a resume or start.
    pub resume_ttl: i64,
    /// Any use resumes it while it is suspended.
    pub auto_resume: bool,
}

impl ExpiryPolicy {
    /// A policy that keeps a paused sandbox until a caller resumes or terminates it.
    pub fn new(action: IdleAction, resume_ttl: i64) -> Self {
        Self { action, paused_retention: None, resume_ttl, auto_resume: false }
    }
}

/// What happens to a sandbox that nobody is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdlePolicy {
    /// After how long, in nanoseconds.
    pub timeout: i64,
    /// What happens.
    pub action: IdleAction,
}

/// See [`IdlePolicy`] and [`ExpiryPolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IdleAction {
    /// The sandbox is suspended.
    Suspend,
    /// The sandbox is stopped.
    Stop,
}

/// The part of [`SandboxOptions`] that placement looks at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OptionNeeds {
    pub(crate) setuid: bool,
    #[serde(with = "tags::OnExpiry")]
    pub(crate) freeze: Option<()>,
    pub(crate) egress: bool,
    pub(crate) idle: Option<IdleAction>,
}

impl SandboxOptions {
    /// No option is set.
    pub(crate) const NONE: Self = Self {
        no_init: false,
        allow_setuid: false,
        no_memory_snapshot: None,
        on_expiry: None,
        egress: None,
        idle: None,
    };

    /// The options of a create from a template: these, and the template's where these are not set.
    pub(crate) fn over(&self, inherited: &Self) -> Self {
        Self {
            no_init: self.no_init || inherited.no_init,
            allow_setuid: self.allow_setuid || inherited.allow_setuid,
            no_memory_snapshot: self.no_memory_snapshot.or(inherited.no_memory_snapshot),
            on_expiry: self.on_expiry.or(inherited.on_expiry),
            egress: self.egress.as_ref().or(inherited.egress.as_ref()).cloned(),
            idle: self.idle.or(inherited.idle),
        }
    }

    /// The form that a spec stores, which has no bytes for the default.
    pub fn stored(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    pub(crate) fn needs(&self) -> Option<OptionNeeds> {
        let (egress, idle) = (self.egress.is_some(), self.idle.map(|idle| idle.action));
        let freeze = self.on_expiry.filter(|policy| policy.action == IdleAction::Suspend).map(drop);
        Some(OptionNeeds { setuid: self.allow_setuid, freeze, egress, idle })
            .filter(|needs| *needs != OptionNeeds::default())
    }
}
