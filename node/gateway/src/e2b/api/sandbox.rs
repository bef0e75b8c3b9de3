//! How a sandbox appears in E2B's API, and the calls that read, change and wait for one.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use axum::http::StatusCode;
use jiff::Timestamp;
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_client::{Client, ClientError, Code, Reason, Retry, versions};
use sandkeeper_vocabulary::labels::PREFIX;
use serde::Serialize;

use super::label::{self, Retention};
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::request::auth::Caller;
pub(super) use crate::template_id::template_id as template;
use crate::tokens::signing::Purpose;

/// The SDKs decide from this version which features of commands and files they may use.
pub(super) const ENVD_VERSION: &str = "0.6.4";

/// The names of the sandboxes that implement snapshots and volume access. E2B's API does not show them as sandboxes.
pub(super) const SNAPSHOT_PREFIX: &str = "e2b-snapshot-";
pub(super) const HELPER_PREFIX: &str = "e2b-volume-";

/// The lifetime of a sandbox whose request sets none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// A frozen sandbox holds its memory, so a forgotten one must not stay forever.
pub(super) const DEFAULT_RETENTION: Duration = Duration::from_hours(24);
/// How long a request waits for a sandbox to start, which may include pulling its image.
pub(super) const START_DEADLINE: Duration = Duration::from_mins(5);
/// The most attempts of an update that conflicts with concurrent changes.
const UPDATE_ATTEMPTS: usize = 32;
pub(super) const MIB: u64 = 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Running,
    Paused,
}

impl State {
    /// None: for the SDKs, the sandbox does not exist.
    pub(super) fn from_sandbox(sandbox: &v1::Sandbox) -> Option<Self> {
        let has_phase = |state: &Self| state.phases().contains(&sandbox.phase());
        [Self::Running, Self::Paused].into_iter().find(has_phase).filter(|_| !is_internal(sandbox))
    }

    pub(super) fn phases(self) -> &'static [Phase] {
        match self {
            Self::Running => &[Phase::Pending, Phase::Allocated, Phase::Running, Phase::Lost],
            Self::Paused => &[Phase::Suspended, Phase::Stopping, Phase::Stopped],
        }
    }
}

fn is_internal(sandbox: &v1::Sandbox) -> bool {
    // The cluster gives the sandbox of a build such a name.
    let is_random = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_build = sandbox.name.strip_prefix("build-").is_some_and(is_random);
    sandbox.warm
        || is_build
        || sandbox.name.starts_with(SNAPSHOT_PREFIX)
        || sandbox.name.starts_with(HELPER_PREFIX)
}

/// The response to a create or a connect. It has the sandbox's tokens, so the caller must be allowed to enter the sandbox.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Connection {
    #[serde(flatten)]
    identity: Identity,
    envd_access_token: String,
    traffic_access_token: String,
}

impl Connection {
    pub(super) fn issue(gateway: &Gateway, caller: &Caller, sandbox: &v1::Sandbox) -> Self {
        // The SDK's next request is for this sandbox, and then needs no lookup.
        gateway.remember(sandbox);
        Self {
            identity: Identity::new(gateway, sandbox),
            envd_access_token: caller.issue(gateway, Purpose::Sandbox, &sandbox.sandbox_id),
            traffic_access_token: caller.issue(gateway, Purpose::Preview, &sandbox.sandbox_id),
        }
    }
}

/// The fields that every description of a sandbox has.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Identity {
    #[serde(rename = "sandboxID")]
    sandbox_id: String,
    #[serde(rename = "templateID")]
    template_id: String,
    alias: String,
    /// Deprecated, but required by the SDKs.
    #[serde(rename = "clientID")]
    client_id: &'static str,
    envd_version: &'static str,
    domain: String,
}

impl Identity {
    pub(super) fn new(gateway: &Gateway, sandbox: &v1::Sandbox) -> Self {
        Self {
            sandbox_id: sandbox.sandbox_id.clone(),
            template_id: template(sandbox),
            alias: template(sandbox),
            client_id: "sandkeeper",
            envd_version: ENVD_VERSION,
            domain: domain(gateway),
        }
    }
}

/// The domain for the SDKs' URLs. Without one, they would send tokens and data to E2B's own service.
pub(super) fn domain(gateway: &Gateway) -> String {
    gateway.config().domain.clone().unwrap_or_else(|| "gateway-has-no-domain.invalid".to_owned())
}

/// The `[NAMESPACE/]NAME` of the template that the sandbox, or the source of a copy, was created from.
pub(super) fn origin(sandbox: &v1::Sandbox) -> Option<String> {
    if sandbox.template.is_empty() {
        label::ORIGIN.get(&sandbox.labels)
    } else {
        Some(sandbox.template.clone())
    }
}

/// Gives the labels of a copy the origin of its source.
pub(super) fn inherit_origin(labels: &mut BTreeMap<String, String>, source: &v1::Sandbox) {
    if let Some(template) = origin(source) {
        label::ORIGIN.set(labels, template);
    }
}

pub(super) fn metadata(sandbox: &v1::Sandbox) -> BTreeMap<String, String> {
    let mut labels = sandbox.labels.clone();
    labels.retain(|key, _| !label::is_reserved(key));
    // E2B's states cannot show that a pause has only frozen the sandbox.
    if sandbox.cause() == v1::SandboxCause::SaveFailed {
        labels.insert(format!("{PREFIX}not-saved"), sandbox.reason.clone());
    }
    labels
}

pub(super) fn started_at(sandbox: &v1::Sandbox) -> Timestamp {
    label::STARTED_AT.get(&sandbox.labels).unwrap_or_else(|| timestamp(sandbox.create_timestamp))
}

/// Returns `labels` with the current time as the sandbox's start.
pub(super) fn started_now(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    label::STARTED_AT.set(&mut labels, timestamp(from_now(Duration::ZERO)));
    labels
}

/// The options of a sandbox that its timeout pauses. The cluster itself moves the expiry of such a sandbox when it is paused
/// or resumed, so the labels for the retention do not apply.
pub(super) fn expiry_policy(sandbox: &v1::Sandbox) -> Option<v1::SandboxOptions> {
    let options = sandbox.options.as_deref()?;
    let v1::SandboxOptions { on_expiry, paused_retention, resume_ttl, auto_resume, .. } = *options;
    let policy =
        v1::SandboxOptions { on_expiry, paused_retention, resume_ttl, auto_resume, ..Default::default() };
    (policy.on_expiry() != v1::ExpiryAction::Unspecified).then_some(policy)
}

/// Whether the sandbox's memory can be saved and copied.
pub(super) fn can_save_memory(sandbox: &v1::Sandbox) -> bool {
    sandbox.volumes.iter().any(|mount| mount.kind() == v1::VolumeKind::Machine)
}

/// How long the sandbox is kept while it is paused. None: forever.
pub(super) fn paused_retention(sandbox: &v1::Sandbox) -> Option<Duration> {
    if let Some(policy) = expiry_policy(sandbox) {
        return policy.paused_retention.and_then(|retention| retention.try_into().ok());
    }
    match label::PAUSED_RETENTION.get(&sandbox.labels) {
        Some(retention) => retention.duration(),
        None => (sandbox.expire_time != 0).then_some(DEFAULT_RETENTION),
    }
}

/// Checks the field `pausedRetentionSeconds`.
pub(super) fn checked_retention(seconds: Option<u32>) -> Result<Retention, ApiError> {
    const TEN_YEARS: u32 = 10 * 365 * 24 * 3600;
    match seconds {
        None => Ok(Retention::Forever),
        Some(seconds @ 1..=TEN_YEARS) => Ok(Retention::Seconds(seconds)),
        Some(_) => Err(ApiError::invalid("pausedRetentionSeconds", "must be from 1 second to 10 years")),
    }
}

pub(super) fn seconds(count: u32) -> prost_types::Duration {
    prost_types::Duration { seconds: count.into(), nanos: 0 }
}

pub(super) fn lifetime(timeout: Option<NonZeroU32>) -> Duration {
    timeout.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.get().into()))
}

/// The lifetime of a new sandbox. The default yields to the namespace's maximum, also if an SDK has filled it in.
pub(super) async fn first_lifetime(
    gateway: &Gateway,
    caller: &Caller,
    timeout: Option<NonZeroU32>,
) -> Duration {
    let wanted = lifetime(timeout);
    if wanted == DEFAULT_TIMEOUT { gateway.ceilings(caller.namespace()).await.ttl(wanted) } else { wanted }
}

/// Converts Unix nanoseconds. Python's times have only microseconds.
pub(super) fn timestamp(nanos: i64) -> Timestamp {
    Timestamp::from_microsecond(nanos / 1000).unwrap_or_default()
}

/// The time after `duration`, in Unix nanoseconds.
pub(super) fn from_now(duration: Duration) -> i64 {
    i64::try_from(Timestamp::now().as_nanosecond() + duration.as_nanos() as i128).unwrap_or(i64::MAX)
}

/// Reads a sandbox of the caller's namespace that is not being terminated. It may have exited.
pub(super) async fn find(caller: &Caller, id: &str) -> Result<v1::GetSandboxResponse, ApiError> {
    let is_visible = |sandbox: &v1::Sandbox| {
        sandbox.namespace == caller.namespace()
            && sandbox.phase() != Phase::Terminating
            && !is_internal(sandbox)
    };
    match caller.client.get(by_id(id), v1::ReadOptions::default()).await {
        Ok(found) if found.sandbox.as_ref().is_some_and(is_visible) => Ok(found),
        Err(error) if !matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => {
            Err(error.into())
        }
        _ => Err(not_found(id)),
    }
}

/// A running or paused sandbox.
pub(super) struct LiveSandbox {
    pub sandbox: v1::Sandbox,
    /// Whether the caller may run commands in it.
    pub may_enter: bool,
}

/// Reads a running or paused sandbox of the caller's namespace.
pub(super) async fn find_live(caller: &Caller, id: &str) -> Result<LiveSandbox, ApiError> {
    let found = find(caller, id).await?;
    let sandbox = found
        .sandbox
        .filter(|sandbox| State::from_sandbox(sandbox).is_some())
        .ok_or_else(|| not_found(id))?;
    Ok(LiveSandbox { sandbox, may_enter: found.may_enter })
}

/// Reads a running or paused sandbox that the caller may enter.
pub(super) async fn enter(caller: &Caller, id: &str) -> Result<v1::Sandbox, ApiError> {
    let LiveSandbox { sandbox, may_enter } = find_live(caller, id).await?;
    if may_enter { Ok(sandbox) } else { caller.enter(id).await }
}

fn not_found(id: &str) -> ApiError {
    ApiError::new(Reason::SandboxNotFound, format!("sandbox {id} was not found"))
}

pub(super) fn conflict(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::FailedPrecondition, message)
}

pub(super) fn has_disk(sandbox: &v1::Sandbox) -> bool {
    sandbox.volumes.iter().any(|mount| mount.kind() == v1::VolumeKind::Disk)
}

/// Fails unless the sandbox's root file system is on a volume. `action` is what needs that.
pub(super) fn require_disk(sandbox: &v1::Sandbox, action: &str) -> Result<(), ApiError> {
    if has_disk(sandbox) {
        return Ok(());
    }
    let problem = format!("cannot {action} sandbox {}: it has no disk", sandbox.sandbox_id);
    let origin = origin(sandbox).unwrap_or_else(|| "TEMPLATE".to_owned());
    let template = match origin.split_once('/') {
        Some((owner, name)) => format!("{name} -n {owner}"),
        None => origin,
    };
    let message = format!(
        "{problem}; run `sandkeeper template update {template} --disk 10GiB`, which needs agents with root, and create a new sandbox"
    );
    // The SDKs take a 409 from a pause to mean that the sandbox is already paused.
    Err(ApiError::new(Reason::NoDisk, message))
}

/// Makes every stop keep the files of a sandbox, also the one at its timeout.
pub(super) async fn keep_files(client: &Client, sandbox: v1::Sandbox) -> Result<v1::Sandbox, ApiError> {
    const ACTION: &str = "keep the files of";
    if has_disk(&sandbox) || !client.has_version(versions::KEEP_FILES_OPTION).await? {
        return require_disk(&sandbox, ACTION).map(|()| sandbox);
    }
    let request = v1::UpdateSandboxRequest {
        r#ref: Some(by_id(&sandbox.sandbox_id)),
        update_mask: Some(prost_types::FieldMask { paths: vec!["keep_files".to_owned()] }),
        options: Some(v1::SandboxOptions { keep_files: true, ..Default::default() }),
        ..Default::default()
    };
    let updated =
        client.update(request).await.map_err(|error| with_disk_advice(error.into(), &sandbox, ACTION))?;
    Ok(updated.sandbox.unwrap_or_default())
}

/// Says how a template gets a disk, if the decider has found that the sandbox's agent cannot do without one.
pub(super) fn with_disk_advice(error: ApiError, sandbox: &v1::Sandbox, action: &str) -> ApiError {
    match require_disk(sandbox, action) {
        Err(with_advice) if error.cause == v1::ErrorCause::NeedsDisk => with_advice,
        _ => error,
    }
}

/// Waits until a sandbox that was requested with this queue timeout has an agent, or the request is undone.
pub(super) async fn until_placed(
    client: &Client,
    sandbox: v1::Sandbox,
    queue_timeout: Option<prost_types::Duration>,
) -> Result<v1::Sandbox, ApiError> {
    if queue_timeout.is_none() || sandbox.phase() != Phase::Pending {
        return Ok(sandbox);
    }
    let phases =
        [Phase::Allocated, Phase::Running, Phase::Lost, Phase::Failed, Phase::Stopped, Phase::Suspended];
    let client = client.with_deadline(start_deadline(queue_timeout));
    let reached = client
        .wait(by_id(&sandbox.sandbox_id), phases.into_iter().chain([Phase::Gone]))
        .await?
        .sandbox
        .unwrap_or_default();
    if matches!(reached.phase(), Phase::Stopped | Phase::Suspended | Phase::Gone) {
        return Err(ApiError::new(Reason::Terminated, reached.reason));
    }
    Ok(reached)
}

/// How long a request with this queue timeout waits for its sandbox to start.
pub(super) fn start_deadline(queue_timeout: Option<prost_types::Duration>) -> Duration {
    START_DEADLINE + queue_timeout.and_then(|timeout| Duration::try_from(timeout).ok()).unwrap_or_default()
}

/// Waits until a sandbox has started.
pub(super) async fn until_running(client: &Client, sandbox: v1::Sandbox) -> Result<v1::Sandbox, ApiError> {
    until_running_or(client, sandbox, None).await
}

/// Waits until a new sandbox has started. Like a create, this fails if its agent is lost first.
pub(super) async fn until_first_run(client: &Client, sandbox: v1::Sandbox) -> Result<v1::Sandbox, ApiError> {
    until_running_or(client, sandbox, Some(Phase::Lost)).await
}

async fn until_running_or(
    client: &Client,
    sandbox: v1::Sandbox,
    other: Option<Phase>,
) -> Result<v1::Sandbox, ApiError> {
    if sandbox.phase() == Phase::Running {
        return Ok(sandbox);
    }
    // A sandbox that was resumed during its save stays SUSPENDED until the save has ended.
    let suspended = (sandbox.suspension() != v1::Suspension::Saving).then_some(Phase::Suspended);
    let phases = [Phase::Running, Phase::Stopped, Phase::Failed, Phase::Gone]
        .into_iter()
        .chain(suspended)
        .chain(other);
    let reached = client.with_deadline(START_DEADLINE).wait(by_id(&sandbox.sandbox_id), phases).await?;
    let reached = reached.sandbox.unwrap_or_default();
    match reached.phase() {
        Phase::Running => Ok(reached),
        Phase::Gone => Err(not_found(&sandbox.sandbox_id)),
        Phase::Lost => {
            let message =
                format!("the agent of sandbox {} was lost before it ran; try again", sandbox.sandbox_id);
            Err(ApiError::with_status(StatusCode::SERVICE_UNAVAILABLE, Reason::AgentLost, message))
        }
        phase => {
            let phase = phase.as_str_name().trim_start_matches("PHASE_");
            Err(conflict(format!("sandbox {} is {phase}: {}", sandbox.sandbox_id, reached.reason)))
        }
    }
}

/// When a sandbox expires. Each is cut to the end of the sandbox's maximum lifetime.
#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Never,
    After(Duration),
    /// After this time, unless it would expire later.
    NotBefore(Duration),
}

/// The new values for a sandbox. The default changes nothing.
#[derive(Clone, Default)]
pub(super) struct Change {
    pub expiry: Option<Expiry>,
    pub labels: Option<BTreeMap<String, String>>,
    /// Setting a variable restarts the sandbox.
    pub envs: BTreeMap<String, String>,
    /// The default options remove the policy.
    pub expiry_policy: Option<v1::SandboxOptions>,
}

impl Change {
    pub(super) fn expiry(expiry: Option<Expiry>) -> Self {
        Self { expiry, ..Self::default() }
    }

    pub(super) fn labels(labels: BTreeMap<String, String>) -> Self {
        Self { labels: Some(labels), ..Self::default() }
    }
}

/// Applies the change that `plan` derives from a sandbox. If the sandbox has changed since, it is read and planned again.
pub(super) async fn update(
    client: &Client,
    mut sandbox: v1::Sandbox,
    plan: impl Fn(&v1::Sandbox) -> Change,
) -> Result<v1::Sandbox, ApiError> {
    for _ in 0..UPDATE_ATTEMPTS {
        let Change { expiry, labels, envs, expiry_policy } = plan(&sandbox);
        // `lifetime_end` is 0, which means never, unless the sandbox has a maximum lifetime.
        let expire_time = matches!(expiry, Some(Expiry::Never)).then_some(sandbox.lifetime_end);
        let (ttl, ttl_mode) = match expiry {
            Some(Expiry::After(ttl)) => (Some(ttl), v1::TtlMode::Capped),
            Some(Expiry::NotBefore(ttl)) if sandbox.expire_time != 0 => (Some(ttl), v1::TtlMode::Extend),
            _ => (None, v1::TtlMode::Unspecified),
        };
        let fields = [
            ("ttl", ttl.is_some()),
            ("expire_time", expire_time.is_some()),
            ("labels", labels.is_some()),
            ("envs", !envs.is_empty()),
            ("on_expiry", expiry_policy.is_some()),
        ];
        let paths: Vec<_> =
            fields.into_iter().filter(|(_, set)| *set).map(|(path, _)| path.to_owned()).collect();
        if paths.is_empty() {
            return Ok(sandbox);
        }
        let target = by_id(&sandbox.sandbox_id);
        let request = v1::UpdateSandboxRequest {
            r#ref: Some(target.clone()),
            expected_revision: sandbox.revision,
            update_mask: Some(prost_types::FieldMask { paths }),
            expire_time: expire_time.unwrap_or_default(),
            ttl: ttl.and_then(|ttl| ttl.try_into().ok()),
            ttl_mode: ttl_mode.into(),
            labels: labels.unwrap_or_default(),
            envs,
            options: expiry_policy,
            ..Default::default()
        };
        match client.update(request).await {
            Err(error) if error.is(Reason::RevisionMoved) => {}
            updated => return Ok(updated.map_err(in_e2b_terms)?.sandbox.unwrap_or_default()),
        }
        sandbox = client.get(target, v1::ReadOptions::default()).await?.sandbox.unwrap_or_default();
    }
    let message = format!("other requests keep changing sandbox {}; try again", sandbox.sandbox_id);
    Err(ApiError {
        retry: Retry::Later,
        ..ApiError::with_status(StatusCode::TOO_MANY_REQUESTS, Reason::RevisionMoved, message)
    })
}

/// Keeps a sandbox that had to wait, and begins its timeout. If the gateway dies before this, the cluster terminates it.
pub(super) async fn confirm(
    client: &Client,
    sandbox: v1::Sandbox,
    ttl: Duration,
) -> Result<v1::Sandbox, ApiError> {
    let plan = |sandbox: &v1::Sandbox| {
        if !sandbox.provisional {
            return Change::default();
        }
        let labels = started_now(sandbox.labels.clone());
        Change { expiry: Some(Expiry::After(ttl)), ..Change::labels(labels) }
    };
    update(client, sandbox, plan).await
}

/// Converts an error, and names an invalid field as E2B's API does.
pub(super) fn in_e2b_terms(error: ClientError) -> ApiError {
    let renamed = error.refusal().and_then(|refusal| refusal.violations.first()).and_then(|violation| {
        let field = match violation.field.split(['.', '[']).next()? {
            "labels" => "metadata",
            "envs" => "envVars",
            "ttl" | "expire_time" => "timeout",
            "template" => "templateID",
            "volumes" => "volumeMounts",
            "egress" => "network",
            "options" if violation.field.starts_with("options.egress") => "network",
            _ => return None,
        };
        Some(ApiError::invalid(field, &violation.description))
    });
    renamed.unwrap_or_else(|| error.into())
}

/// Terminates a sandbox without a grace period.
pub(super) async fn terminate(client: &Client, target: v1::SandboxRef) -> Result<(), ClientError> {
    let termination_grace = Some(prost_types::Duration::default());
    let request =
        v1::TerminateSandboxRequest { r#ref: Some(target), termination_grace, ..Default::default() };
    client.terminate(request).await.map(drop)
}

/// Stops a sandbox without a grace period.
pub(super) async fn stop(client: &Client, id: &str) -> Result<v1::Sandbox, ClientError> {
    let termination_grace = Some(prost_types::Duration::default());
    let request = v1::StopSandboxRequest { r#ref: Some(by_id(id)), termination_grace, ..Default::default() };
    Ok(client.stop(request).await?.sandbox.unwrap_or_default())
}
