//! Runs blocking work off the async runtime's worker threads.

use std::any::Any;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::task::{JoinError, JoinHandle};

type Erased = Box<dyn Any + Send>;

static INLINE: OnceLock<fn() -> Option<Duration>> = OnceLock::new();

/// From now on, this process runs blocking work on the calling runtime. For the simulator, which has one thread. It draws a
/// `delay` before and after each piece of work.
pub fn run_inline(delay: fn() -> Option<Duration>) {
    INLINE.get_or_init(|| delay);
}

/// Whether [`run_inline`] was called.
pub fn runs_inline() -> bool {
    INLINE.get().is_some()
}

/// Runs `work` on the blocking thread pool. A panic in `work` is resumed in the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match try_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The async runtime is shutting down and will drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Like [`blocking`], but a panic in `work` or the runtime's shutdown is an error.
pub async fn try_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    spawn(Box::new(move || Box::new(work()))).await.map(restore)
}

/// Drops a value on the blocking thread pool, because freeing a million records takes up to a second.
pub fn discard(value: impl Send + 'static) {
    discard_erased(Box::new(value));
}

fn discard_erased(value: Erased) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current()
        && !runs_inline()
    {
        runtime.spawn_blocking(move || drop(value));
    }
}

/// Not generic, because tokio compiles its whole task machinery for every type of closure.
#[inline(never)]
fn spawn(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    let Some(delay) = INLINE.get() else { return tokio::task::spawn_blocking(work) };
    let wait = move || async move {
        if let Some(delay) = delay() {
            tokio::time::sleep(delay).await;
        }
    };
    tokio::spawn(async move {
        wait().await;
        let result = work();
        wait().await;
        result
    })
}

fn restore<T: 'static>(result: Erased) -> T {
    *result.downcast().expect("the work has returned this type")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_result_or_a_panic_reaches_the_caller() {
        assert_eq!(blocking(|| 7).await, 7);
        let fail = || -> u8 { panic!("planted by the test") };
        assert!(try_blocking(fail).await.unwrap_err().is_panic());
        assert!(tokio::spawn(blocking(fail)).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn a_discarded_value_is_dropped_on_another_thread() {
        struct Reports(std::sync::mpsc::Sender<std::thread::ThreadId>);
        impl Drop for Reports {
            fn drop(&mut self) {
                self.0.send(std::thread::current().id()).unwrap();
            }
        }
        let (sender, dropped_on) = std::sync::mpsc::channel();
        discard(Reports(sender));
        assert_ne!(dropped_on.recv().unwrap(), std::thread::current().id());
    }
}
