//! Describes and lists sandboxes.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract;
use axum::response::Response;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::paging::{MAX_LIMIT, Order, Paging};
use super::sandbox::{self, Identity, LiveSandbox, MIB, State};
use super::{label, network};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::preview::allows_public_traffic;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};
use crate::tokens::signing::Purpose;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Info {
    #[serde(flatten)]
    identity: Identity,
    state: Option<State>,
    metadata: BTreeMap<String, String>,
    started_at: Timestamp,
    end_at: Timestamp,
    /// 0: no limit.
    cpu_count: u64,
    /// 0: no limit.
    #[serde(rename = "memoryMB")]
    memory_mb: u64,
    /// The SDKs require this field, but do not show it. It would cost a call for each sandbox, so it is always 0.
    #[serde(rename = "diskSizeMB")]
    disk_size_mb: u64,
    paused_retention_seconds: Option<u64>,
    /// When a paused sandbox is terminated.
    expires_at: Option<Timestamp>,
    volume_mounts: Vec<Value>,
    allow_internet_access: Option<bool>,
    network: Value,
    lifecycle: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    envd_access_token: Option<String>,
}

impl Info {
    fn new(gateway: &Gateway, sandbox: &v1::Sandbox, may_be_public: bool) -> Self {
        let state = State::from_sandbox(sandbox);
        let expiry = (sandbox.expire_time != 0).then(|| sandbox::timestamp(sandbox.expire_time));
        let resources = sandbox.resources.unwrap_or_default();
        let named = sandbox.volumes.iter().filter(|mount| mount.kind() == v1::VolumeKind::Named);
        let policy = sandbox::expiry_policy(sandbox);
        Self {
            identity: Identity::new(gateway, sandbox),
            state,
            metadata: sandbox::metadata(sandbox),
            started_at: sandbox::started_at(sandbox),
            // The field cannot be null, so a sandbox that never expires gets the latest time.
            end_at: expiry.unwrap_or_else(|| sandbox::timestamp(i64::MAX)),
            cpu_count: resources.cpu_millis().unsigned_abs().div_ceil(1000),
            memory_mb: resources.memory_bytes().unsigned_abs().div_ceil(MIB),
            disk_size_mb: 0,
            paused_retention_seconds: sandbox::paused_retention(sandbox).map(|retention| retention.as_secs()),
            expires_at: expiry.filter(|_| state == Some(State::Paused)),
            volume_mounts: named.map(|mount| json!({ "name": mount.volume, "path": mount.path })).collect(),
            allow_internet_access: sandbox
                .egress
                .as_ref()
                .and_then(|egress| egress.allow.is_empty().then_some(false)),
            network: network::describe(sandbox, may_be_public),
            lifecycle: json!({
                "onTimeout": if policy.is_some() { "pause" } else { "kill" },
                "autoResume": policy.is_some_and(|policy| policy.auto_resume),
            }),
            envd_access_token: None,
        }
    }
}

pub(super) async fn get(
    extract::State(gateway): extract::State<Gateway>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Info>, ApiError> {
    let LiveSandbox { sandbox, may_enter } = sandbox::find_live(&caller, &id).await?;
    // Older SDKs connect with this call.
    let envd_access_token = may_enter.then(|| caller.issue(&gateway, Purpose::Sandbox, &sandbox.sandbox_id));
    let may_be_public = allows_public_traffic(&gateway, caller.namespace()).await;
    Ok(Json(Info { envd_access_token, ..Info::new(&gateway, &sandbox, may_be_public) }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Filter {
    metadata: Option<String>,
    /// Separated by commas.
    state: Option<String>,
    template: Option<String>,
    started_after: Option<Timestamp>,
    #[serde(default)]
    order: Order,
    limit: Option<usize>,
    next_token: Option<String>,
}

pub(super) async fn list(
    extract::State(gateway): extract::State<Gateway>,
    caller: Caller,
    Query(filter): Query<Filter>,
) -> Result<Response, ApiError> {
    let paging = Paging::new(filter.order, filter.limit, filter.next_token.as_deref())?;
    read_page(&gateway, &caller, &filter, &paging).await
}

async fn read_page(
    gateway: &Gateway,
    caller: &Caller,
    filter: &Filter,
    paging: &Paging,
) -> Result<Response, ApiError> {
    let state = |name: &str| match name {
        "running" => Ok(State::Running),
        "paused" => Ok(State::Paused),
        _ => Err(ApiError::invalid("state", "must be running or paused")),
    };
    let names = filter.state.as_deref().filter(|names| !names.is_empty()).unwrap_or("running,paused");
    let states = names.split(',').map(state).collect::<Result<Vec<_>, _>>()?;
    let phases = states.iter().flat_map(|state| state.phases()).map(|phase| i32::from(*phase));
    let request = v1::ListSandboxesRequest {
        phases: phases.collect::<BTreeSet<_>>().into_iter().collect(),
        by_start: Some(v1::StartOrder {
            template: filter.template.clone().unwrap_or_default(),
            since_micros: filter.started_after.map_or(0, Timestamp::as_microsecond),
            ..Default::default()
        }),
        namespace: caller.namespace().to_owned(),
        label_selector: metadata_filter(filter.metadata.as_deref().unwrap_or_default())?,
        ..Default::default()
    };
    // Older nodes ignore the filters of `by_start`, and no node knows which sandboxes this API hides.
    let keep = |sandbox: &v1::Sandbox| {
        State::from_sandbox(sandbox).is_some_and(|state| states.contains(&state))
            && filter.template.as_ref().is_none_or(|template| *template == sandbox::template(sandbox))
            && filter.started_after.is_none_or(|time| sandbox::started_at(sandbox) >= time)
    };
    let may_be_public = allows_public_traffic(gateway, caller.namespace()).await;
    let page = paging.read(&caller.client, request, keep).await?;
    Ok(page.respond(|sandbox| Info::new(gateway, sandbox, may_be_public)))
}

/// The list route for older SDKs, which support neither paused sandboxes nor paging.
pub(super) async fn list_running(
    gateway: extract::State<Gateway>,
    caller: Caller,
    Query(filter): Query<Filter>,
) -> Result<Response, ApiError> {
    let limit = filter.limit.or(Some(MAX_LIMIT));
    let paging = Paging::new(filter.order, limit, filter.next_token.as_deref())?.never_short();
    read_page(&gateway, &caller, &Filter { state: Some("running".to_owned()), ..filter }, &paging).await
}

/// The SDKs percent-encode each key and value, and then encode the pairs as a query of their own.
fn metadata_filter(query: &str) -> Result<BTreeMap<String, String>, ApiError> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = url::form_urlencoded::parse(query.as_bytes());
    let labels: BTreeMap<_, _> = pairs.map(|(key, value)| (decode(&key), decode(&value))).collect();
    match labels.keys().find(|key| label::is_reserved(key)) {
        Some(key) => Err(ApiError::invalid("metadata", format_args!("the key {key:?} is reserved"))),
        None => Ok(labels),
    }
}
