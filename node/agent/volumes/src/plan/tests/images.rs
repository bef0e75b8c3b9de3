//! Which checkpoints may use a cached image.

use sandkeeper_proto::v1::RepairOrder;
use uuid::Uuid;

use super::*;
use crate::image_id::image_of;

/// All of these checkpoints claim the same digest.
fn written_by(cluster: u128, owner: u128, sequence: u64) -> Checkpoint {
    let [cluster, owner] = [cluster, owner].map(Uuid::from_u128);
    let name = format!("clusters/{cluster}/volumes/{owner}/{sequence}-00000000000000aa/manifest");
    Checkpoint { name, ..checkpoint("cached") }
}

#[test]
fn an_image_starts_and_repairs_only_its_own_checkpoint() {
    let cached = written_by(1, 1, 1);
    let cases = [
        (cached.clone(), true),
        (written_by(2, 1, 1), true),
        (written_by(1, 2, 1), false),
        (written_by(1, 1, 2), false),
    ];
    // Release 0.2.0 names an image by its digest.
    for image in [image_of(&cached), cached.digest.clone()] {
        for (head, is_own) in cases.clone() {
            let copy = record(&VolumeAssignment { head: Some(cached.clone()), ..assignment("a") });
            let mut bench = Bench::new(&[copy], false);
            bench.state.images.insert(image.clone(), Vec::new());
            let steps = bench.change(|plan| {
                plan.repairs.push(RepairOrder { checkpoint: Some(head.clone()), ..RepairOrder::default() });
                plan.assignments.push(VolumeAssignment { head: Some(head), ..assignment("b") });
            });
            assert_eq!(bench.state.images.keys().cloned().collect::<Vec<_>>(), [image_of(&cached)]);
            assert_eq!(steps.iter().any(|step| matches!(step, Step::Repair(_))), is_own, "{steps:?}");
            assert_eq!(matches!(bench.mount("b", 1), Some(Ok(_))), is_own);
            let downloads = bench.transfers.iter().any(|running| matches!(running.step, Step::Download(_)));
            assert_eq!(downloads, !is_own);
        }
    }
}
