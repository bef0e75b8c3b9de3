//! I15: a volume's files are those of its newest checkpoint, or newer. Every run finds the records of the checkpoints
//! before its attachment, and every checkpoint has those of the checkpoints before it. No fault excuses a violation.

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::evidence::Evidence;
use crate::chaos::volumes::model::Step;
use crate::chaos::volumes::write_log::Position;

/// Checks each run and each checkpoint against the newest earlier checkpoint that the audit has restored.
pub fn histories(evidence: &Evidence) -> Vec<Check> {
    let mut checks = Vec::new();
    for (id, volume) in &evidence.model.volumes {
        let mut newest = None;
        for (revision, step) in &volume.steps {
            let mut check = |subject: String, last: &Position| {
                let Some((name, required)) = newest else { return };
                let Some(includes) = evidence.runs.includes(last, required) else { return };
                let result = includes.then_some(()).ok_or_else(|| {
                    let what = format!(
                        "volume {id} went back in time: {subject} ends with {last}, but checkpoint {name} had {required}"
                    );
                    Breach::of(Invariant::NewestCheckpoint, what).at(*revision).about(id)
                });
                checks.push((subject, result));
            };
            match step {
                Step::Based(Some(name)) | Step::Checkpointed(name) => {
                    if let Some(content) = evidence.contents.get(name) {
                        check(format!("its checkpoint at revision {revision}"), content);
                        newest = Some((name, content));
                    }
                }
                Step::Attached(writer) => {
                    for run in evidence.readers(writer) {
                        check(format!("what run {} found", run.name), &run.found);
                    }
                }
                Step::Based(None) | Step::Unpinned(_) => {}
            }
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{FIRST, contents, failed, runs, volume_with};
    use crate::chaos::volumes::notes::{Notes, Rollback};

    /// The number of violations if the first run has these checkpoints, its agent is rolled back to before its first
    /// record, and the second run finds this record.
    fn violations(checkpoints: &[&str], found: u64) -> usize {
        let attached = |writer: &str| Step::Attached(writer.into());
        let mut steps = vec![Step::Based(None), attached("x.1.home")];
        steps.extend(checkpoints.iter().map(|name| Step::Checkpointed((*name).into())));
        steps.push(attached("x.2.home"));
        let runs = runs(&[FIRST, ("x.2.home.0", &format!("2.00 found {found} x.1.home.0\n"))]);
        let rollback = Rollback { agent: "a".into(), saved_at: 105, powered_off_at: 150, revision: 3 };
        let notes = &Notes { rollbacks: vec![rollback], ..Notes::default() };
        failed(&histories(&Evidence {
            model: &volume_with(steps),
            runs: &runs,
            contents: &contents(),
            notes,
        }))
    }

    #[test]
    fn a_run_finds_the_newest_checkpoint_or_more() {
        assert_eq!(violations(&["c1", "c2"], 2), 0);
        assert_eq!(violations(&["c1", "c2"], 3), 0);
        assert_eq!(violations(&["c1", "c2"], 1), 1);
        assert_eq!(violations(&["c2", "never restored"], 1), 1);
    }

    #[test]
    fn a_stale_copy_that_becomes_a_checkpoint_is_found() {
        assert_eq!(violations(&["c1", "c3", "c3"], 3), 0);
        assert_eq!(violations(&["c1", "c3", "c2"], 2), 1);
    }
}
