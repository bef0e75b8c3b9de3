//! Executes steps without images, for agents whose sandboxes are simulated.
//!
//! A checkpoint repeats the data of its parent, so a real volume that passes through such an agent loses nothing.

use sandkeeper_proto::v1::VolumePlan;
use sandkeeper_system::unix_time;

use crate::plan::Running;
use crate::step::{Capture, Fault, Mounted, Outcome, Snapshot, Step};
use crate::temp_file::TempFile;
use crate::transfer::Stores;

/// The capacity of a simulated agent that has no setting for it.
pub(crate) const DEFAULT_CAPACITY: u64 = 1 << 40;

/// Removes the repairs from a plan. An agent without data can make none.
pub(crate) fn drop_repairs(plan: &mut VolumePlan) {
    plan.repairs.clear();
    plan.assignments.iter_mut().for_each(|assignment| assignment.repair_id.clear());
}

fn is_parent(capture: &Capture) -> bool {
    capture.record.matches.is_some() && capture.record.matches == capture.purpose.parent
}

pub(crate) async fn execute(stores: &Stores, running: &Running) -> Result<Outcome, Fault> {
    Ok(match &running.step {
        Step::Open => Outcome::Opened(Vec::new()),
        Step::Mount(_) => {
            Outcome::Mounted { mounted: Mounted::default(), clean_at: Some(0), repaired: false }
        }
        Step::Capture(capture) if capture.clean_at.is_some() || is_parent(capture) => Outcome::Unchanged,
        Step::Capture(capture) => Outcome::Captured(Snapshot {
            time: unix_time::now_nanos(),
            used_bytes: capture.record.used_bytes,
            clean_at: capture.mounted.then_some(0),
            ..Snapshot::default()
        }),
        Step::Upload(upload) if upload.snapshot.is_parent => {
            Outcome::Uploaded { checkpoint: None, kept: false, parent_damage: None }
        }
        Step::Upload(upload) => {
            // A copy that is salvaged matches no recorded checkpoint, and only those are relayed.
            let unrecorded = upload.record.matches.as_ref().filter(|_| stores.relay.get().is_none());
            let parent = upload.purpose.parent.as_ref().or(unrecorded);
            let target = upload.target()?;
            let store = stores.open_marked(&running.store_url, &upload.purpose.cluster_id).await?;
            let stored = store.scoped(parent).republish(target, parent, upload.record.size_bytes).await?;
            Outcome::Uploaded { checkpoint: Some(upload.checkpoint(stored)), kept: true, parent_damage: None }
        }
        Step::Download(download) => {
            let store = stores.open(&running.store_url).await?.scoped(Some(&download.checkpoint));
            store.describe(&download.checkpoint).await?;
            Outcome::Done
        }
        Step::Prepare(_) => Outcome::Prepared(TempFile::default()),
        _ => Outcome::Done,
    })
}
