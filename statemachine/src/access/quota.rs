//! The limits of a namespace, and what it uses.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::volume::format_size;

/// The limits of a namespace. None: unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// See [`Usage::sandboxes`].
    pub sandboxes: Option<u64>,
    /// See [`Usage::cpu_millis`].
    pub cpu_millis: Option<u64>,
    /// See [`Usage::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// See [`Usage::storage_bytes`].
    pub storage_bytes: Option<u64>,
}

/// A change of a [`Quota`]. None keeps a limit, and `Some(None)` removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaChange {
    /// See [`Quota::sandboxes`].
    pub sandboxes: Option<Option<u64>>,
    /// See [`Quota::cpu_millis`].
    pub cpu_millis: Option<Option<u64>>,
    /// See [`Quota::memory_bytes`].
    pub memory_bytes: Option<Option<u64>>,
    /// See [`Quota::storage_bytes`].
    pub storage_bytes: Option<Option<u64>>,
}

/// What a namespace uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Sandboxes in any phase, since each takes memory on every control node.
    pub sandboxes: u64,
    /// The CPU of its active sandboxes: all but those that stay STOPPED or FAILED until a caller starts them.
    pub cpu_millis: u64,
    /// The memory of its active sandboxes.
    pub memory_bytes: u64,
    /// The sizes of its volumes and volume snapshots. A snapshot counts once more for each ready clone.
    pub storage_bytes: u64,
    /// Active sandboxes without a CPU limit.
    pub(crate) without_cpu: u64,
    /// Active sandboxes without a memory limit.
    pub(crate) without_memory: u64,
    /// PENDING sandboxes.
    pub waiting: u64,
    /// Its part of [`crate::limits::MAX_KEPT_BYTES`].
    pub(crate) kept_bytes: u64,
}

/// The advice for a request that alone exceeds a quota or a maximum.
const ASK_FOR_LESS: &str = "ask for less";

impl Quota {
    pub(crate) fn changed(self, change: QuotaChange) -> Self {
        Self {
            sandboxes: change.sandboxes.unwrap_or(self.sandboxes),
            cpu_millis: change.cpu_millis.unwrap_or(self.cpu_millis),
            memory_bytes: change.memory_bytes.unwrap_or(self.memory_bytes),
            storage_bytes: change.storage_bytes.unwrap_or(self.storage_bytes),
        }
    }

    /// Each limit with its name, its part of a usage, and its format.
    fn dimensions(&self) -> [Dimension; 4] {
        [
            ("sandboxes", self.sandboxes, |used| used.sandboxes, |count| count.to_string()),
            ("CPU", self.cpu_millis, |used| used.cpu_millis, |millis| format!("{millis}m")),
            ("memory", self.memory_bytes, |used| used.memory_bytes, format_size),
            ("storage", self.storage_bytes, |used| used.storage_bytes, format_size),
        ]
    }

    /// Whether a `QuotaExceeded` rejection with this `why` would also occur in an empty namespace. The rejection's
    /// released encoding has only the text.
    pub fn never_admits(why: &str) -> bool {
        [ASK_FOR_LESS, "each sandbox needs", "its sandboxes must have"].iter().any(|part| why.contains(part))
    }

    /// Why a usage change is rejected. A namespace over its quota may still make changes that do not raise its usage.
    pub(crate) fn objection(&self, before: &Usage, after: &Usage) -> Option<String> {
        for (name, limit, part, format) in self.dimensions() {
            let (used, wanted) = (part(before), part(after));
            if let Some(limit) = limit.filter(|limit| wanted > used && wanted > *limit) {
                let advice = if wanted - used > limit { ASK_FOR_LESS } else { "remove what is not needed" };
                let (limit, more, used) = (format(limit), format(wanted - used), format(used));
                return Some(format!(
                    "its quota for {name} is {limit}, it uses {used}, and the request needs {more} more; {advice}, or \
                     ask an operator to raise the quota"
                ));
            }
        }
        let unlimited = [
            ("CPU", "--cpu", self.cpu_millis, after.without_cpu > before.without_cpu),
            ("memory", "--memory", self.memory_bytes, after.without_memory > before.without_memory),
        ];
        let (name, flag, ..) = unlimited.into_iter().find(|(.., limit, more)| limit.is_some() && *more)?;
        Some(format!(
            "it has a quota for {name}, so each sandbox needs a {name} limit; create it with {flag}"
        ))
    }
}

type Dimension = (&'static str, Option<u64>, fn(&Usage) -> u64, fn(u64) -> String);

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = self.dimensions().map(|(name, limit, _, format)| {
            format!("{name} {}", limit.map_or_else(|| "unlimited".to_owned(), format))
        });
        f.write_str(&limits.join(", "))
    }
}
