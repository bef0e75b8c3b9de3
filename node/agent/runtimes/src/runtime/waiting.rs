//! The starts in progress, and their cancellation.

use std::collections::HashMap;

use parking_lot::Mutex;
use sandkeeper_agent_base::spec::SandboxSpec;
use tokio_util::sync::CancellationToken;

/// The starts in progress, by sandbox id.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<HashMap<String, Start>>);

#[derive(Debug)]
struct Start {
    /// The image that it needs.
    image: String,
    /// What it is doing, for users.
    step: Option<&'static str>,
    given_up: CancellationToken,
}

/// Keeps a start registered until it is dropped.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    waiting: &'a Waiting,
    sandbox_id: String,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.waiting.0.lock().remove(&self.sandbox_id);
    }
}

impl Waiting {
    /// Registers a start that is about to begin, so that it can be given up.
    pub(super) fn announce(&self, spec: &SandboxSpec) {
        let start = || Start {
            image: spec.stored_image().to_owned(),
            step: None,
            given_up: CancellationToken::new(),
        };
        self.0.lock().entry(spec.sandbox_id.clone()).or_insert_with(start);
    }

    /// Registers a start that begins now.
    pub(super) fn enter(&self, spec: &SandboxSpec) -> Entry<'_> {
        self.announce(spec);
        Entry { waiting: self, sandbox_id: spec.sandbox_id.clone() }
    }

    /// Cancels the waits of a start.
    pub(super) fn give_up(&self, sandbox_id: &str) {
        if let Some(start) = self.0.lock().get(sandbox_id) {
            start.given_up.cancel();
        }
    }

    /// The image that a start needs.
    pub(super) fn image(&self, sandbox_id: &str) -> Option<String> {
        Some(self.0.lock().get(sandbox_id)?.image.clone())
    }

    /// Records that a start needs another image than its spec names.
    pub(super) fn set_image(&self, sandbox_id: &str, image: &str) {
        if let Some(start) = self.0.lock().get_mut(sandbox_id) {
            image.clone_into(&mut start.image);
        }
    }

    /// The step that a start is in, if it has named one.
    pub(super) fn step(&self, sandbox_id: &str) -> Option<&'static str> {
        self.0.lock().get(sandbox_id)?.step
    }

    /// Like [`Self::unless_given_up`], and names the step meanwhile.
    pub(super) async fn during<T>(
        &self,
        sandbox_id: &str,
        step: &'static str,
        wait: impl Future<Output = T>,
    ) -> Option<T> {
        let set = |step| {
            if let Some(start) = self.0.lock().get_mut(sandbox_id) {
                start.step = step;
            }
        };
        set(Some(step));
        let result = self.unless_given_up(sandbox_id, wait).await;
        set(None);
        result
    }

    /// The result of `wait`. `None`: the start was given up.
    pub(super) async fn unless_given_up<T>(
        &self,
        sandbox_id: &str,
        wait: impl Future<Output = T>,
    ) -> Option<T> {
        let entered = self.0.lock().get(sandbox_id).map(|start| start.given_up.clone());
        entered.unwrap_or_default().run_until_cancelled(wait).await
    }
}
