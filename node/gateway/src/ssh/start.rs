//! Brings a box from any phase to RUNNING, and reports the progress.
//!
//! Each change names the revision that it was decided at. Logins at several gateways can therefore race with each other
//! and with the idle timeout: one change succeeds, and the others reread the sandbox.

use std::time::Duration;

use sandkeeper_client::lifetime::home_deletion_time;
use sandkeeper_client::v1::Phase;
use sandkeeper_client::{ClientError, Code, v1};
use sandkeeper_system::unix_time;
use tokio::time::{Instant, sleep, timeout};

use super::awake::{Awake, touch};
use super::boxes::{BoxError, Boxes, describe};
use super::channels::Output;
use super::commands::BoxName;
use crate::gateway::reference;

/// How long a login waits for its box.
const START_TIMEOUT: Duration = Duration::from_mins(5);
/// A login that takes longer shows its progress, which is then checked this often.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Unchanged progress is printed again after this time.
const PROGRESS_REPEAT: Duration = Duration::from_secs(5);
/// The pause after a race was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The poll interval while waiting for a box.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
const PHASES: [Phase; 9] = [
    Phase::Pending,
    Phase::Allocated,
    Phase::Running,
    Phase::Suspended,
    Phase::Stopping,
    Phase::Stopped,
    Phase::Failed,
    Phase::Lost,
    Phase::Terminating,
];

/// Prints a line to standard error.
pub(super) async fn report(output: &Output, message: &str) {
    output.stderr(&super::messages::line(message)).await;
}

/// A request for a running box.
pub(super) struct Start<'a> {
    pub(super) boxes: &'a Boxes,
    pub(super) awake: &'a Awake,
    pub(super) name: &'a BoxName,
    /// Create the box if it does not exist.
    pub(super) create: bool,
    /// The template for that, in place of the gateway's.
    pub(super) template: Option<&'a v1::TemplateRef>,
    /// Restart it without its memory.
    pub(super) cold: bool,
    /// Where progress is printed.
    pub(super) output: Option<&'a Output>,
}

/// What a [`Start`] has done so far.
#[derive(Default)]
struct Attempts {
    /// The box was seen starting, so a failure is a new one.
    has_started: bool,
    /// That start was a restore from saved memory.
    was_restore: bool,
}

impl Start<'_> {
    /// Returns the running box, which stays awake until the connection closes.
    pub(super) async fn run(&self) -> Result<v1::Sandbox, BoxError> {
        let sandbox = tokio::select! {
            biased;
            () = sleep(START_TIMEOUT) => return Err(BoxError::Other(format!(
                "box {} is not running after {}; it keeps waiting, so log in again later",
                self.name,
                humantime::format_duration(START_TIMEOUT)
            ))),
            started = Box::pin(self.drive()) => started?,
            never = Box::pin(self.show_progress()) => match never {},
        };
        self.awake.hold(&sandbox);
        if let Some(output) = self.output
            && let Some(time) = home_deletion_time(&sandbox)
        {
            let time = humantime::format_rfc3339_seconds(unix_time::from_nanos(time));
            report(output, &format!("warning: box {} and its files will be deleted at {time}", self.name))
                .await;
        }
        Ok(sandbox)
    }

    async fn drive(&self) -> Result<v1::Sandbox, BoxError> {
        let mut attempts = Attempts::default();
        let mut create = self.create;
        loop {
            let step = match self.boxes.find(self.name).await? {
                Some(sandbox) => {
                    // A box that is removed meanwhile stays removed.
                    create = false;
                    self.advance(sandbox, &mut attempts).await
                }
                None if create => self.create().await,
                None => return Err(BoxError::NotFound(self.name.clone())),
            };
            match step {
                Ok(Some(sandbox)) if sandbox.phase() == Phase::Running => return Ok(sandbox),
                Ok(_) => {}
                Err(BoxError::Cluster(error))
                    if matches!(error.code(), Some(Code::Aborted | Code::NotFound)) =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn create(&self) -> Result<Option<v1::Sandbox>, BoxError> {
        let created = self.boxes.create(self.name, self.template, START_TIMEOUT).await?;
        if let Some(sandbox) = &created
            && let Some(output) = self.output
            && self.boxes.has_unexpected_namespace()
        {
            let name = self.name;
            let namespace = &sandbox.namespace;
            report(
                output,
                &format!("created box {name} in namespace {namespace}, whose tokens can access it"),
            )
            .await;
        }
        Ok(created)
    }

    /// Takes one step, and returns the sandbox as it is afterwards.
    async fn advance(
        &self,
        sandbox: v1::Sandbox,
        attempts: &mut Attempts,
    ) -> Result<Option<v1::Sandbox>, BoxError> {
        let name = self.name;
        let has_memory = !sandbox.saved_on_machine.is_empty();
        let discards_memory = self.cold && has_memory;
        // Its kept files may be damaged.
        let cannot_start =
            sandbox.phase() == Phase::Failed && sandbox.has_kept_files && sandbox.running_timestamp == 0;
        let restarts_fresh = cannot_start || matches!(sandbox.phase(), Phase::Running | Phase::Suspended);
        match sandbox.phase() {
            _ if restarts_fresh && self.cold && !has_memory && !attempts.has_started => {
                let r#ref = Some(reference(&sandbox));
                let expected_revision = sandbox.revision;
                let request = v1::StopSandboxRequest { r#ref, expected_revision, ..Default::default() };
                self.boxes.client().stop(request).await?;
                Ok(None)
            }
            Phase::Running if attempts.has_started || self.awake.holds(&sandbox) => Ok(Some(sandbox)),
            Phase::Running => {
                // The agent may just have reported the box as idle. The touch withdraws that report, and the resume, which
                // changes nothing, is decided after it. It fails with ABORTED if the report has suspended the box.
                let _ = touch(self.boxes.client(), reference(&sandbox)).await;
                Ok(self.resume(&sandbox).await?)
            }
            Phase::Suspended if !discards_memory => {
                let resumed =
                    self.resume(&sandbox).await.map_err(|error| self.with_cold_advice(&sandbox, error))?;
                let was_restore = has_memory || sandbox.suspension() == v1::Suspension::Saving;
                *attempts = Attempts { has_started: true, was_restore };
                // A save that has begun is completed first.
                if resumed.as_ref().is_some_and(|resumed| resumed.phase() == Phase::Suspended) {
                    self.await_change(&sandbox).await?;
                    return Ok(None);
                }
                Ok(resumed)
            }
            Phase::Failed if attempts.has_started && (has_memory || !attempts.was_restore) => {
                let advice = if has_memory { self.cold_advice() } else { "log in again to retry".to_owned() };
                Err(BoxError::Other(format!(
                    "box {name} failed to start: {}; {advice}",
                    cause(&sandbox.reason)
                )))
            }
            Phase::Pending if discards_memory && !attempts.has_started => {
                self.restart(&sandbox, attempts).await
            }
            Phase::Suspended | Phase::Stopping | Phase::Stopped | Phase::Failed => {
                self.restart(&sandbox, attempts).await
            }
            phase => {
                if phase != Phase::Lost {
                    attempts.has_started = true;
                    attempts.was_restore |= has_memory;
                }
                self.await_change(&sandbox).await?;
                Ok(None)
            }
        }
    }

    /// Waits until the sandbox may have left its phase. It may also have returned to it, so the wait is short.
    async fn await_change(&self, sandbox: &v1::Sandbox) -> Result<(), ClientError> {
        let others = PHASES.into_iter().filter(|other| *other != sandbox.phase());
        let waited = timeout(RECHECK_INTERVAL, self.boxes.client().wait(reference(sandbox), others)).await;
        waited.map_or(Ok(()), |waited| waited.map(drop))
    }

    /// Starts the next generation, and tells the user if programs were lost unexpectedly.
    async fn restart(
        &self,
        sandbox: &v1::Sandbox,
        attempts: &mut Attempts,
    ) -> Result<Option<v1::Sandbox>, BoxError> {
        let started = self.start(sandbox).await.map_err(|error| self.with_cold_advice(sandbox, error))?;
        let has_memory = !sandbox.saved_on_machine.is_empty();
        if let Some(output) = self.output.filter(|_| !(has_memory || sandbox.idle_timed_out || self.cold)) {
            let what = match sandbox.phase() {
                _ if attempts.was_restore => "has lost its memory",
                Phase::Failed => "has failed",
                _ => "was stopped",
            };
            let name = self.name;
            let cause = cause(&sandbox.reason);
            report(
                output,
                &format!("box {name} {what} ({cause}); starting it with the files on its volumes"),
            )
            .await;
        }
        *attempts = Attempts { has_started: true, was_restore: has_memory && !self.cold };
        Ok(started)
    }

    async fn resume(&self, sandbox: &v1::Sandbox) -> Result<Option<v1::Sandbox>, ClientError> {
        let request = v1::ResumeSandboxRequest {
            r#ref: Some(reference(sandbox)),
            expected_revision: sandbox.revision,
            wait_for_capacity: true,
            ..Default::default()
        };
        Ok(self.boxes.client().resume(request).await?.sandbox)
    }

    async fn start(&self, sandbox: &v1::Sandbox) -> Result<Option<v1::Sandbox>, ClientError> {
        let request = v1::StartSandboxRequest {
            r#ref: Some(reference(sandbox)),
            expected_revision: sandbox.revision,
            wait_for_capacity: true,
            cold: self.cold,
            ..Default::default()
        };
        Ok(self.boxes.client().start(request).await?.sandbox)
    }

    fn with_cold_advice(&self, sandbox: &v1::Sandbox, error: ClientError) -> BoxError {
        if error.code() != Some(Code::FailedPrecondition) || sandbox.saved_on_machine.is_empty() || self.cold
        {
            return error.into();
        }
        BoxError::Other(format!("{}; {}", cause(&describe(&error)), self.cold_advice()))
    }

    fn cold_advice(&self) -> String {
        format!(
            "try again later, or run `spinup {} --cold`, which keeps its files and discards its memory",
            self.name
        )
    }

    async fn show_progress(&self) -> ! {
        let Some(output) = self.output else { std::future::pending::<!>().await };
        let began = Instant::now();
        let mut shown = "";
        let mut shown_at = began;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let Ok(Some(sandbox)) = self.boxes.find(self.name).await else { continue };
            let Some(status) = progress(&sandbox) else { continue };
            if status != shown || shown_at.elapsed() >= PROGRESS_REPEAT {
                shown = status;
                shown_at = Instant::now();
                let waited = began.elapsed().as_secs();
                let limit = START_TIMEOUT.as_secs();
                report(output, &format!("box {} {status} ({waited} s of at most {limit} s)", self.name))
                    .await;
            }
        }
    }
}

/// A message of the cluster without its advice, which is for users of the command line.
fn cause(message: &str) -> &str {
    message
        .rsplit_once("; ")
        .filter(|(_, advice)| advice.contains("`sandkeeper "))
        .map_or(message, |(cause, _)| cause)
}

/// What a box that is not yet running waits for.
fn progress(sandbox: &v1::Sandbox) -> Option<&'static str> {
    Some(match sandbox.phase() {
        Phase::Pending if sandbox.generation == 0 => "is waiting for capacity",
        Phase::Pending => "is waiting for capacity, or for its volumes to be saved",
        Phase::Allocated if sandbox.saved_on_machine.is_empty() => "is starting",
        Phase::Allocated | Phase::Suspended => "is resuming",
        Phase::Stopping => "is stopping, and then starts again",
        Phase::Lost => "is on a machine that does not respond; waiting for it",
        _ => return None,
    })
}
