//! Events that follow from every change of a sandbox: its volumes follow its allocations, its job or build fails with
//! it, and a stop completes.
//!
//! They are added in one place, so no decision can release a generation and leave its volumes attached.

use sandkeeper_failpoints::{Bug, planted};

use super::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::fleet::capabilities::Capabilities;
use crate::state::{Phase, Sandbox, Volume};
use crate::values::ids::AgentId;
use crate::volume::{VolumeEvent, VolumeId, VolumeKind, VolumeSubject};

impl Draft {
    /// Adds what follows from the last event about a sandbox. `sandbox` may be an older record of it.
    pub(crate) fn push_consequences(&mut self, cause: &Cause, sandbox: &Sandbox) {
        for mount in sandbox.spec.template.mounts() {
            self.follow_holder(&mut cause.consequence(), sandbox, &mount.volume);
        }
        self.fail_job_with_sandbox(cause, &sandbox.id);
        self.fail_build_with_sandbox(cause, &sandbox.id);
        if self.state.count_in(Phase::Stopping) > 0
            && let Some(now) = self.state.sandbox(&sandbox.id)
            && now.status.phase == Phase::Stopping
            && now.status.held.is_empty()
        {
            let reason = now.status.reason.clone();
            self.push_sandbox(&mut cause.consequence(), sandbox, EventKind::SandboxStopped, reason);
        }
    }

    /// Attaches a volume to the oldest unreleased generation of its holder. The next generation therefore gets the
    /// volume only when the previous one is proven gone. A home or disk is deleted with its sandbox.
    fn follow_holder(&mut self, cause: &mut Cause, sandbox: &Sandbox, id: &VolumeId) {
        let is_own_or_free =
            |volume: &&Volume| volume.holder.as_ref().is_none_or(|holder| *holder == sandbox.id);
        let Some(volume) = self.state.volume(id).filter(is_own_or_free) else { return };
        let attached = volume.attached;
        let kind = volume.name.kind;
        let now = self.state.sandbox(&sandbox.id);
        let is_gone = now.is_none();
        let writer = now.and_then(|now| now.status.held.iter().min_by_key(|held| held.generation)).cloned();
        let holder = Some(sandbox);
        let has_new_writer = attached != writer.as_ref().map(|held| held.generation);
        if let Some(generation) = attached.filter(|_| has_new_writer) {
            self.push_volume(cause, id, holder, None, VolumeEvent::Detached { generation }, "");
        }
        if kind == VolumeKind::Machine && !is_gone {
            self.follow_machine(cause, sandbox, has_new_writer && attached.is_some());
        }
        if has_new_writer {
            if let Some(held) = writer {
                let event = VolumeEvent::Attached { generation: held.generation };
                self.push_volume(cause, id, holder, Some(held.agent), event, "");
            } else if planted(Bug::UnpinnedBeforeUpload) {
                self.push_volume(cause, id, holder, None, VolumeEvent::Unpinned, "");
            }
        }
        if is_gone && kind != VolumeKind::Named {
            self.push_volume(cause, id, holder, None, VolumeEvent::Deleted, "its sandbox is gone");
        }
    }

    /// Empties a detached machine volume that has neither memory nor files to continue from, so that it is never uploaded.
    fn follow_machine(&mut self, cause: &mut Cause, sandbox: &Sandbox, was_attached: bool) {
        let Some(volume) = self.state.machine_volume(sandbox) else { return };
        // A sandbox that has run on an older agent restarts as it always has, instead of waiting for an upgrade.
        let has_run = volume.is_ahead_of_store()
            && !self
                .state
                .sandbox(&sandbox.id)
                .is_some_and(|now| now.status.phase == Phase::Failed && now.status.running_since.is_none());
        let agent =
            volume.pinned_to().and_then(|agent| self.state.agent(agent)).filter(|_| was_attached && has_run);
        let has_files = self.state.volume_with_root(sandbox).is_some()
            && agent.is_none_or(|agent| agent.spec.has_feature(Capabilities::KEEP_FILES));
        let is_needed = volume.attached.is_some() || volume.memory.is_some() || has_files;
        if !is_needed && (volume.pin.is_some() || volume.head.is_some()) {
            let id = volume.id;
            self.push_volume(cause, &id, Some(sandbox), None, VolumeEvent::Emptied, "");
        }
    }

    /// Makes the next generation of a sandbox start from its image, without saved memory. Only a caller's command or
    /// policy may lead here. An event about the sandbox must follow.
    pub(crate) fn discard_files(&mut self, cause: &Cause, sandbox: &Sandbox, reason: &str) {
        self.discard_memory(cause, sandbox, reason);
        let cause = &mut cause.consequence();
        if let Some(id) = self.state.volume_with_root(sandbox).map(|volume| volume.id) {
            self.push_volume(cause, &id, Some(sandbox), None, VolumeEvent::FilesDiscarded, reason);
        }
        let spec = &sandbox.spec.template;
        self.set_layer(cause, sandbox, None, reason);
        // The fork of a nesting container has its own image as its kept files, and keeps that.
        let has_only_layer = spec.layer.is_some() && spec.kept_files.is_none();
        if has_only_layer || spec.root_image() != spec.cluster_image.as_deref() {
            self.push_sandbox(
                cause,
                sandbox,
                EventKind::SandboxFilesKept(None),
                "its kept files are discarded",
            );
        }
    }

    /// Makes the next generation of a sandbox boot, if it has saved memory. An event about the sandbox must follow.
    pub(crate) fn discard_memory(&mut self, cause: &Cause, sandbox: &Sandbox, reason: &str) {
        if let Some(volume) = self.state.machine_volume(sandbox).filter(|volume| volume.memory.is_some()) {
            let id = volume.id;
            let event = VolumeEvent::MemoryDiscarded;
            self.push_volume(&mut cause.consequence(), &id, Some(sandbox), None, event, reason);
        }
    }

    /// Adds an event about an existing volume. `agent` defaults to the one to which it is pinned.
    pub(crate) fn push_volume(
        &mut self,
        cause: &mut Cause,
        id: &VolumeId,
        holder: Option<&Sandbox>,
        agent: Option<AgentId>,
        event: VolumeEvent,
        reason: impl Into<String>,
    ) {
        let volume = self.state.volume(id).expect("a decision looks a volume up before it changes it");
        let subject = Subject {
            sandbox: holder.map(|holder| (holder.id.clone(), holder.spec.name.clone())),
            agent: agent.or_else(|| volume.pinned_to().cloned()),
            ..Subject::of_volume(VolumeSubject::Volume(*id, volume.name.clone()))
        };
        self.push(cause, subject, volume.revision, EventKind::Volume(Box::new(event)), reason.into());
    }
}
