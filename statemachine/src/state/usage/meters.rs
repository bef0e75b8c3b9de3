//! What each namespace and each of its owners has held over time, and when it last had its turn. A bare state keeps both.
//!
//! Between two changes, a namespace's total grows along a line: `rate * time + offset`. The table keeps the line that was
//! in force at the end of each hour with a change, so totals are exact at every full hour, and after the last event.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use sandkeeper_vocabulary::nanos::{DAY, HOUR};
use serde::{Deserialize, Serialize};

use crate::encoding::digest_of;
use crate::spec::SandboxSpec;
use crate::state::State;
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;
use crate::version::TEAMS_SINCE;

/// An hour in nanoseconds.
pub const USAGE_HOUR: i64 = HOUR;
/// A day in nanoseconds.
pub const USAGE_DAY: i64 = DAY;
/// Usage is kept by the hour for this many days. Applying depends on it, so a change needs a cluster version.
pub const USAGE_HOURLY_DAYS: i64 = 8;
/// Usage is kept by the day for this many days, which covers the same month of the year before.
const USAGE_DAYS: i64 = 400;
/// A pause between events after which a new line starts. It bounds the lines of an hour to 13.
const LONG_GAP: i64 = USAGE_HOUR / 12;

/// The resources that a namespace has held in a period, multiplied by the nanoseconds for which it held them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumption {
    /// Allocations.
    pub sandboxes: u128,
    /// Their thousandths of a CPU.
    pub cpu_millis: u128,
    /// Their bytes of memory.
    pub memory_bytes: u128,
    /// See [`crate::Usage::storage_bytes`].
    pub storage_bytes: u128,
}

/// Whose usage is metered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Account {
    /// The namespace.
    pub namespace: Label,
    /// None: the whole namespace.
    pub owner: Option<Owner>,
}

impl Account {
    /// The account of a whole namespace.
    pub fn of(namespace: &Label) -> Self {
        Self { namespace: namespace.clone(), owner: None }
    }

    fn record(&self, hour: Timestamp, line: Arc<Line>) -> MeterRecord {
        let namespace = self.namespace.clone();
        match self.owner.clone() {
            Some(owner) => MeterRecord::OwnerLine(namespace, owner, hour, line),
            None => MeterRecord::Line(namespace, hour, line),
        }
    }
}

/// The rate and the offset for each field of [`Consumption`]. Offsets are negative numbers too, so they wrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Line([(u64, u128); 4]);

impl Line {
    fn at(&self, time: Timestamp) -> [u128; 4] {
        self.0.map(|(rate, offset)| product(rate, time).wrapping_add(offset))
    }

    /// The line that continues this one from `time` on. `change` has wrapping differences of the rates.
    fn bent(mut self, time: Timestamp, change: [u64; 4]) -> Self {
        for ((rate, offset), change) in self.0.iter_mut().zip(change) {
            let total = product(*rate, time).wrapping_add(*offset);
            *rate = rate.wrapping_add(change);
            *offset = total.wrapping_sub(product(*rate, time));
        }
        self
    }
}

fn product(rate: u64, time: Timestamp) -> u128 {
    u128::from(rate) * u128::from(time.0.cast_unsigned())
}

fn floor(time: Timestamp, unit: i64) -> Timestamp {
    time.plus(-time.0.rem_euclid(unit))
}

fn days_before(now: Timestamp, days: i64) -> Timestamp {
    floor(now, USAGE_DAY).plus(-days * USAGE_DAY)
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct Meters {
    /// By the start of their hour, or the end of a long gap in it. No line equals the one before it.
    lines: OrdMap<Account, OrdMap<Timestamp, Arc<Line>>>,
    /// When a sandbox of each namespace last left a queue of each agent pool, if that was today or yesterday.
    turns: OrdMap<(Label, Label), Timestamp>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum MeterRecord {
    Line(Label, Timestamp, Arc<Line>),
    Turn((Label, Label), Timestamp),
    OwnerLine(Label, Owner, Timestamp, Arc<Line>),
}

impl MeterRecord {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("meter", self))
    }
}

impl Meters {
    pub(crate) fn records(&self) -> impl Iterator<Item = MeterRecord> {
        let lines = self.lines.iter().flat_map(|(account, lines)| {
            lines.iter().map(|(hour, line)| account.record(*hour, Arc::clone(line)))
        });
        lines.chain(self.turns.iter().map(|(key, time)| MeterRecord::Turn(key.clone(), *time)))
    }

    /// Inserts a line, and returns the record that it replaces.
    fn put_line(&mut self, account: &Account, hour: Timestamp, line: Arc<Line>) -> Option<MeterRecord> {
        let old = self.lines.entry(account.clone()).or_default().insert(hour, line)?;
        Some(account.record(hour, old))
    }

    /// The line of the last hour that begins before `time`.
    fn line_before(&self, account: &Account, time: Timestamp) -> Line {
        let found = self.lines.get(account).and_then(|lines| lines.get_prev(&time.plus(-1)));
        found.map_or_else(Line::default, |(_, line)| **line)
    }
}

impl State {
    /// The namespaces that have recorded usage, in order.
    pub fn metered_namespaces(&self, start: Bound<Label>) -> impl Iterator<Item = &Label> {
        self.accounts(start).filter(|account| account.owner.is_none()).map(|account| &account.namespace)
    }

    /// The accounts of those namespaces. A namespace's own precedes those of its owners.
    pub fn accounts(&self, start: Bound<Label>) -> impl Iterator<Item = &Account> {
        let first = start.as_ref().map(Account::of);
        let accounts = self.meters.lines.range((first, Bound::Unbounded)).map(|(account, _)| account);
        accounts.skip_while(move |account| start.as_ref() == Bound::Excluded(&account.namespace))
    }

    /// Since when usage is known by the hour. The times of queries are real times.
    pub fn hourly_usage_since(&self, now: Timestamp) -> Timestamp {
        days_before(now.max(self.timeline().real_time(self.last_time)), USAGE_HOURLY_DAYS)
    }

    /// Widens a period to times at which usage is exact, and cuts it to the time for which it is known at `now`.
    pub fn usage_period(&self, since: Timestamp, until: Timestamp, now: Timestamp) -> (Timestamp, Timestamp) {
        let last_event = self.timeline().real_time(self.last_time);
        let now = now.max(last_event);
        let first =
            self.timeline().real_time(self.metered_since()).max(days_before(now, USAGE_DAYS)).min(now);
        let unit = |time| if time < self.hourly_usage_since(now) { USAGE_DAY } else { USAGE_HOUR };
        let round = |time: Timestamp, up: bool| {
            let is_exact = time <= first || time >= last_event;
            let rounded = floor(time.plus(if up { unit(time) - 1 } else { 0 }), unit(time));
            if is_exact { time } else { rounded }.clamp(first, now)
        };
        (round(since, false), round(until, true))
    }

    /// A namespace's consumption in a period. The period must already be rounded as by [`Self::usage_period`].
    pub fn consumption(&self, namespace: &Label, since: Timestamp, until: Timestamp) -> Consumption {
        self.consumption_of(&Account::of(namespace), since, until)
    }

    /// Like [`Self::consumption`], for any account.
    pub fn consumption_of(&self, account: &Account, since: Timestamp, until: Timestamp) -> Consumption {
        let [start, end] = [since, until].map(|time| self.nearest_reading(time));
        let total = |time: Timestamp| {
            if time <= self.metered_since() {
                [0; 4]
            } else {
                self.meters.line_before(account, time).at(time)
            }
        };
        let before = total(start);
        let after = total(end);
        let mut used: [u128; 4] = std::array::from_fn(|index| after[index].wrapping_sub(before[index]));
        // A jump of cluster time looked like downtime, but nothing ran in it.
        for (skip_start, skip_end) in self.timeline().skipped() {
            let nanos = skip_end.min(end).0.saturating_sub(skip_start.max(start).0).max(0);
            let Line(rates) = self.meters.line_before(account, skip_end);
            for (used, (rate, _)) in used.iter_mut().zip(rates) {
                *used = used.saturating_sub(product(rate, Timestamp(nanos)));
            }
        }
        let [sandboxes, cpu_millis, memory_bytes, storage_bytes] = used;
        Consumption { sandboxes, cpu_millis, memory_bytes, storage_bytes }
    }

    /// The cluster time nearest to a real time at which totals are exact. After a correction, the hours of the two may
    /// differ. Periods that adjoin still do so, which counts nothing twice.
    fn nearest_reading(&self, real: Timestamp) -> Timestamp {
        let time = self.timeline().cluster_time(real);
        if time <= self.metered_since() || time >= self.last_time {
            return time;
        }
        let unit = if time < days_before(self.last_time, USAGE_HOURLY_DAYS) { USAGE_DAY } else { USAGE_HOUR };
        floor(time.plus(unit / 2), unit).clamp(self.metered_since(), self.last_time)
    }

    fn metered_since(&self) -> Timestamp {
        self.cluster.map_or(self.last_time, |cluster| cluster.metered_since.unwrap_or(cluster.created))
    }

    /// Counts all that exists when the cluster reaches [`TEAMS_SINCE`].
    pub(crate) fn start_meters(&mut self) {
        for sandbox in self.sandboxes.clone().values() {
            self.meter_allocations(&sandbox.spec, 0, sandbox.status.held.len());
        }
        for namespace in self.namespaces() {
            self.meter_storage(&namespace, None, self.usage(&namespace).storage_bytes);
        }
    }

    /// Records that a sandbox holds another number of allocations from the current event on.
    pub(in crate::state) fn meter_allocations(&mut self, spec: &SandboxSpec, before: usize, after: usize) {
        let change = (after as u64).wrapping_sub(before as u64);
        let resources = spec.template.resources;
        let amounts = [1, resources.cpu_millis, resources.memory_bytes, 0];
        self.meter(
            &spec.name.namespace,
            spec.template.owner.as_ref(),
            amounts.map(|amount| amount.wrapping_mul(change)),
        );
    }

    /// Records that a namespace's storage changes from the current event on. `change` is a wrapping difference.
    pub(in crate::state) fn meter_storage(&mut self, namespace: &Label, owner: Option<&Owner>, change: u64) {
        self.meter(namespace, owner, [0, 0, 0, change]);
    }

    /// Changes that cancel out within an event leave no trace. Nothing counts while a snapshot is loaded, because its
    /// cluster record is set last.
    fn meter(&mut self, namespace: &Label, owner: Option<&Owner>, change: [u64; 4]) {
        if change == [0; 4] || self.cluster_version() < TEAMS_SINCE {
            return;
        }
        self.bend_line(&Account::of(namespace), change);
        if owner.is_some() {
            self.bend_line(&Account { namespace: namespace.clone(), owner: owner.cloned() }, change);
        }
    }

    fn bend_line(&mut self, account: &Account, change: [u64; 4]) {
        // A correction of time needs the rates before a gap, so the changes after it get a line of their own.
        let hour =
            floor(self.last_time, USAGE_HOUR).max(self.timeline().end_of_gap(LONG_GAP).unwrap_or_default());
        let line = self.meters.line_before(account, hour.plus(1)).bent(self.last_time, change);
        if line == self.meters.line_before(account, hour) {
            self.remove_line(account, hour);
        } else {
            self.put_meter(account.record(hour, line.into()));
        }
    }

    /// When a namespace last had its turn in an agent pool.
    pub(in crate::state) fn last_turn(&self, namespace: &Label, pool: &Label) -> Option<Timestamp> {
        self.meters.turns.get(&(namespace.clone(), pool.clone())).copied()
    }

    /// Drops what has become too old, if the current event is the first of its day.
    pub(crate) fn compact_meters(&mut self, previous_event: Timestamp) {
        let now = self.last_time;
        if previous_event >= floor(now, USAGE_DAY) {
            return;
        }
        let Meters { lines, turns } = self.meters.clone();
        let first = days_before(now, USAGE_DAYS);
        for (account, lines) in &lines {
            let mut following = lines.keys().skip(1);
            for (hour, line) in lines.range(..days_before(now, USAGE_HOURLY_DAYS)) {
                let is_needed = match following.next() {
                    Some(next) => *next >= first && floor(*next, USAGE_DAY) > *hour,
                    None => *hour >= first || line.0.iter().any(|(rate, _)| *rate > 0),
                };
                if !is_needed {
                    self.remove_line(account, *hour);
                }
            }
        }
        for (key, time) in turns.into_iter().filter(|(_, time)| *time < days_before(now, 1)) {
            self.meters.turns.remove(&key);
            self.sum.remove(|| MeterRecord::Turn(key, time).digest());
        }
    }

    /// Inserts a record, or replaces the one with its key. Returns whether it is new.
    pub(crate) fn put_meter(&mut self, record: MeterRecord) -> bool {
        self.sum.add(|| record.digest());
        let old = match record {
            MeterRecord::Line(namespace, hour, line) => {
                self.meters.put_line(&Account { namespace, owner: None }, hour, line)
            }
            MeterRecord::OwnerLine(namespace, owner, hour, line) => {
                self.meters.put_line(&Account { namespace, owner: Some(owner) }, hour, line)
            }
            MeterRecord::Turn(key, time) => {
                self.meters.turns.insert(key.clone(), time).map(|old| MeterRecord::Turn(key, old))
            }
        };
        if let Some(old) = &old {
            self.sum.remove(|| old.digest());
        }
        old.is_none()
    }

    fn remove_line(&mut self, account: &Account, hour: Timestamp) {
        let Some(lines) = self.meters.lines.get_mut(account) else { return };
        if let Some(old) = lines.remove(&hour) {
            self.sum.remove(|| account.record(hour, old).digest());
        }
        if lines.is_empty() {
            self.meters.lines.remove(account);
        }
    }
}
