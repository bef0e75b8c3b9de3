//! The defaults and ceilings that a quota sets for each sandbox.

use std::fmt;
use std::time::Duration;

use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;
use crate::values::overcommit::Overcommit;
use crate::volume::format_size;

/// One value for each amount of a sandbox that has a default and a ceiling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Amounts<T = u64> {
    /// Thousandths of a CPU.
    pub cpu_millis: Option<T>,
    /// Bytes of memory.
    pub memory_bytes: Option<T>,
    /// The size of its disk.
    pub disk_bytes: Option<T>,
    /// Its lifetime.
    pub ttl_seconds: Option<T>,
}

/// What a quota demands of each new sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SandboxRules {
    /// What a sandbox gets if it sets no amount. A missing default is the maximum.
    pub defaults: Amounts,
    /// The ceilings.
    pub max: Amounts,
    /// Set if the lifetimes stop a sandbox that has a home or a disk, instead of terminating it.
    #[serde(with = "tags::StopOnExpiry")]
    pub stop_on_expiry: Option<()>,
    /// The most disk space that a build may use on its agent.
    #[serde(with = "tags::BuildDisk")]
    pub max_build_disk_bytes: Option<u64>,
    /// Unset if all of them are off.
    #[serde(with = "tags::SdkDefaults")]
    pub sdk: Option<Box<SdkDefaults>>,
    /// The ratios by which allocations reserve less than their limits. Unset if neither is set.
    #[serde(with = "tags::Overcommit")]
    pub overcommit: Option<Overcommit>,
    /// The runtime class of every sandbox.
    pub runtime_class: Option<SmolStr>,
}

/// A change of [`SandboxRules`]. None keeps a rule, and `Some(None)` removes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RulesChange {
    /// See [`SandboxRules::defaults`].
    pub defaults: Amounts<Option<u64>>,
    /// See [`SandboxRules::max`].
    pub max: Amounts<Option<u64>>,
    /// See [`SandboxRules::stop_on_expiry`].
    #[serde(with = "tags::StopOnExpiry")]
    pub stop_on_expiry: Option<bool>,
    /// See [`SandboxRules::max_build_disk_bytes`].
    #[serde(with = "tags::BuildDisk")]
    pub max_build_disk_bytes: Option<Option<u64>>,
    /// See [`SandboxRules::sdk`].
    #[serde(with = "tags::SdkDefaults")]
    pub sdk: Option<Box<SdkDefaultsChange>>,
    /// See [`SandboxRules::overcommit`].
    #[serde(with = "tags::Overcommit")]
    pub overcommit: Option<Overcommit<Option<u32>>>,
    /// See [`SandboxRules::runtime_class`].
    pub runtime_class: Option<Option<SmolStr>>,
}

/// The defaults that gateways apply to templates and sandboxes created by E2B's SDKs, which lack these options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SdkDefaults {
    /// The size of a new template's warm pool.
    pub warm_min: u32,
    /// A new template's sandboxes save their memory when they are suspended.
    pub save_memory: bool,
    /// The runtime class of a new template.
    pub runtime_class: Option<SmolStr>,
    /// All ports of a new sandbox are public.
    pub public_traffic: bool,
}

/// A change of [`SdkDefaults`]. None keeps a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SdkDefaultsChange {
    /// See [`SdkDefaults::warm_min`].
    pub warm_min: Option<u32>,
    /// See [`SdkDefaults::save_memory`].
    pub save_memory: Option<bool>,
    /// See [`SdkDefaults::runtime_class`].
    pub runtime_class: Option<Option<SmolStr>>,
    /// See [`SdkDefaults::public_traffic`].
    pub public_traffic: Option<bool>,
}

impl SdkDefaults {
    fn changed(self, change: &SdkDefaultsChange) -> Self {
        Self {
            warm_min: change.warm_min.unwrap_or(self.warm_min),
            save_memory: change.save_memory.unwrap_or(self.save_memory),
            runtime_class: change.runtime_class.clone().unwrap_or(self.runtime_class),
            public_traffic: change.public_traffic.unwrap_or(self.public_traffic),
        }
    }
}

/// One field of [`Amounts`].
pub(crate) struct Amount {
    /// Its name in messages.
    pub name: &'static str,
    /// Its name in the API.
    pub field: &'static str,
    pub value: Option<u64>,
    pub format: fn(u64) -> String,
}

impl Amounts {
    pub(crate) fn each(&self) -> [Amount; 4] {
        let amount = |name, field, value, format: fn(u64) -> String| Amount { name, field, value, format };
        [
            amount("CPU", "cpu_millis", self.cpu_millis, |millis| format!("{millis}m")),
            amount("memory", "memory_bytes", self.memory_bytes, format_size),
            amount("disk", "disk_bytes", self.disk_bytes, format_size),
            amount("lifetime", "ttl_seconds", self.ttl_seconds, |seconds| {
                humantime::format_duration(Duration::from_secs(seconds)).to_string()
            }),
        ]
    }

    pub(crate) fn ttl_nanos(&self) -> Option<i64> {
        self.ttl_seconds.map(|seconds| seconds.cast_signed().saturating_mul(SECOND))
    }

    fn zip<T>(self, other: Amounts<T>, pick: impl Fn(Option<u64>, Option<T>) -> Option<u64>) -> Self {
        Self {
            cpu_millis: pick(self.cpu_millis, other.cpu_millis),
            memory_bytes: pick(self.memory_bytes, other.memory_bytes),
            disk_bytes: pick(self.disk_bytes, other.disk_bytes),
            ttl_seconds: pick(self.ttl_seconds, other.ttl_seconds),
        }
    }
}

impl SandboxRules {
    /// What a sandbox gets for the amounts that it does not set.
    pub(crate) fn effective_defaults(&self) -> Amounts {
        self.defaults.zip(self.max, Option::or)
    }

    pub(crate) fn changed(self, change: &RulesChange) -> Self {
        let sdk = self.sdk.unwrap_or_default().changed(&change.sdk.clone().unwrap_or_default());
        Self {
            sdk: (sdk != SdkDefaults::default()).then(|| Box::new(sdk)),
            overcommit: self
                .overcommit
                .unwrap_or_default()
                .changed(change.overcommit.unwrap_or_default())
                .stored(),
            defaults: self.defaults.zip(change.defaults, |old, new| new.unwrap_or(old)),
            max: self.max.zip(change.max, |old, new| new.unwrap_or(old)),
            stop_on_expiry: change.stop_on_expiry.map_or(self.stop_on_expiry, |stops| stops.then_some(())),
            max_build_disk_bytes: change.max_build_disk_bytes.unwrap_or(self.max_build_disk_bytes),
            runtime_class: change.runtime_class.clone().unwrap_or(self.runtime_class),
        }
    }
}

/// Each rule after a comma, to follow the limits of a quota.
impl fmt::Display for SandboxRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, amounts) in [("default", self.defaults), ("maximum", self.max)] {
            for Amount { name, value, format, .. } in amounts.each() {
                value.map_or(Ok(()), |value| write!(f, ", {kind} {name} {}", format(value)))?;
            }
        }
        self.max_build_disk_bytes
            .map_or(Ok(()), |max| write!(f, ", maximum build disk {}", format_size(max)))?;
        self.stop_on_expiry.map_or(Ok(()), |()| f.write_str(", stop on expiry"))?;
        self.overcommit.unwrap_or_default().fmt(f)?;
        if let Some(sdk) = &self.sdk {
            if sdk.warm_min > 0 {
                write!(f, ", {} warm instances for templates", sdk.warm_min)?;
            }
            if sdk.save_memory {
                f.write_str(", saved memory for templates")?;
            }
            if let Some(class) = &sdk.runtime_class {
                write!(f, ", runtime class {class} for templates")?;
            }
            if sdk.public_traffic {
                f.write_str(", public traffic")?;
            }
        }
        self.runtime_class.as_ref().map_or(Ok(()), |class| write!(f, ", runtime class {class}"))
    }
}
