//! The lines of the audit log. Control nodes and gateways fill them in, and the program decides where they go.

use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_redaction::text;

/// The longest value. A longer one loses its middle.
const MAX_VALUE_BYTES: usize = 512;
/// The most refusals of one budget that are logged in a second. More would fill the disk, or reach a log collector's own rate limit.
const REFUSALS_PER_SECOND: u32 = 100;

/// The lines about refusals that were dropped.
pub static DROPPED_REFUSALS: AtomicU64 = AtomicU64::new(0);
/// The other lines that were dropped.
pub static DROPPED_ACCESSES: AtomicU64 = AtomicU64::new(0);

static WRITER: OnceLock<fn(&Line)> = OnceLock::new();
/// Anybody can cause refusals without a principal, so those have the first budget. Principals are spread over the others,
/// so that one client's retries hide few other refusals.
static BUDGETS: [Mutex<Budget>; 17] = [const { Mutex::new(Budget(None)) }; 17];
/// Namespaces are spread over these, so that sandboxes cannot hide refused calls.
static EGRESS_BUDGETS: [Mutex<Budget>; 16] = [const { Mutex::new(Budget(None)) }; 16];

/// Turns the audit log on. `writer` must not block. Only the first call has an effect.
pub fn set_writer(writer: fn(&Line)) {
    WRITER.get_or_init(|| writer);
}

/// How a call began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// It was served, or its stream was opened.
    Allowed,
    /// Its credentials did not suffice.
    Refused,
    /// It had another error.
    Failed,
    /// The caller left before the response. It may have taken effect.
    Cancelled,
}

impl Outcome {
    fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Refused => "refused",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// One line. Its values are bounded, and hold no token and no control character.
#[derive(Debug)]
pub struct Line {
    outcome: Outcome,
    fields: Vec<(&'static str, String)>,
}

impl Line {
    /// Adds a field, unless its value is empty.
    pub fn add(&mut self, key: &'static str, value: impl Display) -> &mut Self {
        let value = text::error_within(&value.to_string(), MAX_VALUE_BYTES);
        if !value.is_empty() {
            self.fields.push((key, text::escape_line(&value).into_owned()));
        }
        self
    }

    /// Like [`Self::add`], for a value that may be absent.
    pub fn add_some(&mut self, key: &'static str, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.add(key, value),
            None => self,
        }
    }

    /// How the call began.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// The keys and values, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields.iter().map(|(key, value)| (*key, value.as_str()))
    }
}

/// Logs a line without waiting. `fill` adds its other fields, and is not called for a line that goes nowhere.
pub fn log(action: &str, outcome: Outcome, principal: Option<&str>, fill: impl FnOnce(&mut Line)) {
    let budget = principal.map_or(&BUDGETS[0], |name| budget_of(name, &BUDGETS[1..]));
    log_within(budget, action, outcome, |line| fill(line.add_some("principal", principal)));
}

/// Like [`log`], for traffic of a sandbox that egress rules have refused.
pub fn log_egress_refusal(namespace: &str, fill: impl FnOnce(&mut Line)) {
    let budget = budget_of(namespace, &EGRESS_BUDGETS);
    log_within(budget, "egress", Outcome::Refused, |line| fill(line.add("namespace", namespace)));
}

fn budget_of<'a>(name: &str, budgets: &'a [Mutex<Budget>]) -> &'a Mutex<Budget> {
    &budgets[BuildHasherDefault::<DefaultHasher>::new().hash_one(name) as usize % budgets.len()]
}

fn log_within(budget: &Mutex<Budget>, action: &str, outcome: Outcome, fill: impl FnOnce(&mut Line)) {
    let Some(write) = WRITER.get() else { return };
    if outcome == Outcome::Refused && !budget.lock().take(Instant::now()) {
        DROPPED_REFUSALS.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let mut line = Line { outcome, fields: Vec::new() };
    fill(line.add("action", action).add("outcome", outcome.as_str()));
    write(&line);
}

/// The start of the current second, and the refusals in it.
struct Budget(Option<(Instant, u32)>);

impl Budget {
    fn take(&mut self, now: Instant) -> bool {
        self.0.take_if(|(start, _)| now.duration_since(*start) >= Duration::from_secs(1));
        let (_, count) = self.0.get_or_insert((now, 0));
        *count = count.saturating_add(1);
        *count <= REFUSALS_PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_has_its_budget_of_refusals() {
        let mut budget = Budget(None);
        let start = Instant::now();
        let taken = [0, 999, 1_000]
            .map(|millis| (0..150).filter(|_| budget.take(start + Duration::from_millis(millis))).count());
        assert_eq!(taken, [100, 0, 100]);
    }
}
