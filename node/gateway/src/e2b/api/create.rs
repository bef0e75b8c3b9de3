//! Creates a sandbox from a template or a snapshot.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use sandkeeper_client::v1::create_sandbox_request::Expiry;
use sandkeeper_client::{Ceilings, Reason, v1};
use sandkeeper_templates::builtin::provision::with_workload;
use serde::Deserialize;

use super::creation::Creation;
use super::network::{NetworkOptions, RequestedEgress};
use super::queue::Queue;
use super::replacement::Replacements;
use super::sandbox::{self, Change, Connection, MIB};
use super::template_name::TemplateName;
use super::unsupported::{self, OtherOptions};
use super::volumes::holder;
use super::{catalog, fork, label, snapshots};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json};

/// As on E2B, an automatic resume lasts for the timeout of the create, but at least this long.
const MIN_RESUME_TTL: Duration = Duration::from_mins(5);
/// A sandbox has at most 64 labels, and the gateway needs some of them.
const MAX_METADATA: usize = 56;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NewSandbox {
    #[serde(rename = "templateID")]
    template_id: String,
    timeout: Option<NonZeroU32>,
    cpu_count: Option<NonZeroU32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<NonZeroU32>,
    metadata: Option<BTreeMap<String, String>>,
    env_vars: Option<BTreeMap<String, String>>,
    volume_mounts: Option<Vec<Mount>>,
    #[serde(rename = "allow_internet_access")]
    allow_internet_access: Option<bool>,
    network: Option<NetworkOptions>,
    paused_retention_seconds: Option<u32>,
    auto_pause: Option<bool>,
    /// False: the timeout stops the sandbox, and keeps only its disk.
    auto_pause_memory: Option<bool>,
    auto_resume: Option<AutoResume>,
    /// Older SDKs ask for an access token with this. Every sandbox has one.
    #[serde(rename = "secure")]
    _secure: Option<bool>,
    #[serde(flatten)]
    other: OtherOptions,
}

impl NewSandbox {
    /// The options of a sandbox that its timeout pauses.
    fn expiry_policy(&self) -> Result<Option<v1::SandboxOptions>, ApiError> {
        let auto_resume = self.auto_resume.as_ref().is_some_and(|resume| resume.enabled);
        let pauses = self.auto_pause == Some(true);
        let keeps_memory = self.auto_pause_memory != Some(false);
        if !pauses && !keeps_memory {
            return Err(ApiError::invalid("autoPauseMemory", "needs autoPause"));
        }
        if auto_resume && !pauses {
            return Err(ApiError::invalid("autoResume", "needs autoPause"));
        }
        if auto_resume && !keeps_memory {
            return Err(ApiError::invalid("autoResume", "needs a pause that keeps the memory"));
        }
        if !pauses {
            return Ok(None);
        }
        let action = if keeps_memory { v1::ExpiryAction::Suspend } else { v1::ExpiryAction::Stop };
        let retention = self.paused_retention_seconds.map(sandbox::seconds);
        Ok(Some(v1::SandboxOptions {
            on_expiry: action.into(),
            paused_retention: retention.or(sandbox::DEFAULT_RETENTION.try_into().ok()),
            resume_ttl: sandbox::lifetime(self.timeout).max(MIN_RESUME_TTL).try_into().ok(),
            auto_resume,
            ..Default::default()
        }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AutoResume {
    enabled: bool,
}

#[derive(Deserialize)]
struct Mount {
    name: String,
    path: String,
}

pub(super) async fn create(
    State(gateway): State<Gateway>,
    caller: Caller,
    queue: Queue,
    creation: Creation,
    headers: HeaderMap,
    Json(mut new): Json<NewSandbox>,
) -> Result<Created<Connection>, ApiError> {
    new.other.reject()?;
    let network = new.network.take().unwrap_or_default();
    let egress = network.egress(&caller, new.allow_internet_access).await?;
    let ttl = sandbox::first_lifetime(&gateway, &caller, new.timeout).await;
    let timeout_kills = new.auto_pause == Some(false) && !always_sends_auto_pause(&headers);
    let mut request = cluster_request(new, ttl, &caller, &creation)?;
    let rules = gateway.rules(caller.namespace()).await;
    request.labels.extend(network.previews(gateway.config(), &rules)?.to_labels());
    let names = vec![request.name.clone()];
    let owner = caller.clone();
    let _connected = queue.disconnected.clone().drop_guard();
    // The caller of a repeatable request may ask for the first sandbox again, and a lost sandbox keeps its volumes.
    let replacements = Replacements::new(!creation.repeatable && request.volumes.is_empty());
    let work = Box::pin(queue.run(caller.client.clone(), move |queue_timeout| {
        let request = v1::CreateSandboxRequest { queue_timeout, ..request.clone() };
        let owner = owner.clone();
        let egress = egress.clone();
        let replacements = replacements.clone();
        async move {
            let attempt = |request| Box::pin(start(owner.clone(), request, egress.clone(), timeout_kills));
            let started = replacements.run(&owner, request, attempt).await?;
            sandbox::confirm(&owner.client, started, ttl).await
        }
    }));
    let sandbox = creation.run(&gateway, &caller, names, work).await.map_err(|error| {
        let longest = Ceilings::from(&*rules).ttl(ttl);
        let is_too_long =
            longest < ttl && error.reason == Reason::QuotaExceeded && error.is_permanent_limit();
        // Frameworks recognize E2B's words.
        if is_too_long {
            error.prefixed(format_args!("Timeout cannot be greater than {} seconds", longest.as_secs()))
        } else {
            error
        }
    })?;
    Ok(Created(Connection::issue(&gateway, &caller, &sandbox)))
}

/// Older SDKs send `autoPause: false` although their user has chosen nothing. That must not override a template.
fn always_sends_auto_pause(headers: &HeaderMap) -> bool {
    let version = headers.get("package_version").and_then(|version| version.to_str().ok());
    version.is_some_and(|version| version.split('.').map_while(|part| part.parse::<u32>().ok()).lt([2, 45]))
}

/// The request for the cluster. It sets only what the caller has set, because most fields prevent a warm start.
fn cluster_request(
    new: NewSandbox,
    ttl: Duration,
    caller: &Caller,
    creation: &Creation,
) -> Result<v1::CreateSandboxRequest, ApiError> {
    let options = new.expiry_policy()?.map(Box::new);
    let mut labels = new.metadata.unwrap_or_default();
    if labels.len() > MAX_METADATA {
        return Err(ApiError::invalid("metadata", format_args!("must have at most {MAX_METADATA} entries")));
    }
    if let Some(key) = labels.keys().find(|key| label::is_reserved(key) || *key == label::RUNTIME_CLASS.name)
    {
        return Err(ApiError::invalid("metadata", format_args!("the key {key:?} is reserved")));
    }
    if new.paused_retention_seconds.is_some() {
        label::PAUSED_RETENTION.set(&mut labels, sandbox::checked_retention(new.paused_retention_seconds)?);
    }
    // A repeated request must be identical, so it gets this label afterwards.
    if !creation.repeatable {
        labels = sandbox::started_now(labels);
    }
    let template = snapshots::without_default_tag(&new.template_id).to_owned();
    if template.is_empty() {
        return Err(ApiError::invalid("templateID", "must not be empty"));
    }
    let resources = v1::Resources {
        cpu_millis: new.cpu_count.map(|count| i64::from(count.get()) * 1000),
        memory_bytes: new.memory_mb.map(|size| i64::from(size.get()) * MIB as i64),
    };
    let mount = |Mount { name, path }| v1::VolumeMount { volume: name, path, ..Default::default() };
    Ok(v1::CreateSandboxRequest {
        request_id: creation.name("e2b-"),
        namespace: caller.namespace().to_owned(),
        name: creation.name("e2b-"),
        template,
        labels,
        envs: new.env_vars.unwrap_or_default(),
        expiry: ttl.try_into().ok().map(Expiry::Ttl),
        resources: Some(resources).filter(|resources| *resources != v1::Resources::default()),
        volumes: new.volume_mounts.into_iter().flatten().map(mount).collect(),
        options,
        ..Default::default()
    })
}

/// With `timeout_kills`, the timeout terminates the sandbox even if its template would pause it.
async fn start(
    caller: Caller,
    request: v1::CreateSandboxRequest,
    egress: Option<RequestedEgress>,
    timeout_kills: bool,
) -> Result<v1::Sandbox, ApiError> {
    // Only snapshots have upper-case names, so the snapshot `Base` is not hidden by the template `base`.
    if request.template.contains(char::is_uppercase)
        && !snapshots::with_id(&caller, &request.template).await?.is_empty()
    {
        return from_snapshot(&caller, request, egress).await;
    }
    let Some(created) = Box::pin(from_template(&caller, request.clone(), egress.clone())).await? else {
        return from_snapshot(&caller, request, egress).await;
    };
    let mut created_sandbox = created.sandbox.unwrap_or_default();
    if created.duplicate {
        // Another token of the namespace may have sent the first request.
        created_sandbox = sandbox::enter(&caller, &created_sandbox.sandbox_id).await?;
    }
    if is_stopped_by_timeout(request.options.as_deref()) {
        created_sandbox = sandbox::keep_files(&caller.client, created_sandbox).await?;
    }
    sandbox::update(&caller.client, created_sandbox, |sandbox| {
        let labels = (!label::STARTED_AT.is_set(&sandbox.labels))
            .then(|| sandbox::started_now(sandbox.labels.clone()));
        // A create can replace the template's policy, but cannot remove it.
        let expiry_policy =
            (timeout_kills && sandbox::expiry_policy(sandbox).is_some()).then(v1::SandboxOptions::default);
        Change { labels, expiry_policy, ..Change::default() }
    })
    .await
}

fn is_stopped_by_timeout(options: Option<&v1::SandboxOptions>) -> bool {
    options.is_some_and(|options| options.on_expiry() == v1::ExpiryAction::Stop)
}

/// `None`: there is no such template.
async fn from_template(
    caller: &Caller,
    mut request: v1::CreateSandboxRequest,
    egress: Option<RequestedEgress>,
) -> Result<Option<v1::CreateSandboxResponse>, ApiError> {
    let Ok(name) = TemplateName::parse("templateID", &request.template) else { return Ok(None) };
    let shared = catalog::shared(caller, &request.template).await?;
    request.template = name.template();
    // Most creates need not read the template.
    if shared.is_some() || egress.is_some() || name.build_id().is_some() {
        let tagged = if let Some(shared) = shared {
            request.template_namespace.clone_from(&shared.template.namespace);
            shared
        } else if let Some(tagged) = catalog::find(caller, &name).await? {
            tagged
        } else {
            let Some(replaced) = catalog::replaced_build(caller, &name).await? else {
                return Ok(None);
            };
            request = overriding(request, replaced.spec);
            replaced.current
        };
        if let Some(egress) = egress {
            egress.apply_to(&mut request, &tagged.spec())?;
        }
        request.template = tagged.template.name;
    }
    let client = caller.client.with_deadline(sandbox::start_deadline(request.queue_timeout));
    let created = holder::evicting(&client, || client.create(request.clone())).await;
    catalog::unless(Reason::TemplateNotFound, created).map_err(sandbox::in_e2b_terms)
}

/// Makes a request run an earlier build, with the current settings of its template.
fn overriding(
    request: v1::CreateSandboxRequest,
    mut built: v1::CreateSandboxRequest,
) -> v1::CreateSandboxRequest {
    if let Some(wanted) = request.resources {
        let size = built.resources.get_or_insert_default();
        size.cpu_millis = wanted.cpu_millis.or(size.cpu_millis);
        size.memory_bytes = wanted.memory_bytes.or(size.memory_bytes);
    }
    // A request can replace the template's probe, but cannot remove it.
    let command = ["/bin/sh", "-c", ":"].map(str::to_owned).to_vec();
    let check = Some(v1::probe::Check::Command(v1::CommandCheck { command }));
    built.readiness.get_or_insert(v1::Probe { check, ..Default::default() });
    with_workload(request, built)
}

async fn from_snapshot(
    caller: &Caller,
    request: v1::CreateSandboxRequest,
    egress: Option<RequestedEgress>,
) -> Result<v1::Sandbox, ApiError> {
    let v1::CreateSandboxRequest {
        request_id,
        name,
        template,
        mut labels,
        mut envs,
        expiry,
        resources,
        volumes,
        options,
        queue_timeout,
        ..
    } = request;
    let Some(snapshot) = snapshots::with_id(caller, &template).await?.pop() else {
        return Err(catalog::missing(caller, &template));
    };
    let overrides = [("cpuCount and memoryMB", resources.is_some()), ("volumeMounts", !volumes.is_empty())];
    if let Some((field, _)) = overrides.into_iter().find(|(_, set)| *set) {
        return Err(unsupported::option(field, "a sandbox from a snapshot has the settings of its source"));
    }
    label::TEMPLATE.set(&mut labels, template);
    sandbox::inherit_origin(&mut labels, &snapshot);
    let ttl = if let Some(Expiry::Ttl(ttl)) = expiry { Some(ttl) } else { None };
    let mut request = v1::ForkSandboxRequest {
        request_id: format!("{request_id}-fork"),
        from_last_checkpoint: true,
        queue_timeout,
        ..fork::request(&snapshot, &name, ttl)
    };
    // Variables that are set afterwards restart the sandbox, which would discard its memory.
    if !snapshot.saved_on_machine.is_empty() {
        request.envs = std::mem::take(&mut envs);
    }
    let mut forked = match egress {
        Some(egress) => {
            let rules = egress.for_sandbox(caller, &snapshot).await?;
            Box::pin(fork::copy_with_rules(caller, request, &rules)).await?
        }
        None => fork::copy(caller, request).await?,
    };
    if is_stopped_by_timeout(options.as_deref()) {
        forked = sandbox::keep_files(&caller.client, forked).await?;
    }
    let change = Change { envs, expiry_policy: options.map(|options| *options), ..Change::default() };
    fork::finish(caller, forked, labels, change, queue_timeout).await
}
