//! The calls of `mount` and `release`, and the steps that a mount needs.

use sandkeeper_proto::v1::{CopyAction, VolumeAssignment};

use super::state::{Access, Grant, LocalCopy, Plan, Scope, State, User, Waiter};
use crate::error::MountError;
use crate::image_id::image_of;
use crate::record::{Record, is_marked, reference};
use crate::step::{Download, Key, Mounted, Source, Step};

impl State {
    /// Registers a call of `mount` and returns its ticket.
    pub(crate) fn add_waiter(&mut self, volume_id: &str, attachment: i64, access: Access) -> u64 {
        self.scope.add(volume_id);
        self.next_waiter += 1;
        let waiter = Waiter { volume_id: volume_id.to_owned(), attachment, access, result: None };
        self.waiters.insert(self.next_waiter, waiter);
        // A new call gets a new attempt, whatever an earlier call found.
        self.failures.remove(&Key::Attach(volume_id.to_owned()));
        let assignment = self.plan.as_ref().and_then(|plan| plan.assignments.get(volume_id));
        if let Some(head) = assignment.and_then(|assignment| assignment.head.as_ref()) {
            self.failures.remove(&Key::Download(image_of(head)));
        }
        self.reject_waiters();
        self.next_waiter
    }

    pub(crate) fn remove_waiter(&mut self, ticket: u64) {
        self.waiters.remove(&ticket);
    }

    /// Takes the result of a call. After a success, the copy is in use until it is released.
    pub(crate) fn take_result(&mut self, ticket: u64) -> Option<Result<Mounted, MountError>> {
        let result = self.waiters.get_mut(&ticket)?.result.take()?;
        self.waiters.remove(&ticket);
        Some(result.map(|Grant { copy_id, mounted }| {
            self.copies.entry(copy_id).and_modify(|copy| copy.user = User::Sandbox);
            mounted
        }))
    }

    pub(crate) fn release(&mut self, volume_id: &str, attachment: i64) {
        self.scope.add(volume_id);
        for id in self.copy_ids.get(volume_id).into_iter().flatten() {
            if let Some(copy) = self.copies.get_mut(id).filter(|copy| copy.record.attachment == attachment) {
                copy.user = User::None;
            }
        }
    }

    /// Releases the copies that were found mounted, except those that the runtime still uses.
    pub(crate) fn recovered(&mut self, in_use: &[(String, i64)]) {
        self.scope = Scope::All;
        for copy in self.copies.values_mut().filter(|copy| copy.user == User::Unknown) {
            let Record { volume_id, attachment, .. } = &copy.record;
            let is_used = in_use
                .iter()
                .any(|(used_id, used_attachment)| used_id == volume_id && used_attachment == attachment);
            copy.user = if is_used { User::Sandbox } else { User::None };
        }
    }

    /// Fails the calls that the plan does not allow.
    pub(super) fn reject_waiters(&mut self) {
        let waiters = self.waiters.iter().filter(|(_, waiter)| !matches!(waiter.result, Some(Err(_))));
        let rejected: Vec<_> =
            waiters.filter_map(|(id, waiter)| Some((*id, self.rejection(waiter)?))).collect();
        for (ticket, error) in rejected {
            self.waiters.entry(ticket).and_modify(|waiter| waiter.result = Some(Err(error)));
        }
    }

    fn rejection(&self, waiter: &Waiter) -> Option<MountError> {
        if self.stopping {
            return Some(MountError::Machine("the agent is shutting down".to_owned()));
        }
        let assignment = self.plan.as_ref()?.assignments.get(&waiter.volume_id);
        let Some(assignment) =
            assignment.filter(|found| found.attachment == waiter.attachment && !found.detached)
        else {
            let id = &waiter.volume_id;
            return Some(MountError::NotAttached(format!(
                "volume {id} is no longer attached to this sandbox"
            )));
        };
        let wrong_access = || self.wrong_access(assignment, waiter.access);
        let copy = self.copy_for(assignment);
        Self::missing_copy(assignment, copy)
            .or_else(|| Self::stale_copy(assignment, copy))
            .or_else(wrong_access)
            .map(MountError::Volume)
    }

    fn wrong_access(&self, assignment: &VolumeAssignment, access: Access) -> Option<String> {
        let name = &assignment.name;
        let is_marked =
            is_marked(assignment) || self.copy_for(assignment).is_some_and(|copy| copy.record.vm_written);
        match access {
            Access::Mount if is_marked => {
                Some(format!("a virtual machine has used volume {name}, so only virtual machines can use it"))
            }
            Access::Raw if !is_marked => {
                Some(format!("the leader has not assigned volume {name} to a virtual machine"))
            }
            Access::Mount | Access::Raw => None,
        }
    }

    /// The error for an assignment whose data should be on this agent and is not.
    pub(super) fn missing_copy(assignment: &VolumeAssignment, copy: Option<&LocalCopy>) -> Option<String> {
        (assignment.copy_expected && copy.is_none()).then(|| {
            format!(
                "the data of volume {name} is missing from its agent's disk; restore the agent's data directory, \
                 or run `sandkeeper volume unpin {name}` to continue from the last checkpoint",
                name = assignment.name
            )
        })
    }

    /// The error for an assignment whose copy is older than its head.
    pub(super) fn stale_copy(assignment: &VolumeAssignment, copy: Option<&LocalCopy>) -> Option<String> {
        copy.filter(|copy| copy.record.is_stale).map(|_| {
            format!(
                "the agent's copy of volume {name} is older than its last checkpoint; start again to continue from that \
                 checkpoint, after `sandkeeper volume unpin {name}` if the volume stays pinned",
                name = assignment.name
            )
        })
    }

    /// Whether a start of the copy's volume is due and can save its download, or part of it, by using this copy.
    pub(super) fn helps_start(&self, plan: &Plan, record: &Record) -> bool {
        let assignment = plan.assignments.get(&record.volume_id);
        assignment
            .is_some_and(|found| !found.detached && found.head.is_some() && self.copy_for(found).is_none())
    }

    /// The next step towards mounting an assignment. `None` while an earlier attachment uses the copy.
    pub(super) fn mount_step(&self, plan: &Plan, assignment: &VolumeAssignment) -> Option<Step> {
        let Some(copy) = self.copy_for(assignment) else {
            return Some(self.create_step(plan, assignment));
        };
        let mut record = copy.record.clone();
        let gets_mark = is_marked(assignment) && !record.vm_written;
        if self.is_in_use(copy) {
            return (record.attachment == assignment.attachment && !gets_mark).then_some(Step::Mount(record));
        }
        // For a marked copy, the unmount proves that the previous virtual machine has ended.
        let must_unmount = record.size_bytes < assignment.size_bytes || copy.has_failed;
        if copy.mounted && (must_unmount || gets_mark || record.vm_written) {
            return Some(Step::Unmount(record));
        }
        record.vm_written |= gets_mark;
        record.attachment = assignment.attachment;
        record.size_bytes = record.size_bytes.max(assignment.size_bytes);
        Some(Step::Mount(record))
    }

    /// Creates a copy from the cheapest local source, or else downloads the head.
    fn create_step(&self, plan: &Plan, assignment: &VolumeAssignment) -> Step {
        let create = |source| Step::Create(Record::new(&plan.cluster_id, assignment), source);
        let Some(head) = &assignment.head else {
            return create(Source::Empty);
        };
        let older = || self.copies_of(&assignment.volume_id);
        let is_reusable = |copy: &&LocalCopy| {
            copy.record.matches_head(assignment)
                && !copy.mounted
                && plan.order_for(copy) != Some(CopyAction::Salvage)
        };
        if let Some(copy) = older().find(is_reusable) {
            return create(Source::Copy(copy.record.copy_id));
        }
        if let Some(clones) = self.images.get(&image_of(head)) {
            return create(
                clones.last().cloned().map_or_else(|| Source::Image(image_of(head)), Source::Clone),
            );
        }
        let base = older().filter(|copy| !copy.mounted).max_by_key(|copy| copy.record.pin);
        let base = base.map(|copy| copy.record.copy_id);
        let namespace = Some(assignment.namespace.clone());
        Step::Download(Download { namespace, checkpoint: reference(head), base, headroom: None })
    }
}
