//! I12, for the last record: it may be torn only if its own write or sync failed on a full disk. The other invariants
//! treat a torn record as absent, so they report one that was synced as lost.

use std::collections::HashMap;

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::evidence::Evidence;
use crate::chaos::volumes::write_log::Position;

/// Checks the torn records that runs found, and those of `checkpoints`, which has their lengths.
pub fn explained<S>(evidence: &Evidence, checkpoints: &HashMap<String, usize, S>) -> Vec<Check> {
    let in_checkpoints = checkpoints.iter().filter_map(|(name, bytes)| {
        Some(check(evidence, format!("checkpoint {name}"), evidence.contents.get(name)?, *bytes))
    });
    let runs = evidence.runs.by_name.values().filter(|run| run.torn_bytes > 0 && evidence.could_read(run));
    let in_runs = runs
        .map(|run| check(evidence, format!("the volume of run {}", run.name), &run.found, run.torn_bytes));
    in_checkpoints.chain(in_runs).collect()
}

fn check(evidence: &Evidence, subject: String, last: &Position, bytes: usize) -> Check {
    let mut failed = evidence.runs.by_name.values().filter(|run| evidence.failed_on_full_disk(run));
    if failed.any(|run| run.failed_record_bytes(last) >= Some(bytes)) {
        return (subject, Ok(()));
    }
    let what = format!("{subject} has {bytes} damaged bytes after {last}, and no failed write explains them");
    (subject, Err(Breach::of(Invariant::Images, what)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{FIRST, contents, failed, runs, volume_with};
    use crate::chaos::invariants::volume_data;
    use crate::chaos::volumes::model::Step;
    use crate::chaos::volumes::notes::{FullDisk, Notes};

    /// The violations of I12 and I11 if a run syncs three records and logs `end` while the disk of `agent` is full. A
    /// checkpoint and the next run then find `bytes` torn bytes after record `intact`.
    fn violations(agent: &str, end: &str, intact: u64, bytes: usize) -> (usize, usize) {
        let attached = |writer: &str| Step::Attached(writer.into());
        let model = volume_with([Step::Based(None), attached("x.1.home"), attached("x.2.home")]);
        let second = format!("2.00 found {intact} x.1.home.0\n2.00 torn {bytes}\n");
        let runs = runs(&[(FIRST.0, &[FIRST.1, end].concat()), ("x.2.home.0", &second)]);
        let full_disks = vec![FullDisk { agent: agent.into(), from: 135, until: 150 }];
        let notes = &Notes { full_disks, ..Notes::default() };
        let evidence = Evidence { model: &model, runs: &runs, contents: &contents(), notes };
        let checkpoints = HashMap::from([(format!("c{intact}"), bytes)]);
        (failed(&explained(&evidence, &checkpoints)), failed(&volume_data::histories(&evidence)))
    }

    #[test]
    fn only_the_record_whose_sync_failed_may_be_torn() {
        let failure = "1.40 error cannot sync record 4\n";
        assert_eq!(violations("a", failure, 3, 13), (0, 0));
        assert_eq!(violations("a", failure, 2, 13), (2, 1), "a synced record is torn");
        assert_eq!(violations("a", failure, 3, 14), (2, 0), "more than one record");
        assert_eq!(violations("a", "", 3, 13), (2, 0), "no sync failed");
        assert_eq!(violations("b", failure, 3, 13), (2, 1), "the disk had space");
    }
}
