//! The local images from which a checkpoint is repaired.

use anyhow::Result;

use super::layout::Host;
use crate::image_id::{image_id, image_of};
use crate::record::Record;
use crate::step::Repair;
use crate::temp_file::TempFile;

/// Clones of images. Unlike their originals, they are neither written nor evicted during the repair.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// A clone that has exactly the checkpoint's data.
    pub exact: Option<TempFile>,
    /// These may have some of its blocks.
    pub others: Vec<TempFile>,
}

enum Origin<'a> {
    Checkpoint(&'a String),
    Copy(&'a Record),
}

impl Host {
    pub(crate) fn repair_sources(&self, repair: &Repair) -> Result<Sources> {
        let wanted = &image_of(&repair.checkpoint);
        // A mount clears `matches` in the stored record before the image can change.
        let is_exact = |copy: &Record| {
            let stored =
                std::fs::read(self.record(copy.copy_id)).ok().and_then(|bytes| Record::decode(&bytes).ok());
            stored.and_then(|record| record.matches).is_some_and(|matches| image_id(&matches) == *wanted)
        };
        let images = repair.images.iter().map(|id| (self.checkpoint_image(id), Origin::Checkpoint(id)));
        let copies = repair.copies.iter().map(|copy| (self.image(copy.copy_id), Origin::Copy(copy)));
        let mut sources = Sources::default();
        for (image, origin) in images.chain(copies) {
            let clone = self.temp_file();
            match self.reflink(&image, clone.path()) {
                // It was evicted after the repair was planned.
                Err(_) if !image.try_exists()? => continue,
                cloned => cloned?,
            }
            let has_wanted_data = || match origin {
                Origin::Checkpoint(id) => id == wanted,
                Origin::Copy(copy) => is_exact(copy),
            };
            if sources.exact.is_none() && has_wanted_data() {
                sources.exact = Some(clone);
            } else {
                sources.others.push(clone);
            }
        }
        Ok(sources)
    }
}
