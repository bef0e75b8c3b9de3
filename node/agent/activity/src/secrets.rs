//! The values that must stay out of each sandbox's activity.
//!
//! Those of a create are also in `DATA/activity/<sandbox_id>.secrets` until the sandbox is removed, because its log is
//! copied then, and the agent may have restarted. Those that come with tasks include named secrets, and stay in memory.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_redaction::Redactor;

/// The extension of the files.
pub(super) const EXTENSION: &str = "secrets";

/// By sandbox id.
#[derive(Clone, Debug, Default)]
pub(super) struct Secrets(Arc<Mutex<HashMap<String, Known>>>);

#[derive(Debug, Default)]
struct Known {
    of_create: Redactor,
    of_last_task: Redactor,
}

impl Secrets {
    /// Remembers the secrets of a create, and returns the content of its file, if it needs one.
    pub(super) fn begin(&self, spec: &SandboxSpec) -> Option<Vec<u8>> {
        let mut known = Known::default();
        known.of_create.add_secrets(spec.secret_envs.values());
        known.of_create.add_variables(&spec.envs);
        let values: Vec<_> = known.of_create.values().collect();
        let content = serde_json::to_vec(&values).ok().filter(|_| !values.is_empty())?;
        self.0.lock().insert(spec.sandbox_id.clone(), known);
        Some(content)
    }

    /// Blocks.
    pub(super) fn store(path: &Path, content: &[u8]) -> Result<(), FileFault> {
        // The log outlasts a reboot.
        files::replace(path, content, Durability::Durable)
    }

    /// Blocks.
    pub(super) fn load(&self, sandbox_id: &str, path: &Path) -> std::io::Result<()> {
        let values: Vec<String> = serde_json::from_slice(&std::fs::read(path)?)?;
        self.0.lock().entry(sandbox_id.to_owned()).or_default().of_create.add_secrets(&values);
        Ok(())
    }

    /// Remembers what a control node has sent with a task. A node without the key sends nothing.
    pub(super) fn update(&self, sandbox_id: &str, secrets: Redactor) {
        if secrets != Redactor::default() {
            self.0.lock().entry(sandbox_id.to_owned()).or_default().of_last_task = secrets;
        }
    }

    pub(super) fn redactor(&self, sandbox_id: &str) -> Redactor {
        let mut redactor = Redactor::default();
        if let Some(known) = self.0.lock().get(sandbox_id) {
            redactor.merge(&known.of_create);
            redactor.merge(&known.of_last_task);
        }
        redactor
    }

    pub(super) fn contains(&self, sandbox_id: &str) -> bool {
        self.0.lock().contains_key(sandbox_id)
    }

    pub(super) fn forget(&self, sandbox_id: &str) {
        self.0.lock().remove(sandbox_id);
    }
}
