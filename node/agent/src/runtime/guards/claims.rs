//! Which ids sandboxes have: what bears another one is left over.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::runtime::CreateError;

/// From the start of a sandbox until nothing of it is left, its id is claimed.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Claims {
    ids: Mutex<BTreeMap<String, Holder>>,
    released: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Sandbox,
    /// What was left of an earlier one is being removed.
    Janitor,
}

/// The janitor's claim to what is left over. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct LeftOver<'a> {
    claims: &'a Claims,
    id: &'a str,
}

impl Claims {
    /// Claims the id for a sandbox. Waits while something of an earlier one is being removed.
    pub(in crate::runtime) async fn take(&self, id: &str) {
        loop {
            let released = self.released.notified();
            {
                let mut ids = self.ids();
                if ids.get(id) != Some(&Holder::Janitor) {
                    ids.insert(id.to_owned(), Holder::Sandbox);
                    return;
                }
            }
            released.await;
        }
    }

    /// Claims the id while a sandbox is made, and from then on, unless nothing has come of it.
    pub(in crate::runtime) async fn while_made(
        &self,
        id: &str,
        create: impl Future<Output = Result<(), CreateError>>,
    ) -> Result<(), CreateError> {
        self.take(id).await;
        let created = create.await;
        if let Err(CreateError::Start(_) | CreateError::Here(_)) = created {
            self.release(id);
        }
        created
    }

    /// Nothing of the sandbox is left.
    pub(in crate::runtime) fn release(&self, id: &str) {
        self.ids().remove(id);
        self.released.notify_waiters();
    }

    /// Claims what bears this id, if no sandbox has it.
    pub(super) fn left_over<'a>(&'a self, id: &'a str) -> Option<LeftOver<'a>> {
        let mut ids = self.ids();
        if ids.contains_key(id) {
            return None;
        }
        ids.insert(id.to_owned(), Holder::Janitor);
        Some(LeftOver { claims: self, id })
    }

    fn ids(&self) -> MutexGuard<'_, BTreeMap<String, Holder>> {
        self.ids.lock()
    }
}

impl Drop for LeftOver<'_> {
    fn drop(&mut self) {
        self.claims.release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sandbox_waits_for_the_janitor_and_never_the_other_way_round() {
        let claims = Claims::default();
        claims.take("a").await;
        assert!(claims.left_over("a").is_none());
        claims.release("a");
        let left_over = claims.left_over("a").unwrap();
        let mut taken = Box::pin(claims.take("a"));
        assert!(futures::poll!(&mut taken).is_pending());
        drop(left_over);
        taken.await;
        assert!(claims.left_over("a").is_none());
    }
}
