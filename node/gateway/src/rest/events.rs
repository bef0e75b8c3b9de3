//! The history of a sandbox, and the stream of all events.

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{Response, sse};
use futures::Stream;
use sandkeeper_client::{Watch, v1};
use serde::{Deserialize, Serialize};

use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::json::spec::Resources;
use super::json::values::{Time, convert_all, items, lower_case};
use super::operation::{Operation, operations};
use super::sse::{LAST_EVENT_ID, respond, with_json};
use crate::error::ApiError;
#[cfg(test)]
use crate::error::ErrorBody;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Path};

const TYPE_PREFIX: &str = "EVENT_TYPE_";

pub(super) fn routes() -> Vec<Operation> {
    operations![get_history, watch_events]
}

/// One change to the cluster's state. Fields that do not apply to it are empty.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Event {
    /// The position in the history.
    revision: u64,
    time: Time,
    #[cfg_attr(test, schema(examples("sandbox_running")))]
    r#type: String,
    /// Who caused the event.
    actor: String,
    reason: String,
    /// The request's `Idempotency-Key`, or a generated id.
    request_id: String,
    namespace: String,
    /// The name of the sandbox.
    name: String,
    sandbox_id: String,
    agent_id: String,
    generation: u64,
    exit_code: Option<i32>,
    /// For `sandbox_updated`, the fields that have new values.
    changed: Vec<String>,
    volume: String,
    snapshot: String,
    /// For an event that makes or changes an allocation, what it reserves. Null means its limits in full.
    reservation: Option<Resources>,
    /// For `sandbox_allocated`, the CDI names of the sandbox's devices.
    assigned_devices: Vec<String>,
}

impl From<v1::Event> for Event {
    fn from(wire: v1::Event) -> Self {
        Self {
            r#type: lower_case(wire.r#type().as_str_name(), TYPE_PREFIX),
            revision: wire.revision,
            time: Time(wire.time),
            actor: wire.actor,
            reason: wire.reason,
            request_id: wire.request_id,
            namespace: wire.namespace,
            name: wire.name,
            sandbox_id: wire.sandbox_id,
            agent_id: wire.agent_id,
            generation: wire.generation,
            exit_code: wire.exit_code,
            changed: wire.changed,
            volume: wire.volume.map_or_default(|volume| volume.name),
            snapshot: wire.volume_snapshot.map_or_default(|snapshot| snapshot.name),
            reservation: wire.reservation.map(Into::into),
            assigned_devices: wire.assigned_devices,
        }
    }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct HistoryQuery {
    /// Return the newest events up to this number. Defaults to 1,000.
    limit: u32,
    /// Return only earlier events. To continue a truncated list, pass the revision of its first event.
    before_revision: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct History {
    /// Oldest first.
    events: Vec<Event>,
    /// There are earlier events, or the retained history is too short to tell.
    truncated: bool,
}

/// List the events of a sandbox
///
/// A name selects every sandbox that has had it.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/history", tag = "events", params(Namespace, HistoryQuery),
    responses((status = 200, body = History))))]
async fn get_history(
    call: Call<HistoryQuery>,
    Path(sandbox): Path<String>,
) -> Result<Json<History>, ApiError> {
    let v1::SandboxRef { sandbox_id, namespace, name } = call.sandbox(sandbox);
    // As on every route, an id needs no namespace.
    let namespace = if sandbox_id.is_empty() { namespace } else { String::new() };
    let filter = Some(v1::EventFilter { namespace, name, sandbox_id, ..Default::default() });
    let HistoryQuery { limit, before_revision } = call.query;
    let found =
        call.client().events(v1::ListEventsRequest { filter, limit, read: None, before_revision }).await?;
    Ok(Json(History { events: convert_all(found.events), truncated: found.truncated }))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct WatchQuery {
    /// The first revision to send. By default, only new events are sent. `Last-Event-ID` takes precedence.
    from_revision: u64,
    /// Event types, separated by commas.
    #[serde(rename = "type")]
    #[cfg_attr(test, param(example = "sandbox_running,sandbox_failed"))]
    types: String,
    /// The name of a sandbox.
    name: String,
    sandbox_id: String,
    agent_id: String,
    volume: String,
}

/// Stream events
///
/// Each server-sent event has an `Event` as its data. A message with only an `id` advances the position. Events about
/// agents and the cluster belong to no namespace, and need `namespace=*`. A failure ends the stream with an event named
/// `error`, whose data is an `Error`.
#[cfg_attr(test, utoipa::path(get, path = "/v1/events", tag = "events", params(
    Namespace, WatchQuery,
    ("Last-Event-ID" = Option<String>, Header, nullable = false, description = "Resume after the message with this `id`, at any gateway."),
), responses(
    (status = 200, body = String, content_type = "text/event-stream"),
    (status = 410, body = ErrorBody, description = "The position was compacted, or the cluster was restored. \
        List the current state, and watch from its revision plus 1."),
)))]
async fn watch_events(
    State(gateway): State<Gateway>,
    call: Call<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let namespace = call.namespace_filter();
    let WatchQuery { from_revision, types, name, sandbox_id, agent_id, volume } = call.query;
    let types = items(&types).map(event_type).collect::<Result<_, _>>()?;
    let filter = v1::EventFilter { namespace, name, sandbox_id, agent_id, types, volume };
    let (cluster_id, from) = match headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        Some(id) => id.to_str().ok().and_then(position_after).ok_or_else(|| {
            ApiError::invalid(LAST_EVENT_ID, "must be the id of an event, in the form CLUSTER:REVISION")
        })?,
        None => ("", from_revision),
    };
    let mut watch = call.caller.lasting_client(&gateway).watch(from, filter).in_cluster(cluster_id);
    // Until the first response, an error can still have its own status.
    let first = watch.next().await?;
    Ok(respond(&gateway, messages(watch, first.events)))
}

fn event_type(name: &str) -> Result<i32, ApiError> {
    let found = v1::EventType::from_str_name(&format!("{TYPE_PREFIX}{}", name.to_ascii_uppercase()));
    let problem = || format!("`{name}` is not an event type, such as sandbox_running");
    found.map(Into::into).ok_or_else(|| ApiError::invalid("type", problem()))
}

/// The cluster of an event id, and the next revision.
fn position_after(id: &str) -> Option<(&str, u64)> {
    let (cluster_id, revision) = id.rsplit_once(':').filter(|(cluster_id, _)| !cluster_id.is_empty())?;
    Some((cluster_id, revision.parse::<u64>().ok()?.checked_add(1)?))
}

fn messages(
    mut watch: Watch,
    mut events: Vec<v1::Event>,
) -> impl Stream<Item = Result<sse::Event, ApiError>> {
    async_stream::try_stream! {
        let mut last_sent = None;
        loop {
            for event in events {
                last_sent = Some(event.revision);
                yield with_json(message(&watch, event.revision), &Event::from(event));
            }
            // Without this, a client whose filter rarely matches would resume from a compacted revision.
            let reached = watch.position().unwrap_or(1) - 1;
            if last_sent != Some(reached) {
                last_sent = Some(reached);
                yield message(&watch, reached);
            }
            events = watch.next().await?.events;
        }
    }
}

fn message(watch: &Watch, revision: u64) -> sse::Event {
    sse::Event::default().id(format!("{}:{revision}", watch.cluster_id()))
}
