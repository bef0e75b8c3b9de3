//! The limits of a namespace, and what it uses.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encoding::tags;
use crate::status::legacy_reasons::{ASK_FOR_LESS, is_permanent_objection};
use crate::status::wait::Need;
use crate::values::resources::Capacity;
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
    /// See [`Usage::devices`].
    #[serde(with = "tags::Devices")]
    pub devices: Option<u64>,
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
    /// See [`Quota::devices`].
    #[serde(with = "tags::Devices")]
    pub devices: Option<Option<u64>>,
    /// See [`Quota::storage_bytes`].
    pub storage_bytes: Option<Option<u64>>,
}

/// What a namespace uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Sandboxes in any phase, since each takes memory on every control node. New ones that wait for the quota are
    /// left out.
    pub sandboxes: u64,
    /// The CPU of its active sandboxes: all but those that stay STOPPED or FAILED until a caller starts them, and
    /// those that wait for the quota.
    pub cpu_millis: u64,
    /// The memory of its active sandboxes.
    pub memory_bytes: u64,
    /// The sizes of its volumes and volume snapshots. A snapshot counts once more for each ready clone.
    pub storage_bytes: u64,
    /// The devices of its active sandboxes, of all kinds.
    pub devices: u64,
    /// Active sandboxes without a CPU limit.
    pub(crate) without_cpu: u64,
    /// Active sandboxes without a memory limit.
    pub(crate) without_memory: u64,
    /// PENDING sandboxes.
    pub waiting: u64,
    /// Its part of [`crate::limits::MAX_KEPT_BYTES`].
    pub(crate) kept_bytes: u64,
    /// The part of its jobs and builds that have an agent, and so end by themselves.
    pub(crate) one_off: Capacity,
    /// The devices of those jobs.
    pub(crate) one_off_devices: u64,
    /// Its active warm instances.
    pub(crate) instances: u64,
}

impl Usage {
    fn plus(mut self, Need { is_new, resources, devices, storage_bytes }: Need) -> Self {
        self.sandboxes += u64::from(is_new);
        self.cpu_millis = self.cpu_millis.saturating_add(resources.cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_add(resources.memory_bytes);
        self.storage_bytes = self.storage_bytes.saturating_add(storage_bytes);
        self.devices = self.devices.saturating_add(devices.unwrap_or(0));
        self.without_cpu += u64::from(resources.cpu_millis == 0);
        self.without_memory += u64::from(resources.memory_bytes == 0);
        self
    }

    /// The usage once these sandboxes and this much storage are gone.
    pub(crate) fn without(mut self, sandboxes: Capacity, storage_bytes: u64) -> Self {
        self.sandboxes = self.sandboxes.saturating_sub(sandboxes.slots);
        self.cpu_millis = self.cpu_millis.saturating_sub(sandboxes.cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_sub(sandboxes.memory_bytes);
        self.storage_bytes = self.storage_bytes.saturating_sub(storage_bytes);
        self
    }

    /// The usage once this many devices are free.
    pub(crate) fn without_devices(mut self, devices: u64) -> Self {
        self.devices = self.devices.saturating_sub(devices);
        self
    }
}

impl Quota {
    pub(crate) fn changed(self, change: QuotaChange) -> Self {
        Self {
            sandboxes: change.sandboxes.unwrap_or(self.sandboxes),
            cpu_millis: change.cpu_millis.unwrap_or(self.cpu_millis),
            memory_bytes: change.memory_bytes.unwrap_or(self.memory_bytes),
            devices: change.devices.unwrap_or(self.devices),
            storage_bytes: change.storage_bytes.unwrap_or(self.storage_bytes),
        }
    }

    fn dimensions(&self) -> impl Iterator<Item = Dimension> {
        let dimension = |name, limit, part: fn(&Usage) -> u64, format: fn(u64) -> String| Dimension {
            name,
            limit,
            part,
            format,
        };
        // Few clusters have devices, so messages name that limit only where it is set.
        let devices = dimension("devices", self.devices, |used| used.devices, |count| count.to_string());
        [
            dimension("sandboxes", self.sandboxes, |used| used.sandboxes, |count| count.to_string()),
            dimension("CPU", self.cpu_millis, |used| used.cpu_millis, |millis| format!("{millis}m")),
            dimension("memory", self.memory_bytes, |used| used.memory_bytes, format_size),
            dimension("storage", self.storage_bytes, |used| used.storage_bytes, format_size),
        ]
        .into_iter()
        .chain(self.devices.map(|_| devices))
    }

    /// Whether a `QuotaExceeded` rejection with this `why` would also occur in an empty namespace. The rejection's
    /// released encoding has only the text. No decision depends on this.
    pub fn never_admits(why: &str) -> bool {
        is_permanent_objection(why)
    }

    /// Why a usage change is rejected. A namespace over its quota may still make changes that do not raise its usage.
    /// A permanent objection goes before the others.
    pub(crate) fn objection(&self, before: &Usage, after: &Usage) -> Option<Objection> {
        let exceeded = self.dimensions().filter_map(|Dimension { name, limit, part, format }| {
            let used = part(before);
            let wanted = part(after);
            let limit = limit.filter(|limit| wanted > used && wanted > *limit)?;
            Some(Objection::Exceeded { name, format, limit, used, more: wanted - used })
        });
        let unlimited = [
            ("CPU", "--cpu", self.cpu_millis, after.without_cpu > before.without_cpu),
            ("memory", "--memory", self.memory_bytes, after.without_memory > before.without_memory),
        ];
        let unlimited = unlimited.into_iter().filter(|(.., limit, more)| limit.is_some() && *more);
        exceeded
            .chain(unlimited.map(|(name, flag, ..)| Objection::Unlimited { name, flag }))
            .min_by_key(|objection| !objection.is_permanent())
    }

    /// Why one more sandbox does not fit beside this usage.
    pub(crate) fn objection_to(&self, need: Need, usage: &Usage) -> Option<Objection> {
        self.objection(usage, &usage.plus(need))
    }

    pub(crate) fn admits(&self, need: Need, usage: &Usage) -> bool {
        self.objection_to(need, usage).is_none()
    }
}

/// Why a quota does not admit a request.
pub(crate) enum Objection {
    Exceeded {
        name: &'static str,
        format: fn(u64) -> String,
        limit: u64,
        used: u64,
        more: u64,
    },
    /// A sandbox has no limit for something that the quota limits.
    Unlimited {
        name: &'static str,
        flag: &'static str,
    },
}

impl Objection {
    /// Whether it would also occur in an empty namespace, so that waiting cannot help.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::Exceeded { limit, more, .. } => more > limit,
            Self::Unlimited { .. } => true,
        }
    }
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Exceeded { name, format, limit, used, more } => {
                let advice = if self.is_permanent() { ASK_FOR_LESS } else { "remove what is not needed" };
                let limit = format(limit);
                let more = format(more);
                let used = format(used);
                write!(
                    f,
                    "its quota for {name} is {limit}, it uses {used}, and the request needs {more} more; {advice}, or \
                     ask an operator to raise the quota"
                )
            }
            Self::Unlimited { name, flag } => write!(
                f,
                "it has a quota for {name}, so each sandbox needs a {name} limit; create it with {flag}"
            ),
        }
    }
}

/// One limit of a [`Quota`].
struct Dimension {
    /// Its name in messages.
    name: &'static str,
    limit: Option<u64>,
    /// The part of a usage that it limits.
    part: fn(&Usage) -> u64,
    format: fn(u64) -> String,
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = self.dimensions().map(|Dimension { name, limit, format, .. }| {
            format!("{name} {}", limit.map_or_else(|| "unlimited".to_owned(), format))
        });
        f.write_str(&limits.collect::<Vec<_>>().join(", "))
    }
}
