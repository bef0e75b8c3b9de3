//! Runs blocking work off the async runtime's worker threads.

/// Runs `work` on the blocking thread pool. A panic in `work` is resumed in the caller.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The async runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        },
    }
}
