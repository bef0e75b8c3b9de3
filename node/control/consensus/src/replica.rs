//! The state that this node has applied, shared with readers as the newest [`View`].
//!
//! Architecture invariant: no reader sees half of an entry, unless the entry fails to apply, which stops the node. Readers wait
//! while an entry is applied, for a few milliseconds at most. The state machine waits for [`Replica::look`], which takes
//! microseconds. A slower reader clones the view or the state instead; later entries then copy the parts that they change.

use std::sync::Arc;

use sandkeeper_async::discard;
use sandkeeper_control_log::raft_types::{LogId, StoredMembership};
use sandkeeper_statemachine::{Revision, State};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The state after a batch of entries, and its position in the log.
#[derive(Clone)]
pub struct View {
    /// The state. A clone is O(1).
    pub state: State,
    /// The last log entry that it contains; `None` before the first.
    pub applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
}

impl View {
    /// The revision of the state.
    pub fn revision(&self) -> Revision {
        self.state.revision()
    }

    /// The index of the last applied log entry; `None` before the first.
    pub fn applied_index(&self) -> Option<u64> {
        self.applied.map(|id| id.index())
    }
}

/// Why waiting for the replica failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitError {
    /// The deadline passed.
    #[error("this node is at revision {revision} and did not reach the awaited state in time")]
    Timeout {
        /// The revision that it had reached.
        revision: Revision,
    },
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// A handle to what this node has applied. Cloning is cheap.
#[derive(Clone)]
pub struct Replica {
    views: watch::Receiver<Arc<View>>,
    memberships: watch::Receiver<StoredMembership>,
}

impl Replica {
    /// The newest view.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Runs `look` on the newest view and blocks the state machine meanwhile. `look` must be brief and must not call the
    /// replica.
    pub fn look<T>(&self, look: impl FnOnce(&Arc<View>) -> T) -> T {
        look(&self.views.borrow())
    }

    /// The newest state.
    pub fn state(&self) -> State {
        self.views.borrow().state.clone()
    }

    /// The last applied membership. Hold this instead of a view during a call to a peer: a held view forces copies.
    pub fn membership(&self) -> StoredMembership {
        self.memberships.borrow().clone()
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.views.borrow().revision()
    }

    /// A receiver that is notified when the membership changes.
    pub fn memberships(&self) -> watch::Receiver<StoredMembership> {
        self.memberships.clone()
    }

    /// A receiver that is notified of each new view. A slow receiver sees only the newest.
    pub fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.views.clone()
    }

    /// Waits until the state has this revision.
    ///
    /// # Errors
    /// If it has not by `deadline`, or the node stops.
    pub async fn wait_revision(&self, revision: Revision, deadline: Instant) -> Result<Arc<View>, WaitError> {
        self.wait_for(deadline, |view| view.revision() >= revision).await
    }

    /// Like [`Self::wait_revision`], but does not return the view.
    ///
    /// # Errors
    /// As [`Self::wait_revision`].
    pub async fn reach_revision(&self, revision: Revision, deadline: Instant) -> Result<(), WaitError> {
        self.wait(deadline, |view| view.revision() >= revision, |_| ()).await
    }

    /// Waits until the log entry with this index is applied.
    ///
    /// # Errors
    /// If it is not by `deadline`, or the node stops.
    pub async fn wait_applied_index(&self, index: u64, deadline: Instant) -> Result<Arc<View>, WaitError> {
        self.wait_for(deadline, |view| view.applied_index() >= Some(index)).await
    }

    /// Waits until a view satisfies `wanted`.
    ///
    /// # Errors
    /// If none does by `deadline`, or the node stops.
    pub async fn wait_for(
        &self,
        deadline: Instant,
        wanted: impl FnMut(&View) -> bool,
    ) -> Result<Arc<View>, WaitError> {
        self.wait(deadline, wanted, Arc::clone).await
    }

    /// Waits until a view satisfies `wanted`, and maps it with `take`.
    async fn wait<T>(
        &self,
        deadline: Instant,
        mut wanted: impl FnMut(&View) -> bool,
        take: impl FnOnce(&Arc<View>) -> T,
    ) -> Result<T, WaitError> {
        let mut views = self.views.clone();
        let wait = async { views.wait_for(|view| wanted(view)).await.map(|view| take(&view)) };
        match timeout_at(deadline, wait).await {
            Ok(Ok(view)) => Ok(view),
            Ok(Err(_)) => Err(WaitError::Stopped),
            Err(_) => Err(WaitError::Timeout { revision: self.revision() }),
        }
    }
}

/// The writing end of a [`Replica`], held by the state machine.
pub struct Publisher {
    views: watch::Sender<Arc<View>>,
    memberships: watch::Sender<StoredMembership>,
}

impl Publisher {
    /// A pair with an empty state.
    pub fn new() -> (Self, Replica) {
        let view = View { state: State::new(), applied: None, membership: StoredMembership::default() };
        let (memberships, published) = watch::channel(view.membership.clone());
        let (sender, receiver) = watch::channel(Arc::new(view));
        (Self { views: sender, memberships }, Replica { views: receiver, memberships: published })
    }

    /// The newest view.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Changes the newest view in place, copying only what a reader holds. Readers wait meanwhile. Subscribers are notified by
    /// [`Self::announce`].
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let mut result = None;
        self.views.send_if_modified(|view| {
            result = Some(change(Arc::make_mut(view)));
            false
        });
        result.expect("the closure was called")
    }

    /// Notifies subscribers of a change.
    pub(crate) fn announce(&self) {
        self.views.send_modify(|_| {});
        self.publish_membership();
    }

    fn publish_membership(&self) {
        let view = self.view();
        self.memberships.send_if_modified(|published| {
            let news = *published != view.membership;
            if news {
                published.clone_from(&view.membership);
            }
            news
        });
    }

    /// Replaces the newest view and notifies subscribers.
    pub fn publish(&self, view: View) {
        // The old view may be large, so it is dropped neither under the readers' lock nor on Raft's thread.
        discard(self.views.send_replace(Arc::new(view)));
        self.publish_membership();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(index: u64) -> View {
        let applied = Some(LogId::new(1.into(), index));
        View { state: State::new(), applied, membership: StoredMembership::default() }
    }

    #[tokio::test]
    async fn a_wait_ends_when_the_index_is_applied() {
        let (publisher, replica) = Publisher::new();
        let waiting = replica.clone();
        let deadline = Instant::now() + Duration::from_mins(1);
        let wait = tokio::spawn(async move { waiting.wait_applied_index(7, deadline).await });
        publisher.publish(at(6));
        publisher.publish(at(7));
        assert_eq!(wait.await.unwrap().unwrap().applied_index(), Some(7));
    }

    #[tokio::test]
    async fn a_wait_ends_at_its_deadline_and_with_the_node() {
        let (publisher, replica) = Publisher::new();
        let late = replica.wait_applied_index(0, Instant::now()).await.err();
        assert_eq!(late, Some(WaitError::Timeout { revision: 0 }));
        drop(publisher);
        let stopped = replica.wait_revision(1, Instant::now() + Duration::from_mins(1)).await.err();
        assert_eq!(stopped, Some(WaitError::Stopped));
    }
}
