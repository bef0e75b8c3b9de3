//! Background tasks that an agent cannot do without. Tokio would end only the task after a panic, and leave an agent that runs
//! but, for example, extends no lease.

use std::pin::pin;

use tokio::task::JoinSet;

/// Runs `work`. If one of `tasks` panics meanwhile, the panic continues here and ends the process. Sandboxes keep running.
pub async fn supervise<T>(tasks: &mut JoinSet<()>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            result = &mut work => return result,
            Some(ended) = tasks.join_next() => {
                if let Err(Ok(panic)) = ended.map_err(tokio::task::JoinError::try_into_panic) {
                    tracing::error!("a background task panicked, so the agent must stop; see the panic in the log");
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "planted by the test")]
    async fn a_panic_of_a_task_ends_the_work() {
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(async { panic!("planted by the test") });
        supervise(&mut tasks, tokio::time::sleep(Duration::from_secs(1))).await;
    }
}
