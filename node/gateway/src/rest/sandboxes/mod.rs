//! Creates, lists, reads and updates sandboxes.

pub(super) mod activity;
pub(super) mod inspect;
pub(super) mod lifecycle;
pub(super) mod previews;

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::http::StatusCode;
use sandkeeper_client::{ClientError, v1};
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[cfg(test)]
use super::call::Namespace;
use super::call::{Call, is_id};
use super::json::sandbox::{Phase, Sandbox};
use super::json::spec::{Egress, FailurePolicy, SandboxSpec};
use super::json::values::{Time, convert_all, items, mask, present};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path, Seconds};

const DEFAULT_CREATE_TIMEOUT: Duration = Duration::from_secs(60);
const CREATE_TIMEOUTS: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);

pub(super) fn routes() -> Vec<Operation> {
    operations![create_sandbox, list_sandboxes, get_sandbox, update_sandbox]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct CreateQuery {
    /// How long a `strong` create waits for the sandbox to run: from 1 second to 1 hour. Defaults to 60 seconds.
    timeout: Option<Seconds>,
}

/// Create a sandbox
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes", tag = "sandboxes", params(Namespace, CreateQuery, IdempotencyKey), responses(
    (status = 201, body = Sandbox),
    (status = 202, body = Sandbox, description = "A `strong` sandbox does not run yet. Its start continues."),
)))]
async fn create_sandbox(
    call: Call<CreateQuery>,
    IdempotencyKey(key): IdempotencyKey,
    Json(spec): Json<SandboxSpec>,
) -> Result<(StatusCode, Json<Sandbox>), ApiError> {
    let timeout = call.query.timeout.map_or(DEFAULT_CREATE_TIMEOUT, |timeout| timeout.0);
    if !CREATE_TIMEOUTS.contains(&timeout) {
        return Err(ApiError::invalid("timeout", "must be from 1 second to 1 hour"));
    }
    let mut request = spec.into_wire("")?;
    if is_id(&request.name) {
        return Err(ApiError::invalid("name", "must not have the form of a sandbox id"));
    }
    let request_id = if key.is_empty() { Uuid::new_v4().to_string() } else { key };
    if request.name.is_empty() {
        request.name = generated_name(&request_id);
    }
    request.request_id.clone_from(&request_id);
    request.namespace.clone_from(&call.namespace);
    let target = call.sandbox(request.name.clone());
    let waits = request.mode() == v1::Mode::Strong || !request.template.is_empty();
    let client = if waits { call.client().with_deadline(timeout) } else { call.client().clone() };
    match client.create(request).await {
        Ok(created) => Ok((StatusCode::CREATED, Sandbox::json(created.sandbox))),
        // A slow start is not a cluster failure.
        Err(error @ ClientError::Deadline { .. }) if waits => {
            let found = call.client().get(target, v1::ReadOptions::default()).await;
            let ours =
                found.ok().and_then(|found| found.sandbox).filter(|found| found.request_id == request_id);
            Ok((StatusCode::ACCEPTED, Json(ours.ok_or(error)?.into())))
        }
        Err(error) => Err(error.into()),
    }
}

/// The name depends only on the request id, so that a retry at any gateway is the same request.
fn generated_name(request_id: &str) -> String {
    let hash = digest(&SHA256, request_id.as_bytes());
    format!("sandbox-{}", hex::encode(&hash.as_ref()[..8]))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// A label selector, such as `team=a,tier in (web,db),!canary`.
    selector: String,
    /// Phases, separated by commas.
    #[cfg_attr(test, param(example = "running,suspended"))]
    phase: String,
    agent_id: String,
    /// Only the caller's own sandboxes.
    mine: bool,
    /// Only those of the owner with this id.
    owner: String,
    /// Also list the warm instances of templates.
    include_warm: bool,
    /// Defaults to 500.
    #[cfg_attr(test, param(maximum = 5000))]
    page_size: u32,
    /// The `next_page_token` of the previous page. It is valid for one minute, at any gateway.
    page_token: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SandboxList {
    /// Ordered by id. A page may be short, or empty, without being the last.
    sandboxes: Vec<Sandbox>,
    /// Empty on the last page.
    next_page_token: String,
    /// All pages reflect this revision. To follow changes, watch events from the next one.
    revision: u64,
}

/// List sandboxes
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes", tag = "sandboxes", params(Namespace, ListQuery),
    responses((status = 200, body = SandboxList))))]
async fn list_sandboxes(call: Call<ListQuery>) -> Result<Json<SandboxList>, ApiError> {
    let namespace = call.namespace_filter();
    let ListQuery { selector, phase, agent_id, mine, owner, include_warm, page_size, page_token } =
        call.query;
    let phases = items(&phase).map(|name| Phase::deserialize(StrDeserializer::new(name)));
    let phases = phases.collect::<Result<Vec<_>, serde::de::value::Error>>();
    let phases = phases.map_err(|error| ApiError::invalid("phase", error))?;
    let request = v1::ListSandboxesRequest {
        namespace,
        selector,
        phases: Phase::to_wire(&phases),
        agent_id,
        mine,
        owner,
        include_warm,
        page_size,
        page_token,
        ..Default::default()
    };
    let mut page = call.caller.client.list(request).await?;
    // The cluster does not distinguish `exited` from `failed`.
    page.sandboxes.retain(|found| {
        phases.is_empty() || Phase::from_sandbox(found).is_some_and(|it| phases.contains(&it))
    });
    let revision = page.header.unwrap_or_default().revision;
    Ok(Json(SandboxList {
        sandboxes: convert_all(page.sandboxes),
        next_page_token: page.next_page_token,
        revision,
    }))
}

/// Get a sandbox
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}", tag = "sandboxes", params(Namespace),
    responses((status = 200, body = Sandbox))))]
async fn get_sandbox(call: Call, Path(sandbox): Path<String>) -> Result<Json<Sandbox>, ApiError> {
    Ok(Sandbox::json(call.client().get(call.sandbox(sandbox), v1::ReadOptions::default()).await?.sandbox))
}

/// The fields to change. The others keep their values.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"ttl": "1h", "labels": {"team": "a"}}))))]
struct SandboxUpdate {
    /// The remaining lifetime, from now.
    ttl: Option<Seconds>,
    /// `null` means never.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<Time>))]
    #[expect(clippy::option_option, reason = "absent and null differ")]
    expire_time: Option<Option<Time>>,
    /// Resizes a running container in place. An amount that is left out stays as it is.
    resources: Option<super::json::spec::Resources>,
    /// A running sandbox restarts with this image, and keeps its home and named volumes. The response waits for the pull.
    image: Option<String>,
    /// Lets a change of the image discard kept files, saved memory and all files on a disk.
    #[serde(default)]
    discard_files: bool,
    /// Replaces all labels.
    labels: Option<BTreeMap<String, String>>,
    failure_policy: Option<FailurePolicy>,
    recovery_timeout_seconds: Option<u32>,
    /// Variables to set. Any change of a variable restarts a running sandbox.
    #[serde(default)]
    envs: BTreeMap<String, String>,
    #[serde(default)]
    secret_envs: BTreeMap<String, String>,
    /// Variables and secrets to remove.
    #[serde(default)]
    unset_envs: Vec<String>,
    /// Replaces the allow list. `null` allows everything. A change of egress rules restarts nothing, and the response
    /// waits until the agent enforces it.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<Egress>))]
    #[expect(clippy::option_option, reason = "absent and null differ")]
    egress: Option<Option<Egress>>,
    #[serde(default)]
    options: OptionsUpdate,
    /// Fail with 409 unless the sandbox is still at this revision.
    #[serde(default)]
    expected_revision: u64,
}

/// Each list that is given replaces the sandbox's.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct OptionsUpdate {
    egress_deny: Option<Vec<String>>,
    /// The sandbox must have been created with `egress_headers` or `egress_intercept`.
    egress_headers: Option<Vec<String>>,
}

/// Update a sandbox
#[cfg_attr(test, utoipa::path(patch, path = "/v1/sandboxes/{sandbox}", tag = "sandboxes", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Sandbox))))]
async fn update_sandbox(
    call: Call,
    Path(sandbox): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(update): Json<SandboxUpdate>,
) -> Result<Json<Sandbox>, ApiError> {
    let expire_time = update.expire_time.map(|time| time.map_or(0, |time| time.0));
    if let Some(ttl) = &update.ttl {
        if expire_time.is_some() {
            return Err(ApiError::invalid("expire_time", "conflicts with ttl"));
        }
        if ttl.0.is_zero() {
            return Err(ApiError::invalid("ttl", "must be positive"));
        }
        // An older cluster is sent a time, which differs in each attempt.
        if !request_id.is_empty() {
            let feature = "ttl with Idempotency-Key";
            call.client().require_version(sandkeeper_client::versions::TTL_UPDATES, feature).await?;
        }
    }
    let update_mask = mask(&[
        ("ttl", update.ttl.is_some()),
        ("expire_time", expire_time.is_some()),
        ("labels", update.labels.is_some()),
        ("failure_policy", update.failure_policy.is_some()),
        ("recovery_timeout_seconds", update.recovery_timeout_seconds.is_some()),
        ("envs", !update.envs.is_empty() || !update.unset_envs.is_empty()),
        ("secret_envs", !update.secret_envs.is_empty()),
        ("egress", update.egress.is_some()),
        ("egress_deny", update.options.egress_deny.is_some()),
        ("egress_headers", update.options.egress_headers.is_some()),
        ("resources", update.resources.is_some()),
        ("image", update.image.is_some()),
    ])?;
    let options = v1::SandboxOptions {
        egress_deny: update.options.egress_deny.unwrap_or_default(),
        egress_headers: update.options.egress_headers.unwrap_or_default(),
        ..Default::default()
    };
    let request = v1::UpdateSandboxRequest {
        options: Some(options).filter(|options| *options != v1::SandboxOptions::default()),
        egress: update.egress.flatten().map(Into::into),
        request_id,
        r#ref: Some(call.sandbox(sandbox)),
        expected_revision: update.expected_revision,
        update_mask: Some(update_mask),
        expire_time: expire_time.unwrap_or_default(),
        ttl: update.ttl.and_then(|ttl| ttl.0.try_into().ok()),
        ttl_mode: v1::TtlMode::Unspecified.into(),
        labels: update.labels.unwrap_or_default(),
        failure_policy: update.failure_policy.map_or(0, Into::into),
        recovery_timeout_seconds: update.recovery_timeout_seconds.unwrap_or_default(),
        envs: update.envs,
        unset_envs: update.unset_envs,
        secret_envs: update.secret_envs,
        resources: update.resources.map(Into::into),
        image: update.image.unwrap_or_default(),
        discard_files: update.discard_files,
    };
    let updated = call.client().update(request).await?;
    Ok(Sandbox::with_warning(updated.sandbox, updated.warning))
}
