//! I10, by the write logs: a volume never has two writers. The fold checks the same in the history.

use std::collections::HashSet;

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::model::{Model, Volume};
use crate::chaos::volumes::write_log::{Run, Runs};

/// Checks that each run of a volume started after the runs of all earlier attachments had ended.
pub fn overlapping(model: &Model, runs: &Runs) -> Vec<Check> {
    let mut checks = Vec::new();
    for (id, volume) in &model.volumes {
        let mut latest: Option<&Run> = None;
        for run in volume.writers().flat_map(|writer| runs.of(writer)) {
            let result = latest.filter(|latest| latest.ended() > run.started).map_or(Ok(()), |latest| {
                let late = (latest.ended() - run.started) as f64 / 100.0;
                let what =
                    format!("{} wrote to volume {id} {late} s after {} started", latest.name, run.name);
                Err(Breach::of(Invariant::OneWriter, what).about(id))
            });
            checks.push((format!("the start of {}", run.name), result));
            latest = latest.filter(|latest| latest.ended() > run.ended()).or(Some(run));
        }
    }
    checks
}

/// Checks that each run had an attachment. The history must be complete.
pub fn unattached(model: &Model, runs: &Runs) -> Vec<Check> {
    let writers: HashSet<_> = model.volumes.values().flat_map(Volume::writers).collect();
    let check = |run: &Run| {
        let breach = || Breach::of(Invariant::OneWriter, format!("{} ran without an attachment", run.name));
        (
            format!("the attachment of {}", run.name),
            writers.contains(run.writer()).then_some(()).ok_or_else(breach),
        )
    };
    runs.by_name.values().map(check).collect()
}

#[cfg(test)]
mod tests {
    use sandkeeper_client::v1::{self, EventType};

    use super::*;
    use crate::chaos::invariants::testing::{
        attached_volume, created_with_volume, event, fold, of_volume, runs, volume_with,
    };
    use crate::chaos::volumes::model::Step;

    fn passes(checks: &[Check]) -> bool {
        checks.iter().all(|(_, result)| result.is_ok())
    }

    #[test]
    fn a_history_that_allows_two_writers_is_found() {
        use EventType::{
            AllocationReleased, VolumeAttached, VolumeDetached, VolumePinBroken, VolumeUnpinned,
        };
        let violated = |before: &[v1::Event], next: v1::Event| {
            let result = fold(&[&attached_volume(), before].concat()).apply(&next);
            result.is_err_and(|breach| breach.invariant == Invariant::OneWriter)
        };
        assert!(violated(&[], created_with_volume(5, "y")));
        for kind in [VolumeAttached, VolumeDetached, VolumeUnpinned, VolumePinBroken] {
            assert!(violated(&[], of_volume(5, kind)), "{kind:?} while the generation may be running");
        }
        let released = v1::Event { generation: 1, ..event(5, AllocationReleased, "x") };
        let mut history = vec![released, of_volume(6, VolumeDetached)];
        let elsewhere = || v1::Event { agent_id: "b".into(), ..of_volume(8, VolumeAttached) };
        assert!(!violated(&history, of_volume(8, VolumeAttached)));
        assert!(violated(&history, elsewhere()), "it is pinned");
        history.push(of_volume(7, VolumeUnpinned));
        assert!(!violated(&history, elsewhere()));
    }

    #[test]
    fn a_run_that_writes_after_the_next_one_started_is_found() {
        let model = volume_with(["x.1.named", "y.1.named"].map(|writer| Step::Attached(writer.into())));
        let second = ("y.1.named.0", "2.00 found 1 x.1.named.0\n");
        assert!(passes(&overlapping(
            &model,
            &runs(&[("x.1.named.0", "1.00 found 0 -\n1.90 wrote 1\n"), second])
        )));
        assert!(!passes(&overlapping(
            &model,
            &runs(&[("x.1.named.0", "1.00 found 0 -\n2.10 wrote 1\n"), second])
        )));
    }

    #[test]
    fn a_run_without_an_attachment_is_found() {
        let model = volume_with([Step::Attached("x.1.home".into())]);
        assert!(passes(&unattached(&model, &runs(&[("x.1.home.0", "1.00 found 0 -\n")]))));
        assert!(!passes(&unattached(&model, &runs(&[("x.2.home.0", "1.00 found 0 -\n")]))));
    }
}
