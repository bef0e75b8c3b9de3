//! Shares one pull among all callers that wait for the same image.

use std::collections::HashMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};

use crate::{Image, ImageError, ImageName, Progress, Stage};

type Outcome = Result<Arc<Image>, Arc<ImageError>>;
type Work = BoxFuture<'static, Outcome>;

struct RunningPull {
    work: WeakShared<Work>,
    progress: Progress,
}

/// The pulls in progress, by image. The waiters poll a pull, so it stops when the last one leaves.
#[derive(Default)]
pub(crate) struct SingleFlight {
    pulls: Mutex<HashMap<ImageName, RunningPull>>,
}

impl fmt::Debug for SingleFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.lock().keys()).finish()
    }
}

impl SingleFlight {
    fn lock(&self) -> MutexGuard<'_, HashMap<ImageName, RunningPull>> {
        self.pulls.lock()
    }

    /// Waits for the pull of `name`, and starts it with `work` if none is in progress.
    pub(crate) async fn run<F>(&self, name: ImageName, work: impl FnOnce(Progress) -> F) -> Outcome
    where
        F: Future<Output = Result<Arc<Image>, ImageError>> + Send + 'static,
    {
        self.join(name, work).await
    }

    fn join<F>(&self, name: ImageName, work: impl FnOnce(Progress) -> F) -> Shared<Work>
    where
        F: Future<Output = Result<Arc<Image>, ImageError>> + Send + 'static,
    {
        let mut pulls = self.lock();
        let running = pulls.get(&name).and_then(|pull| pull.work.upgrade());
        // A result goes only to those who waited for it. A later caller needs a fresh attempt.
        if let Some(running) = running.filter(|running| running.peek().is_none()) {
            return running;
        }
        pulls.retain(|_, pull| pull.work.upgrade().is_some());
        let progress = Progress::default();
        let work = work(progress.clone());
        let image = name.to_string();
        // The registry client may panic on a malformed response, and every waiter must still get a result.
        let panicked = move |_| {
            let why = "the agent panicked on the registry's response; see the agent's log";
            Err(ImageError::Refused { name: image, why: why.to_owned() })
        };
        let work = AssertUnwindSafe(work).catch_unwind().map(|result| result.unwrap_or_else(panicked));
        let shared = work.map(|result| result.map_err(Arc::new)).boxed().shared();
        let weak = shared.downgrade().expect("the future has not completed");
        pulls.insert(name, RunningPull { work: weak, progress });
        shared
    }

    /// The progress of the pull of `name`.
    pub(crate) fn stage(&self, name: &ImageName) -> Option<Stage> {
        let pulls = self.lock();
        let RunningPull { work, progress } = pulls.get(name)?;
        let _unfinished = work.upgrade().filter(|work| work.peek().is_none())?;
        Some(*progress.subscribe().borrow())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    fn name() -> ImageName {
        ImageName::parse("busybox").unwrap()
    }

    fn failure() -> ImageError {
        ImageError::Archive("no".to_owned())
    }

    #[tokio::test]
    async fn a_panic_becomes_an_error() {
        let single_flight = SingleFlight::default();
        let error =
            single_flight.run(name(), |_| async { panic!("a token that is no header") }).await.unwrap_err();
        assert!(error.to_string().contains("panicked"), "{error}");
        assert!(single_flight.stage(&name()).is_none());
    }

    #[tokio::test]
    async fn all_waiters_share_one_result() {
        let single_flight = SingleFlight::default();
        let begun = AtomicUsize::new(0);
        let (go, gone) = oneshot::channel::<()>();
        let mut gone = Some(gone);
        let waiting: Vec<_> = (0..20)
            .map(|_| {
                single_flight.join(name(), |_| {
                    begun.fetch_add(1, Ordering::Relaxed);
                    let gone = gone.take();
                    async move {
                        gone.expect("only one begins").await.unwrap();
                        Err(failure())
                    }
                })
            })
            .collect();
        assert_eq!(single_flight.stage(&name()), Some(Stage::Resolving));
        go.send(()).unwrap();
        let outcomes = futures::future::join_all(waiting).await;
        assert!(outcomes.iter().all(Result::is_err));
        assert_eq!(begun.load(Ordering::Relaxed), 1);
        assert_eq!(single_flight.stage(&name()), None);
        // The next caller retries, even while others still hold the result.
        single_flight.run(name(), |_| async { Err(failure()) }).await.unwrap_err();
    }

    #[tokio::test]
    async fn work_is_cancelled_when_the_last_waiter_leaves() {
        let single_flight = SingleFlight::default();
        let (alive, ended) = oneshot::channel::<()>();
        let work = |_| async move {
            let _alive = alive;
            std::future::pending().await
        };
        let mut first = single_flight.join(name(), work);
        let second = single_flight.join(name(), |_| async { unreachable!("it is under way") });
        assert!((&mut first).now_or_never().is_none());
        drop(first);
        assert_eq!(single_flight.stage(&name()), Some(Stage::Resolving));
        drop(second);
        ended.await.unwrap_err();
        assert_eq!(single_flight.stage(&name()), None);
    }
}
