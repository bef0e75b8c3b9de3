//! Failpoints have unique names, and are off in an ordinary build.

use sandkeeper_failpoints::{Bug, Mark, mark, planted};

#[test]
fn every_bug_has_a_unique_name() {
    let names: std::collections::BTreeSet<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
    assert_eq!(names.len(), Bug::ALL.len());
    assert!(Bug::ALL.iter().all(|bug| bug.name().parse() == Ok(*bug)));
    let text = "no-such-bug".parse::<Bug>().unwrap_err().to_string();
    assert!(Bug::ALL.iter().all(|bug| text.contains(bug.name())), "{text}");
}

#[test]
fn nothing_is_planted_without_the_feature() {
    assert!(Bug::ALL.iter().all(|bug| !planted(*bug)));
}

#[test]
fn every_mark_has_a_unique_name_and_a_count_of_its_own() {
    let names: std::collections::BTreeSet<_> = Mark::ALL.iter().map(|path| path.name()).collect();
    assert_eq!(names.len(), Mark::ALL.len());
    mark(Mark::SnapshotLoaded);
    assert!(Mark::ALL.iter().all(|path| path.count() == u64::from(*path == Mark::SnapshotLoaded)));
}
