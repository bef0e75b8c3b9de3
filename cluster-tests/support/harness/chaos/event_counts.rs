//! Counts events by type and cause, to show which rare paths a run has reached.

use std::collections::BTreeMap;

use sandkeeper_client::v1::{self, EventType};

/// Parts of reasons that mark a rare path, and their labels. The first match counts.
const CAUSES: [(&str, &str); 15] = [
    ("recreated:", "recreated"),
    ("lease has expired", "recovered"),
    ("lease expired", "lease expired"),
    ("expired", "expired"),
    ("agent reconnected", "agent returned"),
    ("never started by", "never started"),
    ("no longer present", "vanished"),
    ("refused by its agent", "refused"),
    ("waited too long", "no capacity"),
    ("drain deadline", "drain deadline"),
    ("is draining", "drained"),
    ("fenced", "fenced"),
    ("new ledger", "new ledger"),
    ("restarted", "restarted"),
    ("job was deleted", "job cancelled"),
];

/// The number of events of each type and cause.
#[derive(Debug, Default)]
pub struct EventCounts {
    counts: BTreeMap<(EventType, Option<&'static str>), u64>,
    /// The revision of the last failure. Only a rollback removes a sandbox right after that.
    failed: Option<u64>,
}

impl EventCounts {
    /// Counts an event.
    pub fn add(&mut self, event: &v1::Event) {
        if event.r#type() == EventType::SandboxFailed {
            self.failed = Some(event.revision);
        }
        let cause = match event.r#type() {
            EventType::SandboxRemoved if self.failed == Some(event.previous_revision) => Some("rolled back"),
            EventType::SandboxUpdated if event.changed == ["resources"] => Some("resized"),
            EventType::SandboxAllocated if !event.assigned_devices.is_empty() => Some("with devices"),
            EventType::SandboxAllocated | EventType::SandboxClaimed if event.reservation.is_some() => {
                Some("overcommitted")
            }
            _ if event.reason.is_empty() => None,
            EventType::JobFinished => (event.reason == "failed").then_some("failed"),
            _ => CAUSES.iter().find(|(part, _)| event.reason.contains(*part)).map(|(_, label)| *label),
        };
        *self.counts.entry((event.r#type(), cause)).or_default() += 1;
    }

    /// The counts, by names such as `sandbox_lost` and `sandbox_terminating (expired)`.
    pub fn by_name(&self) -> BTreeMap<String, u64> {
        let named = self.counts.iter().map(|((kind, cause), count)| {
            let cause = cause.map_or_default(|cause| format!(" ({cause})"));
            (format!("{}{cause}", name_of(*kind)), *count)
        });
        named.collect()
    }
}

/// The short name of an event type.
pub fn name_of(kind: EventType) -> String {
    kind.as_str_name().trim_start_matches("EVENT_TYPE_").to_lowercase()
}
