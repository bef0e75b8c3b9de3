//! The runtime class of a sandbox, and the label that stands for it.
//!
//! Before cluster version 4 only the label existed. From then on the label sets the class once, at creation or when the
//! cluster is upgraded, and relabelling changes nothing.

use crate::rejection::Rejection;
use crate::spec::{RUNTIME_CLASS_LABEL, SandboxSpec};
use crate::state::{Hashed, Sandbox, State};
use crate::values::text_map::Labels;
use crate::version::TAGGED_FIELDS_SINCE;

/// The spec with the class that its labels name, if they name one. The label means nothing without an image.
fn with_labelled_class(spec: &SandboxSpec, labels: &Labels) -> Option<SandboxSpec> {
    let class = labels.get(RUNTIME_CLASS_LABEL).filter(|_| !spec.template.image.is_empty())?;
    let mut spec = spec.clone();
    spec.template_mut().runtime_class = Some(class.into());
    Some(spec)
}

impl State {
    fn records_runtime_classes(&self) -> bool {
        self.cluster_version() >= TAGGED_FIELDS_SINCE
    }

    /// The spec to record for a new sandbox.
    pub(crate) fn resolve_runtime_class(
        &self,
        spec: &SandboxSpec,
        labels: &Labels,
    ) -> Result<SandboxSpec, Rejection> {
        match (&spec.template.runtime_class, labels.get(RUNTIME_CLASS_LABEL)) {
            (Some(class), Some(label)) if class != label => Err(Rejection::invalid(
                "runtime_class",
                format!(
                    "is {class:?}, but the label {RUNTIME_CLASS_LABEL} is {label:?}; set only one of them"
                ),
            )),
            (None, Some(_)) if self.records_runtime_classes() => {
                Ok(with_labelled_class(spec, labels).unwrap_or_else(|| spec.clone()))
            }
            _ => Ok(spec.clone()),
        }
    }

    /// Fixes the class of every sandbox that has the label. Part of applying the upgrade to version 4, so it must never
    /// change.
    pub(crate) fn record_labelled_classes(&mut self) {
        for (id, sandbox) in &self.sandboxes.clone() {
            if let Some(spec) = with_labelled_class(&sandbox.spec, &sandbox.status.labels) {
                // The class is part of the shape, by which waiting sandboxes are indexed.
                self.remove_sandbox(id);
                let mut sandbox = sandbox.clone();
                sandbox.record_mut().spec = Hashed::new(spec);
                self.intern(sandbox.record_mut());
                self.put_sandbox(sandbox);
            }
        }
    }

    /// The labels to send to a sandbox's agent. Agents of every version read the runtime class from them.
    pub fn labels_for_agent(&self, sandbox: &Sandbox) -> Labels {
        let labels = &sandbox.status.labels;
        let class = sandbox.spec.template.runtime_class.as_deref();
        if !self.records_runtime_classes() || labels.get(RUNTIME_CLASS_LABEL) == class {
            return labels.clone();
        }
        let others = labels.iter().filter(|(key, _)| *key != RUNTIME_CLASS_LABEL);
        others.chain(class.map(|class| (RUNTIME_CLASS_LABEL, class))).collect()
    }
}
