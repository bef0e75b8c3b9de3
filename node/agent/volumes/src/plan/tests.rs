mod images;
mod losses;

use std::time::{Duration, Instant};

use prost::Message;
use sandkeeper_proto::v1::{
    ChangedVolumes, Checkpoint, CheckpointOffer, CopyAction, CopyOrder, ReadyPool, VolumeAssignment,
    VolumeInventory, VolumePlan,
};

use super::caches::MAX_COPIES;
use super::state::Finished;
use super::{Access, Inventory, LocalCopy, Running, Scope, State};
use crate::disk_space::{Shortfall, Space};
use crate::error::MountError;
use crate::record::Record;
use crate::step::{Fault, Mounted, Outcome, Snapshot, Source, Step};
use crate::temp_file::TempFile;

const CLUSTER: &str = "cluster";
const INTERVAL: Duration = Duration::from_secs(60);

fn checkpoint(name: &str) -> Checkpoint {
    Checkpoint {
        name: name.to_owned(),
        digest: format!("digest of {name}"),
        used_bytes: 10,
        ..Checkpoint::default()
    }
}

fn assignment(id: &str) -> VolumeAssignment {
    let (volume_id, name) = (id.to_owned(), id.to_owned());
    VolumeAssignment {
        volume_id,
        name,
        size_bytes: 100,
        pin: 1,
        attachment: 1,
        ..VolumeAssignment::default()
    }
}

fn with_head(id: &str, head: &str) -> VolumeAssignment {
    VolumeAssignment { head: Some(checkpoint(head)), ..assignment(id) }
}

fn record(assignment: &VolumeAssignment) -> Record {
    Record::new(CLUSTER, assignment)
}

fn order(record: &Record, action: CopyAction) -> CopyOrder {
    CopyOrder {
        copy_id: record.copy_id.to_string(),
        pin: record.pin,
        action: action.into(),
        dependents: Vec::new(),
    }
}

/// A planner whose local steps succeed at once, and whose transfers end when the test says so.
struct Bench {
    state: State,
    plan: VolumePlan,
    now: Instant,
    transfers: Vec<Running>,
    /// The damage that store checks report.
    damage: Option<String>,
    /// If set, each pass updates this inventory and narrows the scope.
    reported: Option<(Inventory, Scope)>,
}

impl Bench {
    fn new(copies: &[Record], mounted: bool) -> Self {
        let now = Instant::now();
        let copies = copies.iter().map(|record| LocalCopy::new(record.clone(), mounted, now)).collect();
        let plan = VolumePlan {
            store_url: "file:///store".to_owned(),
            checkpoint_interval_millis: INTERVAL.as_millis() as u64,
            ..VolumePlan::default()
        };
        Self {
            state: State::new(1 << 40, copies, Some(Vec::new()), now),
            plan,
            now,
            transfers: Vec::new(),
            damage: None,
            reported: None,
        }
    }

    /// A bench on which a sandbox uses the new volume "a".
    fn attached() -> Self {
        let mut bench = Self::new(&[], false);
        bench.change(|plan| plan.assignments.push(assignment("a")));
        assert!(bench.mount("a", 1).unwrap().is_ok());
        bench
    }

    fn change(&mut self, change: impl FnOnce(&mut VolumePlan)) -> Vec<Step> {
        change(&mut self.plan);
        self.state.apply(CLUSTER, self.plan.clone());
        self.run()
    }

    fn wait(&mut self, time: Duration) -> Vec<Step> {
        self.now += time;
        self.run()
    }

    /// Waits for the next measurement of the disk, and ends it with this result.
    fn measure(&mut self, shortfall: Shortfall) {
        self.now += INTERVAL;
        let measure = self.state.start_steps(self.now).remove(0);
        let outcome = Outcome::Measured { shortfall, used: Vec::new(), failed: Vec::new() };
        self.state.finish(measure, Ok(outcome), self.now);
    }

    /// Runs until nothing more starts. Returns the steps, except measurements.
    fn run(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        loop {
            let started = self.state.start_steps(self.now);
            if let Some((inventory, changed)) = &mut self.reported {
                self.state.update_inventory(inventory, changed);
                assert_eq!(*inventory, self.state.inventory());
                self.state.narrow_scope();
            }
            if started.is_empty() {
                steps.retain(|step| !matches!(step, Step::Measure(_)));
                return steps;
            }
            for running in started {
                steps.push(running.step.clone());
                let outcome = match &running.step {
                    Step::Upload(upload) if upload.snapshot.is_parent => Outcome::Uploaded {
                        checkpoint: None,
                        kept: false,
                        parent_damage: self.damage.clone(),
                    },
                    Step::Verify(verify) if let Some(damage) = self.damage.clone() => {
                        let fault = Fault::DamagedAmong {
                            checkpoint: verify.checkpoints[0].name.clone(),
                            reason: damage,
                        };
                        self.state.finish(running, Err(fault), self.now);
                        continue;
                    }
                    Step::Upload(_) | Step::Download(_) | Step::Repair(_) => {
                        self.transfers.push(running);
                        continue;
                    }
                    Step::Open => Outcome::Opened(Vec::new()),
                    Step::Mount(_) => {
                        Outcome::Mounted { mounted: Mounted::default(), clean_at: Some(0), repaired: false }
                    }
                    Step::Capture(capture) if capture.clean_at.is_some() => Outcome::Unchanged,
                    Step::Capture(capture) => Outcome::Captured(Snapshot {
                        clean_at: capture.mounted.then_some(0),
                        ..Snapshot::default()
                    }),
                    Step::Prepare(_) => Outcome::Prepared(TempFile::default()),
                    _ => Outcome::Done,
                };
                self.state.finish(running, Ok(outcome), self.now);
            }
        }
    }

    fn mount(&mut self, id: &str, attachment: i64) -> Option<Result<Mounted, MountError>> {
        let ticket = self.state.add_waiter(id, attachment, Access::Mount);
        self.run();
        self.state.take_result(ticket)
    }

    fn detach(&mut self) -> Vec<Step> {
        self.state.release("a", self.plan.assignments[0].attachment);
        self.change(|plan| plan.assignments[0].detached = true)
    }

    fn end_transfer(&mut self, result: Result<Outcome, Fault>) {
        self.state.finish(self.transfers.remove(0), result, self.now);
    }

    fn uploaded(&mut self, name: &str) {
        let checkpoint = Some(checkpoint(name));
        self.end_transfer(Ok(Outcome::Uploaded { checkpoint, kept: false, parent_damage: None }));
    }

    fn offers(&self) -> Vec<CheckpointOffer> {
        self.state.inventory().offers
    }
}

#[test]
fn the_life_of_a_volume_involves_no_other() {
    let mut bench = Bench::attached();
    bench.reported = Some((bench.state.inventory(), Scope::EMPTY));
    bench.run();
    let change = |bench: &mut Bench, assignments, orders| {
        let changed = Some(ChangedVolumes { volume_ids: vec!["b".to_owned()] });
        bench.state.apply(CLUSTER, VolumePlan { assignments, orders, changed, ..VolumePlan::default() });
        assert!(bench.state.scoped_copies().iter().all(|copy| copy.record.volume_id == "b"));
        bench.run()
    };
    change(&mut bench, vec![assignment("b")], Vec::new());
    assert!(bench.mount("b", 1).unwrap().is_ok());
    bench.run();
    assert_eq!(bench.state.scope, Scope::EMPTY);
    bench.state.release("b", 1);
    assert!(matches!(bench.run()[..], [Step::Unmount(_)]));
    change(&mut bench, vec![VolumeAssignment { detached: true, ..assignment("b") }], Vec::new());
    bench.uploaded("last");
    bench.run();
    assert!(bench.offers()[0].is_final);
    let removal = order(&bench.state.copies_of("b").next().unwrap().record, CopyAction::Remove);
    assert!(matches!(change(&mut bench, Vec::new(), vec![removal])[..], [Step::Remove(_)]));
    assert_eq!(bench.reported.as_ref().unwrap().1, Scope::Only(["b".to_owned()].into()));
    assert!(bench.state.plan.as_ref().unwrap().orders.is_empty());

    let periodic = bench.wait(INTERVAL);
    assert!(matches!(&periodic[0], Step::Capture(capture) if capture.record.volume_id == "a"));
}

#[test]
fn periodic_checkpoints_that_are_due_together_take_turns() {
    let assignments: Vec<_> = (0..100).map(|id| assignment(&id.to_string())).collect();
    let mut bench = Bench::new(&assignments.iter().map(record).collect::<Vec<_>>(), true);
    bench.reported = Some((bench.state.inventory(), Scope::EMPTY));
    bench.change(|plan| plan.assignments = assignments);
    bench.now += INTERVAL;
    for _ in 0..1_000 {
        bench.run();
        assert!(bench.state.scoped_copies().len() <= 32);
        if !bench.transfers.is_empty() {
            bench.uploaded("next");
        }
    }
    assert_eq!(bench.offers().len(), 100);
}

#[test]
fn no_plan_is_not_an_empty_plan() {
    let mut bench = Bench::new(&[record(&assignment("a"))], true);
    bench.state.images.insert("unreferenced".to_owned(), Vec::new());
    let ticket = bench.state.add_waiter("b", 1, Access::Mount);
    assert!(bench.wait(INTERVAL).is_empty());
    assert_eq!(bench.state.take_result(ticket), None);

    assert!(matches!(bench.change(|_| {})[..], [Step::Evict(_)]));
    assert!(matches!(bench.state.take_result(ticket), Some(Err(MountError::NotAttached(_)))));
    bench.state.recovered(&[]);
    assert!(matches!(bench.run()[..], [Step::Unmount(_)]));
    assert_eq!(bench.state.inventory().copies.len(), 1);
}

#[test]
fn a_final_checkpoint_follows_the_unmount_and_is_offered_after_its_record_is_stored() {
    let mut bench = Bench::attached();
    assert!(bench.change(|plan| plan.assignments[0].detached = true).is_empty(), "the sandbox still uses it");
    assert!(matches!(bench.detach()[..], [Step::Unmount(_), Step::Capture(_), Step::Upload(_)]));
    bench.uploaded("c1");
    assert_eq!(bench.offers(), []);
    assert!(matches!(&bench.run()[..], [Step::Save(record)] if record.matches.is_some()));
    assert!(
        matches!(&bench.offers()[..], [offer] if offer.is_final && offer.checkpoint == Some(checkpoint("c1")))
    );
    assert!(bench.wait(INTERVAL).is_empty(), "no upload starts while an offer is open");
}

#[test]
fn the_next_attachment_does_not_wait_for_the_upload_and_the_copy_no_longer_matches() {
    let mut bench = Bench::attached();
    bench.detach();
    bench.change(|plan| plan.assignments[0] = VolumeAssignment { attachment: 2, ..assignment("a") });
    assert!(bench.mount("a", 2).unwrap().is_ok());
    assert!(!bench.transfers[0].cancel.is_cancelled());
    bench.uploaded("late");
    bench.run();
    assert_eq!(bench.offers()[0].attachment, 1);
    assert_eq!(bench.state.inventory().copies[0].matches, "");
}

#[test]
fn the_write_counter_of_an_earlier_mount_does_not_make_a_copy_clean() {
    let mut bench = Bench::attached();
    bench.wait(INTERVAL);
    bench.state.release("a", 1);
    bench.run();
    bench.mount("a", 1).unwrap().unwrap();
    bench.uploaded("c1");
    bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c1")));
    assert!(matches!(bench.wait(INTERVAL)[..], [Step::Capture(_), Step::Upload(_)]));
}

#[test]
fn a_broken_pin_cancels_the_upload() {
    let mut bench = Bench::attached();
    bench.detach();
    bench.change(|plan| plan.assignments.clear());
    assert!(bench.transfers[0].cancel.is_cancelled());
    bench.uploaded("late");
    assert_eq!(bench.state.inventory().copies[0].matches, "");
}

#[test]
fn the_next_attachment_waits_for_the_release_of_the_previous_one() {
    let mut bench = Bench::attached();
    bench.change(|plan| plan.assignments[0].attachment = 2);
    let ticket = bench.state.add_waiter("a", 2, Access::Mount);
    assert!(bench.run().is_empty());
    assert!(bench.state.waits_for("a").unwrap().reason.contains("previous sandbox"));
    bench.state.release("a", 1);
    bench.run();
    assert!(bench.state.take_result(ticket).unwrap().is_ok());
}

#[test]
fn a_cancelled_mount_is_unmounted() {
    let mut bench = Bench::new(&[], false);
    bench.change(|plan| plan.assignments.push(assignment("a")));
    let ticket = bench.state.add_waiter("a", 1, Access::Mount);
    assert!(matches!(bench.run()[..], [Step::Create(_, Source::Empty), Step::Mount(_)]));
    bench.state.remove_waiter(ticket);
    assert!(matches!(bench.run()[..], [Step::Unmount(_)]));
}

#[test]
fn a_copy_is_clean_only_while_its_checkpoint_is_the_head() {
    let mut bench = Bench::attached();
    bench.wait(INTERVAL);
    bench.uploaded("c1");
    bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c1")));
    assert!(matches!(bench.wait(INTERVAL)[..], [Step::Capture(_)]));
    assert_eq!(bench.offers(), []);

    // A restore brings back an older head.
    bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c0")));
    let steps = bench.wait(INTERVAL);
    assert!(
        matches!(&steps[..], [_, Step::Upload(upload)] if upload.purpose.parent.as_ref().unwrap().name == "c0")
    );
}

#[test]
fn a_request_is_not_fulfilled_by_an_earlier_capture() {
    let mut bench = Bench::attached();
    bench.wait(INTERVAL);
    bench.change(|plan| plan.assignments[0].checkpoint_request = 7);
    bench.uploaded("c1");
    bench.run();
    assert_eq!(bench.offers()[0].checkpoint_request, 0);
    bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c1")));
    assert!(matches!(&bench.offers()[..], [offer] if offer.checkpoint_request == 7 && offer.parent == "c1"));
    bench.change(|plan| plan.assignments[0].checkpoint_request = 0);
    assert_eq!(bench.offers(), []);
}

#[test]
fn a_failed_upload_shows_its_error_and_is_retried_within_five_seconds() {
    let mut bench = Bench::attached();
    bench.detach();
    for _ in 0..40 {
        bench.end_transfer(Err(Fault::Unavailable("down".to_owned())));
        assert!(bench.run().is_empty());
        assert!(matches!(bench.wait(Duration::from_secs(5))[..], [Step::Upload(_)]));
        assert_eq!(bench.state.status().activities[0].transfer.as_ref().unwrap().error, "down");
    }
}

#[test]
fn without_a_store_only_a_volume_that_was_never_mounted_is_released() {
    let mut bench = Bench::attached();
    bench.change(|plan| plan.store_url.clear());
    bench.plan.assignments.push(VolumeAssignment { detached: true, ..assignment("b") });
    assert!(matches!(bench.detach()[..], [Step::Unmount(_)]));
    assert!(matches!(&bench.offers()[..], [offer] if offer.volume_id == "b" && offer.is_final));
}

#[test]
fn a_missing_copy_is_neither_mounted_nor_released() {
    let mut bench = Bench::new(&[], false);
    bench.change(|plan| {
        plan.assignments.push(VolumeAssignment { copy_expected: true, ..with_head("a", "c1") })
    });
    assert!(
        matches!(bench.mount("a", 1), Some(Err(MountError::Volume(text))) if text.contains("volume unpin a"))
    );
    assert!(bench.detach().is_empty());
    assert_eq!(bench.offers(), []);
}

#[test]
fn an_order_applies_only_to_an_unassigned_and_unmounted_copy_with_its_pin() {
    let records = ["assigned", "mounted", "repinned", "obsolete"].map(|id| record(&with_head(id, "c1")));
    let mut bench = Bench::new(&records, false);
    bench.state.insert_copy(LocalCopy::new(records[1].clone(), true, bench.now));
    let steps = bench.change(|plan| {
        plan.assignments.push(with_head("assigned", "c1"));
        plan.orders = records.iter().map(|record| order(record, CopyAction::Remove)).collect();
        plan.orders[2].pin = 9;
    });
    assert!(matches!(&steps[..], [Step::Remove(record)] if record.volume_id == "obsolete"), "{steps:?}");
}

#[test]
fn a_new_pin_reuses_only_a_copy_that_matches_the_head() {
    let (matching, stale) = (record(&with_head("a", "c2")), record(&with_head("b", "c1")));
    let mut bench = Bench::new(&[matching.clone(), stale.clone()], false);
    bench.change(|plan| {
        plan.assignments = ["a", "b"].map(|id| VolumeAssignment { pin: 2, ..with_head(id, "c2") }).into();
        plan.orders.push(order(&stale, CopyAction::Remove));
    });
    assert!(bench.mount("a", 1).unwrap().is_ok());
    assert!(!bench.state.copies.contains_key(&matching.copy_id), "the copy has a new id");
    assert_eq!(bench.mount("b", 1), None);
    assert!(
        matches!(&bench.transfers[0].step, Step::Download(download) if download.base == Some(stale.copy_id))
    );
    bench.end_transfer(Ok(Outcome::Done));
    assert!(matches!(bench.run().last(), Some(Step::Remove(record)) if *record == stale));
}

#[test]
fn periodic_uploads_do_not_delay_a_download_or_a_final_upload() {
    let mut bench = Bench::attached();
    for id in ["b", "c", "d", "e", "g", "h", "i", "j", "k"] {
        bench.change(|plan| plan.assignments.push(assignment(id)));
        bench.mount(id, 1).unwrap().unwrap();
    }
    bench.change(|plan| plan.assignments[0].detached = true);
    bench.state.copies.values_mut().find(|copy| copy.record.volume_id == "a").unwrap().examined += INTERVAL;
    bench.wait(INTERVAL);
    assert_eq!(bench.transfers.len(), 8);
    bench.detach();
    bench.change(|plan| plan.assignments.push(with_head("f", "c1")));
    bench.mount("f", 1);
    assert_eq!(bench.transfers.len(), 10);
}

#[test]
fn each_namespace_leaves_transfer_slots_for_the_next() {
    let (mut downloads, mut uploads) = (Bench::new(&[], false), Bench::new(&[], false));
    for (namespace, totals) in [("busy", (3, 8)), ("second", (5, 12)), ("third", (6, 14))] {
        for id in (0..9).map(|index| format!("{namespace}-{index}")) {
            let own = |assignment| VolumeAssignment { namespace: namespace.to_owned(), ..assignment };
            downloads.change(|plan| plan.assignments.push(own(with_head(&id, &id))));
            downloads.mount(&id, 1);
            uploads.change(|plan| plan.assignments.push(own(assignment(&id))));
            uploads.mount(&id, 1).unwrap().unwrap();
            uploads.state.release(&id, 1);
            uploads.change(|plan| plan.assignments.last_mut().unwrap().detached = true);
        }
        assert_eq!((downloads.transfers.len(), uploads.transfers.len()), totals);
    }
}

#[test]
fn a_ready_pool_is_downloaded_once_and_refilled() {
    let mut bench = Bench::new(&[], false);
    let pool = ReadyPool { snapshot_id: "s".to_owned(), checkpoint: Some(checkpoint("c1")), clones: 2 };
    bench.change(|plan| (plan.pools, plan.assignments) = (vec![pool], vec![with_head("a", "c1")]));
    bench.end_transfer(Ok(Outcome::Done));
    assert!(matches!(bench.run()[..], [Step::Prepare(_), Step::Prepare(_)]));
    bench.state.add_waiter("a", 1, Access::Mount);
    assert!(matches!(bench.run()[..], [Step::Create(_, Source::Clone(_)), Step::Mount(_), Step::Prepare(_)]));
    assert_eq!(bench.state.status().activities[1].prepared_clones, 2);
}

#[test]
fn only_cached_copies_are_evicted_and_the_oldest_goes_first() {
    let records =
        [1, 3, 2].map(|attachment| record(&VolumeAssignment { attachment, ..with_head("a", "c1") }));
    let mut bench = Bench::new(&records, false);
    bench.state.capacity = 15;
    let steps =
        bench.change(|plan| plan.orders = records[1..].iter().map(|r| order(r, CopyAction::Cache)).collect());
    assert!(matches!(&steps[..], [Step::Verify(_), Step::Remove(record)] if record.attachment == 2));
    bench.state.shortfall.bytes = 1 << 30;
    assert!(matches!(&bench.run()[..], [Step::Remove(record)] if record.attachment == 3));
}

#[test]
fn an_inventory_fits_into_a_message_and_has_every_assigned_copy() {
    let long = |index: usize| with_head(&format!("{index:0>68}"), &"c".repeat(150));
    let records: Vec<_> = (0..5 * MAX_COPIES).map(|index| record(&long(index))).collect();
    let mut bench = Bench::new(&records, false);
    bench.plan.assignments =
        (0..512).map(|index| VolumeAssignment { detached: true, ..long(index) }).collect();
    bench.state.apply(CLUSTER, bench.plan.clone());
    let plan = bench.state.plan.as_ref().unwrap();
    for copy in bench.state.copies.values_mut() {
        copy.finished =
            plan.purpose_for(copy).map(|purpose| Finished { purpose, checkpoint: None, repaired: false });
    }
    let Inventory { copies, offers, .. } = bench.state.inventory();
    assert!(copies.len() < records.len() && offers.len() == 512);
    assert!(
        offers.iter().all(|offer| copies
            .iter()
            .any(|copy| (&copy.volume_id, copy.pin) == (&offer.volume_id, offer.pin)))
    );
    assert!(VolumeInventory { copies, offers, ..VolumeInventory::default() }.encoded_len() < 1 << 20);
}

#[test]
fn salvage_uploads_run_one_at_a_time_and_do_not_delay_a_final_upload() {
    let mut bench = Bench::attached();
    for record in ["b", "c", "d"].map(|id| record(&assignment(id))) {
        bench.plan.orders.push(order(&record, CopyAction::Salvage));
        bench.state.insert_copy(LocalCopy::new(record, false, bench.now));
    }
    bench.change(|_| {});
    assert_eq!(bench.transfers.len(), 1);
    assert!(matches!(bench.detach().last(), Some(Step::Upload(upload)) if upload.record.volume_id == "a"));
}

/// Lets the next periodic capture take 30 seconds and end with `result`.
fn slow_capture(result: Result<Outcome, Fault>) -> Bench {
    let mut bench = Bench::attached();
    bench.now += INTERVAL;
    let mut started = bench.state.start_steps(bench.now);
    let capture = started.pop().unwrap();
    assert!(matches!(capture.step, Step::Capture(_)));
    bench.now += Duration::from_secs(30);
    bench.state.finish(capture, result, bench.now);
    bench
}

#[test]
fn a_failed_capture_shows_its_error_and_delays_all_but_the_final_checkpoint() {
    let failed = || slow_capture(Err(anyhow::anyhow!("timed out").into()));
    let mut bench = failed();
    bench.change(|plan| plan.assignments[0].checkpoint_request = 1);
    assert!(bench.wait(Duration::from_secs(299)).is_empty());
    assert_eq!(bench.state.status().activities[0].transfer.as_ref().unwrap().error, "timed out");
    assert!(matches!(bench.wait(Duration::from_secs(1))[..], [Step::Capture(_), Step::Upload(_)]));

    let mut bench = failed();
    assert!(bench.wait(INTERVAL).is_empty());
    assert!(matches!(bench.detach()[..], [Step::Unmount(_), Step::Capture(_), Step::Upload(_)]));
}

#[test]
fn a_long_freeze_delays_only_the_next_periodic_checkpoint() {
    for (request, seconds) in [(0, 200), (1, 0)] {
        let snapshot = Snapshot { frozen: Duration::from_secs(20), ..Snapshot::default() };
        let mut bench = slow_capture(Ok(Outcome::Captured(snapshot)));
        bench.run();
        bench.uploaded("c1");
        bench.plan.assignments[0].checkpoint_request = request;
        let mut steps = bench.change(|plan| plan.assignments[0].head = Some(checkpoint("c1")));
        steps.retain(|step| !matches!(step, Step::Save(_)));
        let mut waited = 0;
        while steps.is_empty() && waited < 1_000 {
            (steps, waited) = (bench.wait(Duration::from_secs(1)), waited + 1);
        }
        assert_eq!(waited, seconds);
    }
}

#[test]
fn a_shortfall_cancels_the_download_of_a_ready_pool_and_evicts_as_many_as_it_needs() {
    let mut bench = Bench::new(&[], false);
    let pool =
        |id: &str| ReadyPool { snapshot_id: id.to_owned(), checkpoint: Some(checkpoint(id)), clones: 0 };
    bench.change(|plan| {
        (plan.pools, plan.assignments) = (["x", "y", "z"].map(pool).into(), vec![assignment("a")])
    });
    for _ in 0..2 {
        assert!(
            matches!(&bench.transfers[0].step, Step::Download(download) if download.headroom == Some(100))
        );
        bench.end_transfer(Ok(Outcome::Done));
        bench.run();
    }
    bench.measure(Shortfall { bytes: 5, urgent_bytes: 0 });
    assert!(bench.transfers[0].cancel.is_cancelled());
    assert!(matches!(&bench.run()[..], [Step::Verify(verify), Step::Evict(_)] if verify.reads_data));

    bench.end_transfer(Err(Fault::NoSpace("full".to_owned())));
    assert_eq!(bench.state.status().activities[3].transfer.as_ref().unwrap().error, "full");
}

#[test]
fn fuzz_volume_plans() {
    let copies = [record(&assignment("a")), record(&assignment("old"))];
    let plan = VolumePlan {
        assignments: vec![assignment("a"), with_head("b", "first")],
        pools: vec![ReadyPool {
            snapshot_id: "s".to_owned(),
            checkpoint: Some(checkpoint("base")),
            clones: 2,
        }],
        orders: vec![order(&copies[1], CopyAction::Salvage)],
        ..Bench::new(&[], false).plan
    };
    test_fuzz::fuzz!("volume plans", [plan.encode_to_vec()], |bytes: &[u8]| {
        let Ok(plan) = VolumePlan::decode(bytes) else { return false };
        let Bench { mut state, now, .. } = Bench::new(&copies, false);
        state.apply(CLUSTER, plan);
        state.start_steps(now + INTERVAL);
        true
    });
}

#[test]
fn a_machine_volume_is_checkpointed_only_when_it_is_detached() {
    let mut bench = Bench::new(&[], false);
    let kind = sandkeeper_proto::v1::VolumeKind::Machine.into();
    bench.change(|plan| plan.assignments.push(VolumeAssignment { kind, ..assignment("a") }));
    assert!(bench.mount("a", 1).unwrap().is_ok());
    assert!(bench.wait(INTERVAL * 2).is_empty());
    assert!(matches!(bench.detach()[..], [Step::Unmount(_), Step::Capture(_), Step::Upload(_)]));
}
