//! Records in each event who owns its subject.

use crate::access::{AccessEvent, SshEvent};
use crate::draft::Draft;
use crate::event::{Event, EventKind};
use crate::spec::SandboxSpec;
use crate::values::owner::Owner;
use crate::volume::{SnapshotEvent, VolumeSubject};

impl Draft {
    /// Makes the caller the owner of a new sandbox. A warm instance has none until it is claimed.
    pub(crate) fn assign_owner(&self, spec: &mut SandboxSpec) {
        let owner = self.owner.as_ref().filter(|_| !spec.template.is_warm());
        if spec.template.owner.as_ref() != owner {
            spec.template_mut().owner = owner.cloned();
        }
    }

    /// Fills in the owners of the events from this index on, which are not applied yet.
    pub(super) fn record_owners(&mut self, first: usize) {
        // The event that allocates a new sandbox is added together with the one that creates it.
        let mut of_new_sandbox = None;
        for index in first..self.events.len() {
            let event = &self.events[index];
            if let EventKind::SandboxCreated(created) = &event.kind {
                of_new_sandbox.clone_from(&created.spec.template.owner);
            }
            self.events[index].header.subject.owner = self.owner_in(event, of_new_sandbox.as_ref()).cloned();
        }
    }

    fn owner_in<'a>(&'a self, event: &'a Event, of_new_sandbox: Option<&'a Owner>) -> Option<&'a Owner> {
        let state = self.state();
        let subject = &event.header.subject;
        match &event.kind {
            EventKind::OwnerChanged => return subject.owner.as_ref(),
            EventKind::SandboxClaimed(claim) => return claim.spec.template.owner.as_ref(),
            // A snapshot has the data of its volume, whoever takes it.
            EventKind::VolumeSnapshot(change) if let SnapshotEvent::Created { origin, .. } = &**change => {
                return state.volume(&origin.volume)?.owner.as_ref().or(self.owner.as_ref());
            }
            EventKind::Access(change) => {
                return match &**change {
                    AccessEvent::Ssh(SshEvent::KeyAdded(key)) => key.owner.as_ref(),
                    AccessEvent::Ssh(SshEvent::KeyRemoved { id, .. }) => state.ssh().key(*id)?.owner.as_ref(),
                    _ => None,
                };
            }
            _ => {}
        }
        let of_sandbox = subject.sandbox.as_ref().and_then(|(id, _)| match state.sandbox(id) {
            Some(sandbox) => sandbox.owner(),
            None => state.job(id).map_or(of_new_sandbox, |job| job.owner.as_ref()),
        });
        of_sandbox.or_else(|| match subject.volume.as_deref()? {
            VolumeSubject::Volume(id, _) => {
                state.volume(id).map_or(self.owner.as_ref(), |volume| volume.owner.as_ref())
            }
            VolumeSubject::Snapshot(id, _) => state.volume_snapshot(id)?.owner.as_ref(),
        })
    }
}
