//! I11, for the data: a synced record is in every later run, final checkpoint and acknowledged checkpoint of its
//! volume. After a broken pin, only the records of the checkpoint that the history names are required.

use std::collections::HashMap;

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::model::{Model, Step};
use crate::chaos::volumes::notes::{Promise, Promised};
use crate::chaos::volumes::write_log::{Position, Runs};

/// Everything that is known about the data of volumes. A check that needs more is left for later.
pub struct Evidence<'a> {
    /// What the history says.
    pub model: &'a Model,
    /// What the sandboxes logged.
    pub runs: &'a Runs,
    /// The last record of each restored checkpoint.
    pub contents: &'a HashMap<String, Position>,
}

impl Evidence<'_> {
    /// Checks what each run found, and what each final checkpoint holds.
    pub fn histories(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for (id, volume) in &self.model.volumes {
            let mut required = None;
            for (revision, step) in &volume.steps {
                match step {
                    Step::Based(checkpoint) => required = self.content(checkpoint.as_ref()),
                    Step::Attached(writer) => {
                        for run in self.runs.of(writer) {
                            let subject = format!("the volume that run {} found", run.name);
                            checks.extend(self.check(
                                id,
                                *revision,
                                subject,
                                Some(&run.found),
                                required.as_ref(),
                            ));
                            checks.extend(run.error.iter().map(|error| {
                                let what = format!("run {} cannot use volume {id}: {error}", run.name);
                                (
                                    what.clone(),
                                    Err(Breach::of(Invariant::VolumeData, what).at(*revision).about(id)),
                                )
                            }));
                            required = Some(run.position_before(u64::MAX));
                        }
                    }
                    Step::Unpinned(head) => {
                        let subject = format!("the final checkpoint at revision {revision}");
                        let content = self.content(head.as_ref());
                        checks.extend(self.check(
                            id,
                            *revision,
                            subject,
                            content.as_ref(),
                            required.as_ref(),
                        ));
                    }
                }
            }
        }
        checks
    }

    /// Checks that an acknowledged checkpoint holds what was synced before the call.
    pub fn promise(&self, promise: &Promise) -> Option<Check> {
        let Promise { volume_id, began, revision, result } = promise;
        let steps = &self.model.volumes.get(volume_id)?.steps;
        let mut required = None;
        for (_, step) in steps.iter().take_while(|(at, _)| at <= revision) {
            match step {
                Step::Based(checkpoint) => required = self.content(checkpoint.as_ref()),
                Step::Attached(writer) => {
                    let last = self.runs.of(writer).into_iter().rfind(|run| run.started < *began);
                    required = last.map(|run| run.position_before(*began)).or(required);
                }
                Step::Unpinned(_) => {}
            }
        }
        let content = match result {
            Promised::Checkpoint(checkpoint) => self.content(checkpoint.as_ref()),
            Promised::Fork(fork) => match self.model.volumes.get(fork)?.steps.first()? {
                (_, Step::Based(checkpoint)) => self.content(checkpoint.as_ref()),
                _ => None,
            },
        };
        let subject = format!("{result:?}, acknowledged at revision {revision},");
        self.check(volume_id, *revision, subject, content.as_ref(), required.as_ref())
    }

    fn content(&self, checkpoint: Option<&String>) -> Option<Position> {
        checkpoint.map_or_else(|| Some(Position::default()), |name| self.contents.get(name).cloned())
    }

    fn check(
        &self,
        volume_id: &str,
        revision: u64,
        subject: String,
        last: Option<&Position>,
        required: Option<&Position>,
    ) -> Option<Check> {
        let (last, required) = (last?, required?);
        if self.runs.includes(last, required)? {
            return Some((subject, Ok(())));
        }
        let what = format!(
            "synced data is lost: {subject} ends with record {} of {:?}, but volume {volume_id} had record {} of {:?}",
            last.number, last.run, required.number, required.run
        );
        Some((subject, Err(Breach::of(Invariant::VolumeData, what).at(revision).about(volume_id))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{runs, volume_with};

    const FIRST: (&str, &str) = ("x.1.home.0", "1.00 found 0 -\n1.10 wrote 1\n1.20 wrote 2\n1.30 wrote 3\n");

    /// Checkpoint `cN` ends with record N of the first run.
    fn contents() -> HashMap<String, Position> {
        (1..=3).map(|number| (format!("c{number}"), Position { number, run: FIRST.0.into() })).collect()
    }

    /// The number of violations if the volume takes this step between two runs, and the second logs this line.
    fn violations(between: Step, line: &str) -> usize {
        let attached = |writer: &str| Step::Attached(writer.into());
        let model = volume_with([Step::Based(None), attached("x.1.home"), between, attached("x.2.home")]);
        let other = ("y.1.home.0", "1.00 found 0 -\n");
        let runs = runs(&[FIRST, other, ("x.2.home.0", &format!("2.00 {line}\n"))]);
        let checks = Evidence { model: &model, runs: &runs, contents: &contents() }.histories();
        checks.iter().filter(|(_, result)| result.is_err()).count()
    }

    #[test]
    fn the_final_checkpoint_and_the_next_run_have_every_synced_record() {
        let unpinned = |checkpoint: &str| Step::Unpinned(Some(checkpoint.into()));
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
    fn an_acknowledged_checkpoint_has_what_was_synced_before_the_call() {
        let model = volume_with([Step::Based(None), Step::Attached("x.1.home".into())]);
        let evidence = Evidence { model: &model, runs: &runs(&[FIRST]), contents: &contents() };
        let holds = |result| {
            let promise = Promise { volume_id: "v".into(), began: 125, revision: 9, result };
            evidence.promise(&promise).map(|(_, result)| result.is_ok())
        };
        let named = |name: &str| Promised::Checkpoint(Some(name.into()));
        assert_eq!(holds(named("c2")), Some(true));
        assert_eq!(holds(named("c1")), Some(false));
        assert_eq!(holds(Promised::Fork("v".into())), Some(false), "that volume began empty");
        assert_eq!(holds(named("not restored yet")), None);
    }
}
