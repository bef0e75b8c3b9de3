//! Creates a batch of sandboxes atomically.

use std::collections::BTreeSet;

use crate::command::CreateSandbox;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::{MAX_BATCH_CREATES, MAX_DECISION_BYTES, Violation};
use crate::rejection::Rejection;
use crate::spec::Mode;
use crate::state::BatchSandbox;
use crate::values::ids::SandboxId;

/// The size reserved for a batch's last event, which lists all of its sandboxes. An id takes 17 bytes.
const CLOSING_BYTES: usize = 32 * MAX_BATCH_CREATES;

impl Draft {
    pub(in crate::decide) fn create_batch(
        &mut self,
        cause: &mut Cause,
        creates: &[CreateSandbox],
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        check_batch(creates)?;
        let create_all = |draft: &mut Self| draft.create_all(cause, creates, context);
        let rules = self.state().sandbox_rules(&creates[0].spec.name.namespace);
        let has_default_disk = rules.is_some_and(|rules| rules.effective_defaults().disk_bytes.is_some());
        // A container that saves its memory gets a machine volume without asking for one.
        let has_volumes = |create: &CreateSandbox| {
            create.volumes.is_some() || create.spec.template.options().saves_memory()
        };
        // The cheaper rollback undoes only creates and allocations. Volumes and evictions add other events.
        let sandboxes =
            if has_default_disk || self.state().has_warm_instances() || creates.iter().any(has_volumes) {
                self.attempt(create_all)?
            } else {
                self.attempt_creates(create_all)?
            };
        let at = self.state().revision();
        let first = sandboxes.first().and_then(|first| self.state().sandbox(&first.id));
        let revision = first.map_or(at, |first| first.status.queued);
        Ok(Outcome::Batch { sandboxes: sandboxes.into(), revision, at, duplicate: false })
    }

    fn create_all(
        &mut self,
        cause: &mut Cause,
        creates: &[CreateSandbox],
        context: &mut dyn DecisionContext,
    ) -> Result<Vec<BatchSandbox>, Rejection> {
        let most = MAX_DECISION_BYTES - CLOSING_BYTES;
        let before = self.encoded_bytes();
        let mut batch = Vec::with_capacity(creates.len());
        for (index, create) in creates.iter().enumerate() {
            let name = &create.spec.name;
            let refused = |why| match why {
                Rejection::Invalid(violations) => Rejection::Invalid(in_batch(index, violations)),
                why => Rejection::InBatch { index, name: name.clone(), why: Box::new(why) },
            };
            // The request is recorded by the batch's last event, which lists all sandboxes.
            let id = self.add_sandbox(&mut cause.consequence(), create, context).map_err(refused)?;
            let created = self.state().sandbox(&id).expect("the sandbox was just created").created;
            batch.push(BatchSandbox { id, name: name.name.clone(), created });
            let bytes = self.encoded_bytes() - before;
            if bytes > most {
                let text = format!(
                    "the first {} creates already take {bytes} bytes in the log, and the limit for a batch is {most}; \
                     split it into smaller batches",
                    batch.len()
                );
                return Err(Rejection::invalid("creates", text));
            }
        }
        let sandboxes: Vec<SandboxId> = batch.iter().map(|sandbox| sandbox.id.clone()).collect();
        self.push(cause, Subject::default(), 0, EventKind::BatchCreated { sandboxes }, String::new());
        Ok(batch)
    }
}

/// Converts the violations of one create into violations of the batch.
fn in_batch(index: usize, violations: Vec<Violation>) -> Vec<Violation> {
    let name =
        |found: Violation| Violation::new(format!("creates[{index}].{}", found.field), found.description);
    violations.into_iter().map(name).collect()
}

/// Checks the rules for the batch as a whole. Each create is checked separately later.
fn check_batch(creates: &[CreateSandbox]) -> Result<(), Rejection> {
    let mut violations = Vec::new();
    let mut violated = |field: String, text: &str| violations.push(Violation::new(field, text));
    if creates.is_empty() || creates.len() > MAX_BATCH_CREATES {
        let text = format!("must have 1 to {MAX_BATCH_CREATES} creates, has {}", creates.len());
        return Err(Rejection::invalid("creates", text));
    }
    let mut names = BTreeSet::new();
    let namespace = &creates[0].spec.name.namespace;
    for (index, create) in creates.iter().enumerate() {
        let name = &create.spec.name;
        if name.namespace != *namespace {
            violated(format!("creates[{index}].namespace"), "must be the same for every create in a batch");
        }
        if !names.insert(name) {
            violated(format!("creates[{index}].name"), "appears earlier in the batch");
        }
        if create.queue.is_some() {
            violated(
                format!("creates[{index}].queue_timeout"),
                "cannot be used in a batch; use wait_for_capacity",
            );
        }
        if create.from_template.is_some() {
            let text = "a create from a template is STRONG, which a batch does not support; create the sandboxes one by \
                 one or in a stream";
            violated(format!("creates[{index}].template"), text);
        } else if create.spec.mode == Mode::Strong {
            let text = "a batch is atomic and does not support STRONG; use FAST and wait for the sandboxes, or create \
                 them one by one";
            violated(format!("creates[{index}].mode"), text);
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(Rejection::Invalid(violations)) }
}
