//! Tracks which sandbox ids are in use. Resources with any other id are leftovers.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::runtime::CreateError;

/// A sandbox's id is claimed from its start until its removal is complete.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Claims {
    ids: Mutex<BTreeMap<String, Holder>>,
    released: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Sandbox,
    /// Leftovers of an earlier sandbox are being removed.
    Janitor,
}

/// The janitor's claim on an id. Dropping this releases it.
#[derive(Debug)]
pub(in crate::runtime) struct LeftOver<'a> {
    claims: &'a Claims,
    id: &'a str,
}

impl Claims {
    /// Claims the id for a sandbox. Waits while leftovers with this id are being removed.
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

    /// Claims the id during a create. The claim stays, unless the create leaves nothing behind.
    pub(in crate::runtime) async fn during_create(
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

    /// Releases the id of a removed sandbox.
    pub(in crate::runtime) fn release(&self, id: &str) {
        self.ids().remove(id);
        self.released.notify_waiters();
    }

    /// Claims this id for cleanup, unless a sandbox has it.
    pub(in crate::runtime) fn try_claim_leftovers<'a>(&'a self, id: &'a str) -> Option<LeftOver<'a>> {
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
    async fn a_sandbox_waits_for_the_janitor_but_not_the_reverse() {
        let claims = Claims::default();
        claims.take("a").await;
        assert!(claims.try_claim_leftovers("a").is_none());
        claims.release("a");
        let left_over = claims.try_claim_leftovers("a").unwrap();
        let mut taken = Box::pin(claims.take("a"));
        assert!(futures::poll!(&mut taken).is_pending());
        drop(left_over);
        taken.await;
        assert!(claims.try_claim_leftovers("a").is_none());
    }
}
