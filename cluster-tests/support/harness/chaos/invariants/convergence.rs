//! I5: the sandboxes that agents run converge to the state.

use std::collections::{BTreeMap, BTreeSet};

use crate::chaos::fold::Fold;
use crate::chaos::violation::{Breach, Invariant};

/// How long a sandbox may outlive its expiry, in nanoseconds.
const EXPIRY_DELAY: i64 = 5_000_000_000;

/// Sandbox ids, by agent.
pub type ByAgent = BTreeMap<String, BTreeSet<String>>;

/// Compares the state with what agents run.
///
/// # Errors
/// If they differ.
pub fn compare(state: &ByAgent, real: &ByAgent) -> Result<(), Breach> {
    let empty = BTreeSet::new();
    let agents: BTreeSet<_> = state.keys().chain(real.keys()).collect();
    for agent in agents {
        let (said, found) = (state.get(agent).unwrap_or(&empty), real.get(agent).unwrap_or(&empty));
        let (missing, surplus): (Vec<_>, Vec<_>) =
            (said.difference(found).collect(), found.difference(said).collect());
        if let Some(one) = missing.first().or(surplus.first()) {
            let what = format!("{agent} differs from the state: missing {missing:?}, unexpected {surplus:?}");
            return Err(Breach::of(Invariant::Convergence, what).about(one));
        }
    }
    Ok(())
}

/// Checks expiry. Clocks may differ, so the earlier of `now`, in Unix nanoseconds, and the newest event's time counts.
///
/// # Errors
/// If a sandbox has outlived its expiry.
pub fn none_expired(fold: &Fold, now: i64) -> Result<(), Breach> {
    let due = 1..now.min(fold.time()) - EXPIRY_DELAY;
    let expired = fold.live().find(|record| due.contains(&record.seen.expire_time) && !record.is_paused());
    let Some(record) = expired else { return Ok(()) };
    let id = &record.seen.sandbox_id;
    Err(Breach::of(Invariant::Convergence, format!("{id} has outlived its expiry")).about(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{created, fold};

    #[test]
    fn a_sandbox_must_not_outlive_its_expiry() {
        let mut event = created(1, "x");
        event.sandbox.as_mut().unwrap().expire_time = 1;
        assert_eq!(none_expired(&fold(std::slice::from_ref(&event)), i64::MAX), Ok(()));
        event.time = 2 * EXPIRY_DELAY;
        let late = fold(&[event]);
        assert_eq!(none_expired(&late, EXPIRY_DELAY), Ok(()));
        assert!(none_expired(&late, 2 * EXPIRY_DELAY).is_err());
    }

    #[test]
    fn missing_and_extra_sandboxes_are_found() {
        let by =
            |ids: &[&str]| ByAgent::from([("a".into(), ids.iter().map(|id| (*id).to_owned()).collect())]);
        assert_eq!(compare(&by(&["x", "y"]), &by(&["y", "x"])), Ok(()));
        assert_eq!(compare(&by(&[]), &ByAgent::new()), Ok(()));
        assert!(compare(&by(&["x"]), &by(&[])).is_err());
        assert!(compare(&ByAgent::new(), &by(&["x"])).is_err());
    }
}
