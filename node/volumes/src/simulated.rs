//! Executes steps without images, for agents whose sandboxes are simulated.
//!
//! A checkpoint repeats the data of its parent, so a real volume that passes through such an agent loses nothing.

use std::time::SystemTime;

use crate::plan::Running;
use crate::step::{Fault, Mounted, Outcome, Snapshot, Step};
use crate::temp_file::TempFile;
use crate::transfer::{Stores, unix_nanos};

/// The capacity of a simulated agent that has no setting for it.
pub(crate) const DEFAULT_CAPACITY: u64 = 1 << 40;

pub(crate) async fn execute(stores: &Stores, running: &Running) -> Result<Outcome, Fault> {
    Ok(match &running.step {
        Step::Open => Outcome::Opened(Vec::new()),
        Step::Mount(_) => {
            Outcome::Mounted { mounted: Mounted::default(), clean_at: Some(0), repaired: false }
        }
        Step::Capture(capture) if capture.clean_at.is_some() => Outcome::Unchanged,
        Step::Capture(capture) => Outcome::Captured(Snapshot {
            time: unix_nanos(SystemTime::now()),
            used_bytes: capture.record.used_bytes,
            clean_at: capture.mounted.then_some(0),
            ..Snapshot::default()
        }),
        Step::Upload(upload) => {
            let parent = upload.purpose.parent.as_ref().or(upload.record.matches.as_ref());
            let target = upload.target()?;
            let store = stores.for_upload(&running.store_url, target).await?;
            let stored = store.republish(target, parent, upload.record.size_bytes).await?;
            Outcome::Uploaded { checkpoint: Some(upload.checkpoint(stored)), kept: true }
        }
        Step::Download(download) => {
            stores.get(&running.store_url).await?.describe(&download.checkpoint).await?;
            Outcome::Done
        }
        Step::Prepare(_) => Outcome::Prepared(TempFile::default()),
        _ => Outcome::Done,
    })
}
