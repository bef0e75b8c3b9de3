//! Starts a build, follows its log, and cancels it.

use std::fmt;

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1::{self, BuildStatus};
use sandkeeper_client::{Client, ClientError, Reason};
use sandkeeper_vocabulary::capabilities;

use super::report::{Detail, Report};
use crate::image::view;

/// The error of a build that has run and failed.
#[derive(Debug)]
pub struct Failure(pub v1::BuildFailure);

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the build failed: {}", view::without_styles(&self.0.message))
    }
}

impl std::error::Error for Failure {}

/// Starts a build. Registry logins were not asked for, so they are dropped if the cluster cannot use them.
pub async fn start(
    client: &Client,
    mut request: Box<v1::StartBuildRequest>,
) -> Result<v1::StartBuildResponse, CliError> {
    loop {
        let error = match Box::pin(client.start_build((*request).clone())).await {
            Ok(started) => return Ok(started),
            Err(error) => error,
        };
        // Each retry has fewer secrets than the attempt before it, so the loop ends.
        let Some(secrets) = &mut request.secrets else { return Err(explain_start(error)) };
        let agents_are_old = error
            .refusal()
            .is_some_and(|refusal| refusal.missing_capability() == Some(capabilities::BUILD_OPTIONS));
        if agents_are_old && secrets.registries.iter().any(|(key, login)| !login.is_basic(key)) {
            secrets.registries.retain(|key, login| login.is_basic(key));
            note("warning: building without the logins that the agents are too old to use");
        } else if error.is(Reason::NoSecretsKey) && secrets.files.is_empty() {
            request.secrets = None;
            note(
                "warning: building without your Docker logins, because the control nodes have no secrets key",
            );
        } else {
            return Err(explain_start(error));
        }
    }
}

/// Replaces the usual advice to wait for capacity, because a build waits by itself if any agent could run it.
fn explain_start(error: ClientError) -> CliError {
    match error.known_reason() {
        Reason::NoCapacity => anyhow!(
            "cannot start the build: {error}\nA build needs an agent with the runtime oci that matches its pool, \
             labels, platform and limits. See `sandkeeper agents list`."
        )
        .into(),
        _ => error.into(),
    }
}

/// Runs a build. Fails if the build does.
pub async fn run(
    client: &Client,
    request: Box<v1::StartBuildRequest>,
    report: &Report,
) -> Result<v1::GetBuildResponse, CliError> {
    let target = request.r#ref.clone().unwrap_or_default();
    start(client, request).await?;
    show(client, target, report).await
}

/// Like [`run`], and cancels the build on Ctrl-C or SIGTERM.
pub async fn run_until_interrupted(
    client: &Client,
    request: Box<v1::StartBuildRequest>,
    report: &Report,
) -> Result<v1::GetBuildResponse, CliError> {
    let target = request.r#ref.clone().unwrap_or_default();
    let mut interrupt = Interrupt::listen()?;
    // A signal waits for this call, so that the cancellation cannot overtake it.
    start(client, request).await?;
    let signal = tokio::select! {
        built = show(client, target.clone(), report) => return built,
        signal = interrupt.received() => signal,
    };
    report.clear();
    let build = interrupt.unless(cancel(client, target)).await?.build.unwrap_or_default();
    let outcome =
        if build.status() == BuildStatus::Succeeded { "had already succeeded" } else { "was cancelled" };
    note(format!("Build {} {outcome}.", build.build_id));
    Err(CliError::Exit(128 + signal))
}

/// Cancels a build unless it has finished, and returns it.
pub async fn cancel(client: &Client, target: v1::BuildRef) -> Result<v1::GetBuildResponse, ClientError> {
    client.cancel_build(target.clone()).await?;
    client.get_build(target, v1::ReadOptions::default()).await
}

async fn show(
    client: &Client,
    target: v1::BuildRef,
    report: &Report,
) -> Result<v1::GetBuildResponse, CliError> {
    let v1::BuildRef { namespace, build_id } = target.clone();
    if report.detail() != Detail::Quiet {
        note(format!("Started build {build_id}."));
    }
    let print = |entry: &v1::BuildLogEntry| {
        report.push(entry);
        Ok(())
    };
    let built = tokio::select! {
        built = Box::pin(follow(client, target, print, |message| report.note(message))) => built,
        never = report.refresh() => match never {},
    };
    report.clear();
    if matches!(built, Err(CliError::Client(_))) {
        note(format!(
            "The build may still be running. Follow it with `sandkeeper image builds logs -f {build_id} -n {namespace}`."
        ));
    }
    built
}

/// Prints a build's log until it has finished, and passes the reasons why it waits to `waiting`. Fails if the build does.
pub async fn follow(
    client: &Client,
    target: v1::BuildRef,
    print: impl Fn(&v1::BuildLogEntry) -> Result<(), CliError>,
    waiting: impl Fn(&str),
) -> Result<v1::GetBuildResponse, CliError> {
    let mut log = client.follow_build(target);
    let mut header = None;
    let mut build = v1::Build::default();
    while let Some(part) = log.next().await? {
        part.entries.iter().try_for_each(&print)?;
        let before = std::mem::replace(&mut build, part.build.unwrap_or_default());
        if build.status() == BuildStatus::Waiting && !build.reason.is_empty() && build.reason != before.reason
        {
            waiting(&format!("The build is waiting: {}", build.reason));
        }
        header = part.header;
    }
    if build.status() != BuildStatus::Succeeded {
        return Err(anyhow::Error::new(Failure(build.failure.unwrap_or_default())).into());
    }
    Ok(v1::GetBuildResponse { header, build: Some(build) })
}
