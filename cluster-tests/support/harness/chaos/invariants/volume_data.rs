//! I11, for the data: a synced record is in every later run, final checkpoint and acknowledged checkpoint of its
//! volume. After a broken pin, only the records of the checkpoint that the history names are required. After a rollback
//! of the agent of its pin, the records that were synced since the disk snapshot are not required.

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::evidence::Evidence;
use crate::chaos::volumes::model::Step;
use crate::chaos::volumes::notes::{Promise, Promised, Rollback};
use crate::chaos::volumes::write_log::{Position, Run};

/// The records that a volume must have.
#[derive(Default)]
struct Required<'a> {
    /// The last record from before its current pin. `None` if that is not known.
    base: Option<Position>,
    /// The runs under its current pin, oldest first.
    runs: Vec<&'a Run>,
}

impl Required<'_> {
    fn based_on(base: Option<Position>) -> Self {
        Self { base, runs: Vec::new() }
    }

    /// The last record from before `time` that none of the rollbacks that `has_happened` can have undone.
    fn last(
        &self,
        evidence: &Evidence,
        time: u64,
        has_happened: impl Fn(&Rollback) -> bool,
    ) -> Option<Position> {
        let rollbacks: Vec<_> = evidence.notes.rollbacks.iter().filter(|found| has_happened(found)).collect();
        for run in self.runs.iter().rev().filter(|run| run.started < time) {
            let undone = rollbacks.iter().filter(|rollback| {
                evidence.model.ran_on(run, &rollback.agent) && run.started <= rollback.powered_off_at
            });
            let Some(saved_at) = undone.map(|rollback| rollback.saved_at).min() else {
                return Some(run.position_before(time));
            };
            // The record that a run found may not have been synced, so a disk snapshot can lack it.
            let position = run.position_before(time.min(saved_at));
            if position != run.found {
                return Some(position);
            }
        }
        self.base.clone()
    }

    fn at_revision(&self, evidence: &Evidence, time: u64, revision: u64) -> Option<Position> {
        self.last(evidence, time, |rollback| rollback.revision < revision)
    }
}

/// Checks what each run found, and what each final checkpoint holds.
pub fn histories(evidence: &Evidence) -> Vec<Check> {
    let mut checks = Vec::new();
    for (id, volume) in &evidence.model.volumes {
        let mut required = Required::default();
        for (revision, step) in &volume.steps {
            let check = |subject, last, required| check(evidence, id, *revision, subject, last, required);
            match step {
                Step::Based(checkpoint) => {
                    required = Required::based_on(evidence.content(checkpoint.as_ref()))
                }
                Step::Attached(writer) => {
                    for run in evidence.readers(writer) {
                        let subject = format!("the volume that run {} found", run.name);
                        let last =
                            required.last(evidence, u64::MAX, |found| found.powered_off_at < run.started);
                        checks.extend(check(subject, Some(run.found.clone()), last));
                        checks.extend(unexplained_error(evidence, id, *revision, run));
                        required.runs.push(run);
                    }
                }
                Step::Unpinned(head) => {
                    let subject = format!("the final checkpoint at revision {revision}");
                    let last = required.at_revision(evidence, u64::MAX, *revision);
                    checks.extend(check(subject, evidence.content(head.as_ref()), last.clone()));
                    required = Required::based_on(last);
                }
                Step::Checkpointed(_) => {}
            }
        }
    }
    checks
}

fn unexplained_error(evidence: &Evidence, volume_id: &str, revision: u64, run: &Run) -> Option<Check> {
    let (_, error) = run.error.as_ref().filter(|_| !evidence.failed_on_full_disk(run))?;
    let what = format!("run {} cannot use volume {volume_id}: {error}", run.name);
    Some((what.clone(), Err(Breach::of(Invariant::VolumeData, what).at(revision).about(volume_id))))
}

/// Checks that an acknowledged checkpoint holds what was synced before the call.
pub fn promise(evidence: &Evidence, promise: &Promise) -> Option<Check> {
    let Promise { volume_id, began, revision, result } = promise;
    let steps = &evidence.model.volumes.get(volume_id)?.steps;
    let mut required = Required::default();
    for (at, step) in steps.iter().take_while(|(at, _)| at <= revision) {
        match step {
            Step::Based(checkpoint) => required = Required::based_on(evidence.content(checkpoint.as_ref())),
            Step::Attached(writer) => required.runs.extend(evidence.readers(writer)),
            Step::Unpinned(_) => required = Required::based_on(required.at_revision(evidence, *began, *at)),
            Step::Checkpointed(_) => {}
        }
    }
    let content = match result {
        Promised::Checkpoint(checkpoint) => evidence.content(checkpoint.as_ref()),
        Promised::Fork(fork) => match evidence.model.volumes.get(fork)?.steps.first()? {
            (_, Step::Based(checkpoint)) => evidence.content(checkpoint.as_ref()),
            _ => None,
        },
    };
    let subject = format!("{result:?}, acknowledged at revision {revision},");
    check(evidence, volume_id, *revision, subject, content, required.at_revision(evidence, *began, *revision))
}

fn check(
    evidence: &Evidence,
    volume_id: &str,
    revision: u64,
    subject: String,
    last: Option<Position>,
    required: Option<Position>,
) -> Option<Check> {
    let (last, required) = (last?, required?);
    if evidence.runs.includes(&last, &required)? {
        return Some((subject, Ok(())));
    }
    let what =
        format!("synced data is lost: {subject} ends with {last}, but volume {volume_id} had {required}");
    Some((subject, Err(Breach::of(Invariant::VolumeData, what).at(revision).about(volume_id))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{FIRST, contents, failed, runs, volume_with};
    use crate::chaos::volumes::notes::{FullDisk, Notes};

    /// The number of violations if the volume takes this step between two runs, and the second logs this line.
    fn violations_with(notes: &Notes, between: Step, line: &str) -> usize {
        let attached = |writer: &str| Step::Attached(writer.into());
        let model = volume_with([Step::Based(None), attached("x.1.home"), between, attached("x.2.home")]);
        let other = ("y.1.home.0", "1.00 found 0 -\n");
        let runs = runs(&[FIRST, other, ("x.2.home.0", &format!("2.00 {line}\n"))]);
        failed(&histories(&Evidence { model: &model, runs: &runs, contents: &contents(), notes }))
    }

    fn violations(between: Step, line: &str) -> usize {
        violations_with(&Notes::default(), between, line)
    }

    fn unpinned(checkpoint: &str) -> Step {
        Step::Unpinned(Some(checkpoint.into()))
    }

    #[test]
    fn the_final_checkpoint_and_the_next_run_have_every_synced_record() {
        assert_eq!(violations(unpinned("c3"), "found 3 x.1.home.0"), 0);
        assert_eq!(violations(unpinned("c3"), "found 4 x.1.home.0"), 0, "the last record was not logged");
        assert_eq!(violations(unpinned("c3"), "found 2 x.1.home.0"), 1);
        assert_eq!(violations(unpinned("c3"), "found 9 y.1.home.0"), 1, "the data of another volume");
        assert_eq!(violations(unpinned("c2"), "found 3 x.1.home.0"), 1);
        assert_eq!(violations(Step::Unpinned(None), "found 0 -"), 2);
        assert_eq!(violations(unpinned("c3"), "found 3 x.1.home.0\n2.10 error cannot sync record 4"), 1);
    }

    #[test]
    fn a_broken_pin_loses_only_what_is_newer_than_its_checkpoint() {
        let broken = || Step::Based(Some("c2".into()));
        assert_eq!(violations(broken(), "found 2 x.1.home.0"), 0);
        assert_eq!(violations(broken(), "found 1 x.1.home.0"), 1);
    }

    #[test]
    fn a_rollback_loses_only_what_its_agent_had_pinned_and_synced_after_the_snapshot() {
        let rollback = |agent: &str, powered_off_at, revision| Notes {
            rollbacks: vec![Rollback { agent: agent.into(), saved_at: 125, powered_off_at, revision }],
            ..Notes::default()
        };
        let (pinned, second) = (|| Step::Checkpointed("c1".into()), "found 2 x.1.home.0");
        assert_eq!(violations_with(&rollback("a", 150, 2), pinned(), second), 0);
        assert_eq!(violations_with(&rollback("a", 150, 2), unpinned("c2"), second), 0);
        assert_eq!(violations_with(&rollback("a", 150, 2), pinned(), "found 1 x.1.home.0"), 1);
        assert_eq!(violations_with(&rollback("b", 150, 2), pinned(), second), 1, "another agent");
        assert_eq!(violations_with(&rollback("a", 250, 4), pinned(), second), 1, "a later rollback");
        assert_eq!(violations_with(&rollback("a", 150, 3), unpinned("c3"), second), 1, "it was unpinned");
    }

    #[test]
    fn a_full_disk_explains_errors_but_no_loss() {
        let violations = |agent: &str, from, until, line| {
            let full_disks = vec![FullDisk { agent: agent.into(), from, until }];
            violations_with(&Notes { full_disks, ..Notes::default() }, unpinned("c3"), line)
        };
        let failing = "found 3 x.1.home.0\n2.10 wrote 4\n2.20 error cannot sync record 5";
        assert_eq!(violations("a", 215, 216, failing), 0);
        assert_eq!(violations("b", 215, 216, failing), 1, "another agent");
        assert_eq!(violations("a", 230, 240, failing), 1, "it failed earlier");
        assert_eq!(violations("a", 150, 190, failing), 1, "it started later");
        assert_eq!(violations("a", 150, 250, "found 0 -\n2.10 error cannot append record 1"), 0);
        assert_eq!(violations("a", 150, 250, "found 2 x.1.home.0\n2.10 wrote 3\n2.20 error cannot sync"), 1);
    }

    #[test]
    fn an_acknowledged_checkpoint_has_what_was_synced_before_the_call() {
        let model = volume_with([Step::Based(None), Step::Attached("x.1.home".into())]);
        let notes = &Notes::default();
        let evidence = Evidence { model: &model, runs: &runs(&[FIRST]), contents: &contents(), notes };
        let holds = |result| {
            let promised = Promise { volume_id: "v".into(), began: 125, revision: 9, result };
            promise(&evidence, &promised).map(|(_, result)| result.is_ok())
        };
        let named = |name: &str| Promised::Checkpoint(Some(name.into()));
        assert_eq!(holds(named("c2")), Some(true));
        assert_eq!(holds(named("c1")), Some(false));
        assert_eq!(holds(Promised::Fork("v".into())), Some(false), "that volume began empty");
        assert_eq!(holds(named("not restored yet")), None);
    }
}
