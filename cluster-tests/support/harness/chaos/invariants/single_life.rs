//! I2: no sandbox generation is on two agents, and no two runs of a sandbox overlap, according to their liveness logs.

use sandkeeper_client::v1::{self, EventType};

use crate::chaos::violation::{Breach, Invariant};
use crate::liveness_log::{Life, overlaps};

/// Checks the runs of one request's sandbox. Returns all breaches. With `may_touch`, a run may begin in the hundredth
/// of a second in which the previous one ends.
pub fn lives(sandbox_id: &str, lives: &[Life], may_touch: bool) -> Vec<Breach> {
    let breach = |(until, from): (u64, u64)| {
        let seconds = |hundredths: u64| hundredths as f64 / 100.0;
        let what = format!(
            "two runs of {sandbox_id} overlap: one until {:.2} s after boot, another from {:.2} s: {lives:?}",
            seconds(until),
            seconds(from)
        );
        Breach::of(Invariant::SingleLife, what).about(sandbox_id)
    };
    overlaps(lives).into_iter().filter(|(until, from)| !may_touch || from < until).map(breach).collect()
}

/// Checks that a sandbox was removed only after it stopped running. `gone` is when the removal was observed.
///
/// # Errors
/// If it ran later.
pub fn ended(sandbox_id: &str, lives: &[Life], gone: Option<u64>) -> Result<(), Breach> {
    let last = lives.iter().map(|life| life.last).max().unwrap_or(0);
    match gone {
        Some(gone) if last > gone => {
            let late = (last - gone) as f64 / 100.0;
            let what = format!("{sandbox_id} ran for {late} s after it was reported removed: {lives:?}");
            Err(Breach::of(Invariant::SingleLife, what).about(sandbox_id))
        }
        _ => Ok(()),
    }
}

/// Checks that a generation is released only after it stopped running. `lives` reports that for the mock agent, which
/// is never cut off.
///
/// # Errors
/// If it still runs.
pub fn released(event: &v1::Event, lives: impl Fn(&str, u64) -> bool) -> Result<(), Breach> {
    let releases = matches!(
        event.r#type(),
        EventType::SandboxFailed | EventType::AllocationReleased | EventType::SandboxRemoved
    );
    if !releases || !lives(&event.sandbox_id, event.generation) {
        return Ok(());
    }
    let what = format!("generation {} is released, but its agent never reported it gone", event.generation);
    Err(Breach::new(Invariant::SingleLife, event, what))
}

/// Checks that a run was on an agent to which the history assigned the sandbox.
///
/// # Errors
/// If it was not.
pub fn place(sandbox_id: &str, agent: &str, was_given: Option<bool>) -> Result<(), Breach> {
    if was_given != Some(false) {
        return Ok(());
    }
    let what = format!("{sandbox_id} ran on {agent} without an allocation there");
    Err(Breach::of(Invariant::SingleLife, what).about(sandbox_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::removed;

    fn life(first: u64, last: u64) -> Life {
        Life { name: "l".into(), place: "/a0".into(), first, last }
    }

    #[test]
    fn runs_of_a_sandbox_must_not_overlap() {
        assert!(lives("x", &[life(100, 200), life(300, 400)], false).is_empty());
        assert_eq!(lives("x", &[life(100, 200), life(150, 400)], false).len(), 1);
        let touching = [life(100, 200), life(200, 400)];
        assert_eq!([false, true].map(|may_touch| lives("x", &touching, may_touch).len()), [1, 0]);
    }

    #[test]
    fn a_removed_sandbox_must_not_run() {
        let lived = [life(100, 200)];
        assert_eq!(ended("x", &lived, None), Ok(()));
        assert_eq!(ended("x", &lived, Some(200)), Ok(()));
        assert!(ended("x", &lived, Some(150)).is_err());
    }

    #[test]
    fn a_running_generation_must_not_be_released() {
        let event = |generation| removed(7, "x", generation);
        let lives = |id: &str, generation| (id, generation) == ("x", 2);
        assert_eq!(released(&event(1), lives), Ok(()));
        assert!(released(&event(2), lives).is_err());
    }

    #[test]
    fn a_sandbox_must_run_on_its_assigned_agent() {
        assert_eq!(place("x", "a", Some(true)), Ok(()));
        assert_eq!(place("x", "a", None), Ok(()), "nobody knows any more");
        assert!(place("x", "a", Some(false)).is_err());
    }
}
