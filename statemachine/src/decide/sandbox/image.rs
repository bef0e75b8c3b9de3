//! Giving a sandbox another image.
//!
//! The files that a container has written lie on top of its image, so they cannot move to another one. Its home and its
//! named volumes can.

use crate::draft::{Cause, Draft};
use crate::event::ImageChange;
use crate::limits::MAX_TEXT_BYTES;
use crate::rejection::Rejection;
use crate::state::{Phase, Sandbox, Volume};
use crate::volume::{VolumeEvent, VolumeKind};

impl Draft {
    /// The change to record when a caller asks for this one. None: the sandbox has that image.
    pub(in crate::decide) fn new_image(
        &self,
        sandbox: &Sandbox,
        asked: &ImageChange,
    ) -> Result<Option<Box<ImageChange>>, Rejection> {
        if asked.image.trim().is_empty() || asked.image.len() > MAX_TEXT_BYTES {
            return Err(Rejection::invalid("image", format!("must have 1 to {MAX_TEXT_BYTES} bytes")));
        }
        let state = self.state();
        let name = &sandbox.spec.name;
        let old = &sandbox.spec.template;
        let cluster_image = state.resolve_image(&name.namespace, &asked.image);
        let image = asked
            .pulled
            .as_ref()
            .map_or_else(|| asked.image.clone(), |digest| format!("{}@{digest}", asked.image));
        if old.image == image && old.cluster_image == cluster_image {
            return Ok(None);
        }
        let change = ImageChange { image, pulled: None, cluster_image, discard_files: asked.discard_files };
        let shape = change.applied_to(old).shape();
        let why = if old.is_one_off() {
            "it runs a job or a build".to_owned()
        } else if old.image.is_empty() {
            "it has no image; create another sandbox".to_owned()
        } else if !state.agents().any(|agent| agent.spec.could_run(&shape)) {
            "no agent of its pool can run that image; see `sandkeeper agents list`".to_owned()
        } else if let Some(kept) = self.kept_on_image(sandbox).filter(|_| !asked.discard_files) {
            format!(
                "that would discard {kept}; copy what you need to its home or to a volume, and add --discard-files"
            )
        } else if self.disk_of_sandbox(sandbox).is_some_and(|disk| disk.pin.is_some()) {
            "its disk is in use; stop it, wait for the disk's final checkpoint, and try again".to_owned()
        } else {
            return Ok(Some(Box::new(change)));
        };
        Err(Rejection::FailedPrecondition(format!("cannot change the image of {name}: {why}")))
    }

    /// Describes the data that a sandbox was asked to keep, and would lose if its image changed.
    fn kept_on_image(&self, sandbox: &Sandbox) -> Option<&'static str> {
        let state = self.state();
        if self.disk_of_sandbox(sandbox).is_some() {
            Some("all files on its disk")
        } else if state.has_kept_files(sandbox)
            || (sandbox.spec.template.options().keeps_files() && sandbox.status.ever_ran)
        {
            Some("the files that it has kept outside its volumes")
        } else if state.saved_memory(sandbox).is_some()
            || sandbox.status.is_suspended() && !sandbox.status.idle_timed_out()
        {
            Some("its suspended processes, and its files outside its volumes")
        } else {
            None
        }
    }

    fn disk_of_sandbox(&self, sandbox: &Sandbox) -> Option<&Volume> {
        let disk = sandbox.spec.template.mounts().iter().find(|mount| mount.kind == VolumeKind::Disk)?;
        self.state().volume(&disk.volume)
    }

    /// Discards all that depends on the image that `sandbox` had before an update.
    pub(in crate::decide) fn discard_image_state(&mut self, cause: &Cause, sandbox: &Sandbox, reason: &str) {
        self.invalidate_memory(cause, sandbox, reason);
        self.discard_files(cause, sandbox, reason);
        // Otherwise a stop could still keep the layer that an exit has left.
        if sandbox.status.phase == Phase::Failed && self.state().can_keep_layer(sandbox) {
            self.lose_files(cause, sandbox, reason);
        }
        if let Some(id) = self.disk_of_sandbox(sandbox).map(|disk| disk.id) {
            self.push_volume(
                &mut cause.consequence(),
                &id,
                Some(sandbox),
                None,
                VolumeEvent::Emptied,
                reason,
            );
        }
        self.push_consequences(cause, sandbox);
    }
}
