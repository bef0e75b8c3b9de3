//! Wakes a sandbox that its idle policy has suspended or stopped. One that its owner suspended or stopped is left alone.
//!
//! Each resume or start names the revision at which the sandbox was seen idle. Requests and gateways can therefore race
//! with each other and with the owner: one change succeeds, and the others reread the sandbox.

use std::time::Duration;

use sandkeeper_client::v1::Phase;
use sandkeeper_client::{Client, ClientError, Code, Reason, v1};
use tokio::time::{sleep, timeout};

use crate::gateway::{by_id, reference};

/// How long a request waits for its sandbox to run.
pub(crate) const WAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often one call is repeated. A resume that overtakes the agent's freeze is followed by another suspend, because the
/// agent still reports the sandbox as idle.
const MAX_REPEATS: u32 = 5;
/// The pause before the second repeat. Later pauses are multiples of it.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pauses before the checks of [`undo_late_suspend`].
const LATE_CHECKS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];
/// Every phase but PENDING and ALLOCATED. A wait also ends when the sandbox is gone.
const SETTLED: [Phase; 7] = [
    Phase::Running,
    Phase::Suspended,
    Phase::Stopping,
    Phase::Stopped,
    Phase::Failed,
    Phase::Lost,
    Phase::Terminating,
];

/// Whether the next command, file call or connection wakes the sandbox. Only control nodes resume one with `auto_resume`,
/// because a stream that is merely open must not.
pub(crate) fn wakes_on_use(sandbox: &v1::Sandbox) -> bool {
    let resumes = sandbox.options.as_ref().is_some_and(|options| options.auto_resume);
    sandbox.idle_timed_out || (resumes && sandbox.phase() == Phase::Suspended)
}

/// Makes a call that needs a running sandbox. If it fails with `NOT_RUNNING` because the sandbox was idle, this wakes the
/// sandbox and repeats the call. A running sandbox costs no further call.
pub(crate) async fn retrying<T, F>(
    client: &Client,
    sandbox_id: &str,
    call: impl Fn() -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    for repeat in 0..MAX_REPEATS {
        match call().await {
            Err(error) if error.is(Reason::NotRunning) => {
                sleep(RETRY_PAUSE * repeat).await;
                let sandbox = wake(client, sandbox_id).await?;
                // The call waits for a lost agent by itself.
                if !matches!(sandbox.phase(), Phase::Running | Phase::Lost) {
                    return Err(error);
                }
            }
            result => return result,
        }
    }
    call().await
}

/// Wakes the sandbox if it timed out for being idle, and waits while it starts. Returns the sandbox, which is not RUNNING
/// if it may not be woken or failed to start.
pub(crate) async fn wake(client: &Client, sandbox_id: &str) -> Result<v1::Sandbox, ClientError> {
    let mut timed_out =
        ClientError::Deadline { deadline: WAKE_TIMEOUT, failures: Vec::new(), request_id: None };
    let settled = timeout(WAKE_TIMEOUT, Box::pin(settle(client, sandbox_id, &mut timed_out))).await;
    settled.unwrap_or(Err(timed_out))
}

/// Run this beside a stream that was just opened. The stream may have arrived after the agent reported the sandbox as idle,
/// but before the freeze, and would then hang.
pub(crate) async fn undo_late_suspend(client: &Client, sandbox_id: &str) -> ! {
    for pause in LATE_CHECKS {
        sleep(pause).await;
        if let Err(error) = wake(client, sandbox_id).await {
            tracing::debug!(sandbox_id, %error, "cannot check whether a sandbox in use was suspended");
        }
    }
    std::future::pending().await
}

/// Replaces `timed_out` if the sandbox has to wait for capacity or quota.
async fn settle(
    client: &Client,
    sandbox_id: &str,
    timed_out: &mut ClientError,
) -> Result<v1::Sandbox, ClientError> {
    let mut pause = Duration::ZERO;
    loop {
        let found = client.get(by_id(sandbox_id), v1::ReadOptions::default()).await?;
        let sandbox = found.sandbox.unwrap_or_default();
        if sandbox.idle_timed_out {
            match resume_or_start(client, &sandbox, None).await {
                Err(shortage) if shortage.code() == Some(Code::ResourceExhausted) => {
                    let queued = resume_or_start(client, &sandbox, WAKE_TIMEOUT.try_into().ok()).await;
                    if queued.is_err_and(|error| error.code() != Some(Code::Aborted)) {
                        return Err(shortage);
                    }
                    *timed_out = shortage;
                }
                // Somebody else changed the sandbox first.
                Err(error) if error.code() == Some(Code::Aborted) => {}
                result => result?,
            }
        } else if matches!(sandbox.phase(), Phase::Pending | Phase::Allocated) {
            // The caller's timeout comes first.
            client.with_deadline(2 * WAKE_TIMEOUT).wait(by_id(sandbox_id), SETTLED).await?;
        } else if sandbox.suspension() != v1::Suspension::Saving {
            // Only the end of a save shows whether the sandbox was resumed during it.
            return Ok(sandbox);
        }
        if !pause.is_zero() {
            sleep(pause).await;
        }
        pause = (pause + RETRY_PAUSE).min(RETRY_PAUSE * MAX_REPEATS);
    }
}

async fn resume_or_start(
    client: &Client,
    sandbox: &v1::Sandbox,
    queue_timeout: Option<prost_types::Duration>,
) -> Result<(), ClientError> {
    let r#ref = Some(reference(sandbox));
    let expected_revision = sandbox.revision;
    if sandbox.phase() == Phase::Suspended {
        client
            .resume(v1::ResumeSandboxRequest {
                r#ref,
                expected_revision,
                queue_timeout,
                ..Default::default()
            })
            .await?;
    } else {
        client
            .start(v1::StartSandboxRequest { r#ref, expected_revision, queue_timeout, ..Default::default() })
            .await?;
    }
    Ok(())
}
