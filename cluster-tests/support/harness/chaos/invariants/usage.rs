//! I18: the usage that a cluster reports equals a fold of its history.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::ensure;
use sandkeeper_client::v1::{self, EventType};

/// Sandboxes, thousandths of a CPU, bytes of memory and bytes of storage.
type Amounts = [i128; 4];
const STORAGE: usize = 3;
/// What divides an amount times nanoseconds to give the unit of the API.
const UNITS: [f64; 4] = [1e9, 1e12, 1e9, 1e9];

/// A sandbox, volume or snapshot.
#[derive(Clone, Debug, Default)]
struct Holder {
    namespace: String,
    each: Amounts,
    /// A sandbox's unreleased generations, or a snapshot and its ready clones.
    copies: i128,
    /// The time of its last event.
    since: i64,
}

impl Holder {
    fn charge(&self, sums: &mut BTreeMap<String, Amounts>, until: i64) {
        for (sum, each) in sums.entry(self.namespace.clone()).or_default().iter_mut().zip(self.each) {
            *sum += each * self.copies * i128::from(until - self.since);
        }
    }
}

/// Sums what each sandbox, volume and snapshot has held between its events. It shares no code with the product.
#[derive(Clone, Debug, Default)]
pub struct UsageFold {
    /// The revision of the last event.
    pub head: u64,
    holders: HashMap<String, Holder>,
    /// By namespace, up to the last event of each holder.
    sums: BTreeMap<String, Amounts>,
    /// Events do not state the sizes of blobs, so the storage of these namespaces is a lower bound.
    with_blobs: BTreeSet<String>,
    /// The corrections of time. After one, the times of the events are from different timelines.
    corrections: u32,
    /// How many allocations each namespace has ever had. A claim counts as one.
    allocations: BTreeMap<String, u64>,
}

impl UsageFold {
    /// Applies the next event.
    pub fn apply(&mut self, event: &v1::Event) {
        use EventType as E;
        self.head = event.revision;
        let (id, size, ready) = match (&event.volume, &event.volume_snapshot) {
            (Some(volume), _) => (&volume.volume_id, volume.size_bytes, 0),
            (_, Some(snapshot)) => (&snapshot.snapshot_id, snapshot.size_bytes, snapshot.ready),
            _ => (&event.sandbox_id, 0, 0),
        };
        let kind = event.r#type();
        self.corrections += u32::from(kind == E::TimeCorrected);
        if matches!(kind, E::SandboxAllocated | E::SandboxClaimed) {
            *self.allocations.entry(event.namespace.clone()).or_default() += 1;
        }
        if kind == E::BlobsChanged {
            self.with_blobs.insert(event.namespace.clone());
        }
        if matches!(kind, E::SandboxCreated | E::VolumeCreated | E::VolumeSnapshotCreated) {
            self.holders
                .insert(id.clone(), Holder { namespace: event.namespace.clone(), ..Holder::default() });
        }
        let Some(holder) = self.holders.get_mut(id) else { return };
        holder.charge(&mut self.sums, event.time);
        holder.since = event.time;
        match kind {
            E::SandboxUpdated if !event.changed.iter().any(|field| field == "resources") => {}
            E::SandboxCreated | E::SandboxClaimed | E::SandboxUpdated => {
                let limits = event.sandbox.as_ref().and_then(|sandbox| sandbox.resources).unwrap_or_default();
                holder.each = [1, limits.cpu_millis().into(), limits.memory_bytes().into(), 0];
                holder.namespace.clone_from(&event.namespace);
            }
            E::SandboxAllocated => holder.copies += 1,
            E::AllocationReleased | E::SandboxFailed | E::SandboxSaved if event.generation > 0 => {
                holder.copies -= 1
            }
            E::VolumeCreated | E::VolumeResized | E::VolumeSnapshotCreated => {
                (holder.each[STORAGE], holder.copies) = (size.into(), 1 + i128::from(ready));
            }
            E::VolumeSnapshotUpdated if event.changed == ["ready"] => holder.copies = 1 + i128::from(ready),
            E::SandboxRemoved | E::VolumeDeleted | E::VolumeSnapshotDeleted => drop(self.holders.remove(id)),
            _ => {}
        }
    }

    /// Compares a report of the whole history, which was read at [`Self::head`].
    ///
    /// # Errors
    /// If any figure differs.
    #[allow(clippy::float_cmp, reason = "usage is exact")]
    pub fn compare(&self, report: &v1::GetUsageResponse) -> anyhow::Result<()> {
        if self.corrections > 0 {
            return self.check_bound(report);
        }
        let mut sums = self.sums.clone();
        for holder in self.holders.values() {
            holder.charge(&mut sums, report.until);
        }
        for record in &report.records {
            let namespace = &record.namespace;
            let reported = [
                record.sandbox_seconds,
                record.cpu_seconds,
                record.memory_byte_seconds,
                record.storage_byte_seconds,
            ];
            let sum = sums.remove(namespace).unwrap_or_default();
            let mut folded: [f64; 4] = std::array::from_fn(|index| sum[index] as f64 / UNITS[index]);
            if self.with_blobs.contains(namespace) {
                folded[STORAGE] = folded[STORAGE].max(reported[STORAGE]);
            }
            ensure!(
                reported == folded,
                "the usage of {namespace} is {reported:?}, but the history gives {folded:?}"
            );
        }
        sums.retain(|_, sum| *sum != Amounts::default());
        ensure!(sums.is_empty(), "the usage of {:?} is missing", sums.keys());
        Ok(())
    }

    /// No namespace can have held more than all its allocations for the whole period.
    fn check_bound(&self, report: &v1::GetUsageResponse) -> anyhow::Result<()> {
        // The cluster only estimates the usage in a short jump, and the faults jump by up to a minute.
        let seconds = (report.until - report.since) as f64 / 1e9 + 60.0 * f64::from(self.corrections);
        for record in &report.records {
            let most = self.allocations.get(&record.namespace).copied().unwrap_or(0) as f64;
            ensure!(
                record.sandbox_seconds <= most * seconds,
                "{} had at most {most} allocations, but {} sandbox-seconds in {seconds} s",
                record.namespace,
                record.sandbox_seconds
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::event;

    #[test]
    fn a_nanosecond_too_much_and_a_missing_namespace_are_found() {
        let mut fold = UsageFold::default();
        fold.apply(&event(1, EventType::SandboxCreated, "x"));
        fold.apply(&v1::Event { time: 1_000_000_000, ..event(2, EventType::SandboxAllocated, "x") });
        let record = v1::UsageRecord { namespace: "ns".into(), sandbox_seconds: 2.0, ..Default::default() };
        let good = v1::GetUsageResponse { until: 3_000_000_000, records: vec![record], ..Default::default() };
        fold.compare(&good).unwrap();
        assert!(fold.compare(&v1::GetUsageResponse { until: good.until - 1, ..good.clone() }).is_err());
        assert!(fold.compare(&v1::GetUsageResponse { records: Vec::new(), ..good }).is_err());
    }
}
