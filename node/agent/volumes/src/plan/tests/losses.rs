//! Copies that have gone back in time, damage in the store, and file systems that have failed.

use sandkeeper_proto::v1::{CopyFault, CopyFaultKind, RepairOrder};

use super::*;

/// Volume "a" after `count` checkpoints under its pin.
fn after(count: u64) -> VolumeAssignment {
    let head = Some(Checkpoint { time: 10 * count as i64, ..checkpoint(&format!("c{count}")) });
    VolumeAssignment { head, next_sequence: count + 1, copy_expected: true, ..assignment("a") }
}

/// The record of a copy that was written after that checkpoint.
fn written_after(count: u64) -> Record {
    Record { matches: None, ..record(&after(count)) }
}

/// Restarts the agent with one copy. Returns the steps for a plan in which its volume is detached.
fn restart(copy: Record, assignment: VolumeAssignment) -> (Bench, Vec<Step>) {
    let mut bench = Bench::new(&[copy], false);
    let steps = bench.change(|plan| plan.assignments.push(VolumeAssignment { detached: true, ..assignment }));
    (bench, steps)
}

fn faults(bench: &Bench) -> Vec<CopyFaultKind> {
    bench.state.inventory().faults.iter().map(CopyFault::kind).collect()
}

#[test]
fn a_copy_from_before_the_head_is_neither_uploaded_nor_mounted() {
    for copy in [written_after(1), Record { lineage: None, ..written_after(1) }] {
        let (mut bench, steps) = restart(copy, after(2));
        assert!(matches!(&steps[..], [Step::Save(record)] if record.is_stale), "{steps:?}");
        assert_eq!((faults(&bench), bench.offers()), (vec![CopyFaultKind::Stale], Vec::new()));
        bench.change(|plan| plan.assignments[0].detached = false);
        assert!(matches!(bench.mount("a", 1), Some(Err(MountError::Volume(text))) if text.contains("older")));
    }
}

#[test]
fn a_copy_descends_from_its_upload_only_if_that_one_was_recorded() {
    for (uploaded, is_stale) in [("c2", false), ("another attempt", true)] {
        let (mut bench, _) = restart(written_after(1), after(1));
        bench.uploaded(uploaded);
        assert_eq!(bench.offers(), [], "the upload is not in the stored record yet");
        let [Step::Save(stored)] = &bench.run()[..] else { panic!("the record is not saved") };
        let (bench, _) = restart(Record { matches: None, ..stored.clone() }, after(2));
        assert_eq!(!faults(&bench).is_empty(), is_stale);
    }
}

#[test]
fn a_copy_that_is_newer_than_a_restored_head_continues() {
    let (bench, steps) = restart(written_after(5), after(2));
    assert!(matches!(steps.last(), Some(Step::Upload(_))) && faults(&bench).is_empty(), "{steps:?}");
}

#[test]
fn the_copy_of_an_older_release_continues_if_the_agent_has_the_image_of_the_head() {
    let mut bench = Bench::new(&[Record { lineage: None, ..written_after(2) }], false);
    bench.state.images.insert(checkpoint("c2").digest, Vec::new());
    let steps = bench.change(|plan| plan.assignments.push(after(2)));
    assert!(matches!(&steps[..], [Step::Save(record)] if record.lineage.is_some() && !record.is_stale));
}

#[test]
fn an_unchanged_volume_is_uploaded_if_the_store_has_lost_a_part_of_it() {
    let mut bench = Bench::attached();
    bench.wait(INTERVAL);
    bench.uploaded("c1");
    bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c1")));
    bench.damage = Some("a pack is missing".to_owned());
    let steps = bench.change(|plan| plan.assignments[0].checkpoint_request = 7);
    assert!(matches!(steps.last(), Some(Step::Upload(upload)) if !upload.snapshot.is_parent), "{steps:?}");
    assert_eq!(bench.offers(), []);
    assert_eq!(bench.state.inventory().damage[0].checkpoint, "c1");

    bench.change(|plan| plan.assignments[0].repair_id = "r".to_owned());
    assert_eq!(bench.state.inventory().damage, []);
}

#[test]
fn an_eviction_for_disk_space_reads_the_stored_data_until_that_is_urgent() {
    const GIB: u64 = 1 << 30;
    let with_free =
        |free| Shortfall::new(Space { total: 200 * GIB, free, used: 0, inodes: 0, free_inodes: 0 });
    let copy = record(&with_head("a", "c1"));
    let mut bench = Bench::new(std::slice::from_ref(&copy), false);
    bench.change(|plan| plan.orders.push(order(&copy, CopyAction::Cache)));

    bench.measure(with_free(9 * GIB));
    let reading = bench.state.start_steps(bench.now).remove(0);
    assert!(matches!(&reading.step, Step::Verify(verify) if verify.reads_data));

    bench.measure(with_free(4 * GIB));
    assert!(reading.cancel.is_cancelled());
    bench.state.finish(reading, Err(Fault::Cancelled), bench.now);
    assert!(matches!(&bench.run()[..], [Step::Verify(verify), Step::Remove(_)] if !verify.reads_data));
}

#[test]
fn the_copy_of_a_damaged_checkpoint_is_not_evicted_and_repairs_it() {
    let copy = record(&with_head("a", "c1"));
    let mut bench = Bench::new(std::slice::from_ref(&copy), false);
    (bench.state.capacity, bench.damage) = (0, Some("a pack is missing".to_owned()));
    let steps = bench.change(|plan| plan.orders.push(order(&copy, CopyAction::Cache)));
    assert!(matches!(&steps[..], [Step::Verify(verify)] if verify.reads_data), "{steps:?}");
    assert_eq!(bench.state.inventory().damage[0].reason, "a pack is missing");

    let order = RepairOrder {
        repair_id: "r".to_owned(),
        checkpoint: Some(checkpoint("c1")),
        copy_ids: vec![copy.copy_id.to_string()],
        ..RepairOrder::default()
    };
    assert!(matches!(
        bench.change(|plan| (plan.orders, plan.repairs) = (Vec::new(), vec![order]))[..],
        [Step::Repair(_)]
    ));
    bench.end_transfer(Ok(Outcome::Repaired(Some(checkpoint("c2")))));
    assert!(bench.run().is_empty());
    assert_eq!(bench.state.inventory().repairs[0].replacement, Some(checkpoint("c2")));
    bench.change(|plan| plan.repairs.clear());
    assert_eq!(bench.state.inventory().repairs, []);
}

#[test]
fn a_failed_file_system_is_reported_and_mounted_again_for_the_next_sandbox() {
    let mut bench = Bench::attached();
    bench.now += Duration::from_secs(5);
    let measure = bench.state.start_steps(bench.now).remove(0);
    let failed = bench.state.copies.keys().copied().collect();
    bench.state.finish(
        measure,
        Ok(Outcome::Measured { shortfall: Shortfall::default(), used: Vec::new(), failed }),
        bench.now,
    );
    assert_eq!(faults(&bench), [CopyFaultKind::Failed]);
    assert!(bench.wait(INTERVAL).is_empty(), "it is not checkpointed while it is mounted");

    bench.change(|plan| plan.assignments[0].attachment = 2);
    bench.state.add_waiter("a", 2, Access::Mount);
    bench.state.release("a", 1);
    assert!(matches!(bench.run()[..], [Step::Unmount(_), Step::Mount(_), ..]));
    assert_eq!(faults(&bench), []);
}

#[test]
fn an_obsolete_copy_stays_while_a_snapshot_of_its_volume_is_damaged() {
    let copy = written_after(1);
    let mut bench = Bench::new(std::slice::from_ref(&copy), false);
    bench.damage = Some("a pack is missing".to_owned());
    let order = CopyOrder { dependents: vec![checkpoint("snapshot")], ..order(&copy, CopyAction::Remove) };
    assert!(matches!(bench.change(|plan| plan.orders.push(order))[..], [Step::Verify(_)]));
    assert_eq!(bench.state.inventory().damage[0].checkpoint, "snapshot");
    bench.damage = None;
    let steps = bench.change(|plan| plan.orders[0].dependents = vec![checkpoint("repaired")]);
    assert!(matches!(steps[..], [Step::Verify(_), Step::Remove(_)]));
}
