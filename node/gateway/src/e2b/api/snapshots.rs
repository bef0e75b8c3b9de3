//! Snapshots. They share their names with templates.
//!
//! A disk is valid only with the image and specification of its sandbox, so a snapshot is a whole sandbox: a fork that is
//! not running and expires only with the namespace's maximum lifetime.
//! With its source's memory it is SUSPENDED, and otherwise STOPPED.
//! Sandboxes are created from it by forking it again.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use sandkeeper_client::{ClientError, Reason, v1, versions};
use serde::{Deserialize, Serialize};

use super::creation::{self, Creation};
use super::paging::{MAX_LIMIT, Order, Paging};
use super::sandbox::{self, Change, SNAPSHOT_PREFIX};
use super::unsupported::{self, OtherOptions};
use super::{catalog, fork, label};
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json, Path, Query};

/// An unfinished snapshot expires after this time.
const UNFINISHED_TTL: Duration = Duration::from_mins(10);
const MAX_NAME_BYTES: usize = 128;
const ACTION: &str = "take a snapshot of";

#[derive(Serialize)]
pub(super) struct Snapshot {
    #[serde(rename = "snapshotID")]
    id: String,
    names: Vec<String>,
}

impl Snapshot {
    fn from_sandbox(sandbox: &v1::Sandbox) -> Self {
        let id = label::SNAPSHOT.get(&sandbox.labels).unwrap_or_default();
        Self { names: if id == sandbox.name { Vec::new() } else { vec![id.clone()] }, id }
    }
}

#[derive(Deserialize)]
pub(super) struct NewSnapshot {
    name: Option<String>,
    /// None: the snapshot has the memory if the sandbox can save it.
    memory: Option<bool>,
    #[serde(flatten)]
    other: OtherOptions,
}

pub(super) async fn create(
    State(gateway): State<Gateway>,
    caller: Caller,
    creation: Creation,
    Path(id): Path<String>,
    Json(new): Json<NewSnapshot>,
) -> Result<Created<Snapshot>, ApiError> {
    new.other.reject()?;
    let source = sandbox::enter(&caller, &id).await?;
    fork::require_files(&caller, &source, ACTION).await?;
    if new.memory == Some(true) {
        require_memory(&caller, &source).await?;
    }
    let name = creation.name(SNAPSHOT_PREFIX);
    let snapshot_id = match &new.name {
        Some(given) => checked_name(&caller, without_default_tag(given)).await?,
        None => name.clone(),
    };
    let ttl = gateway.ceilings(caller.namespace()).await.ttl(UNFINISHED_TTL);
    // A snapshot is kept even if its client has disconnected: it can be listed, and may have replaced another.
    let work = Box::pin(take(caller.clone(), source, name, snapshot_id, ttl, new.memory != Some(false)));
    let snapshot = creation.run(&gateway, &caller, Vec::new(), work).await?;
    Ok(Created(Snapshot::from_sandbox(&snapshot)))
}

async fn require_memory(caller: &Caller, source: &v1::Sandbox) -> Result<(), ApiError> {
    if !sandbox::can_save_memory(source) {
        let advice = "this sandbox's memory cannot be saved, so use the mode \"filesystem\", or a template \
                      with `--save-memory` or `--runtime-class qemu`";
        return Err(unsupported::option("memory", advice));
    }
    if matches!(source.phase(), v1::Phase::Stopping | v1::Phase::Stopped) {
        let id = &source.sandbox_id;
        return Err(sandbox::conflict(format!(
            "sandbox {id} was paused without its memory; use the mode \"filesystem\""
        )));
    }
    Ok(caller.client.require_version(versions::EXPIRY_POLICIES, "a snapshot with memory").await?)
}

async fn checked_name(caller: &Caller, name: &str) -> Result<String, ApiError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    let is_valid = name.starts_with(char::is_alphanumeric) && name.bytes().all(is_allowed);
    if !is_valid || name.len() > MAX_NAME_BYTES {
        let rule = "letters, digits, '-', '_', '.' and ':', and begin with a letter or digit";
        return Err(ApiError::invalid("name", format_args!("must have at most {MAX_NAME_BYTES} {rule}")));
    }
    if catalog::exists(caller, name).await? {
        return Err(sandbox::conflict(format!(
            "{name} is the name of a template; choose another for the snapshot"
        )));
    }
    Ok(name.to_owned())
}

async fn take(
    caller: Caller,
    source: v1::Sandbox,
    name: String,
    id: String,
    ttl: Duration,
    wants_memory: bool,
) -> Result<v1::Sandbox, ApiError> {
    let client = &caller.client;
    let keeps_memory = wants_memory && fork::can_keep_memory(&caller, &source).await?;
    let request = v1::ForkSandboxRequest {
        request_id: name.clone(),
        // An older cluster starts the fork, or queues it if there is no capacity.
        stopped: client.has_version(versions::EXPIRY_POLICIES).await?,
        wait_for_capacity: true,
        ..fork::request(&source, &name, ttl.try_into().ok())
    };
    let mut stopped = fork::copy_files(&caller, &source, request, keeps_memory, ACTION).await?;
    if !keeps_memory {
        stopped = match sandbox::stop(client, &stopped.sandbox_id).await {
            Ok(stopped) => stopped,
            Err(error) => {
                creation::discard(&caller, name).await;
                return Err(error.into());
            }
        };
    }
    let mut labels = BTreeMap::new();
    sandbox::inherit_origin(&mut labels, &source);
    label::SNAPSHOT.set(&mut labels, id.clone());
    label::SNAPSHOT_OF.set(&mut labels, source.sandbox_id);
    let plan = |snapshot: &v1::Sandbox| Change {
        expiry: Some(sandbox::Expiry::Never),
        // A create from the snapshot chooses its own.
        expiry_policy: sandbox::expiry_policy(snapshot).map(|_| v1::SandboxOptions::default()),
        ..Change::labels(labels.clone())
    };
    let snapshot = sandbox::update(client, stopped, plan).await?;
    // The newest snapshot of a name replaces the others.
    for older in with_id(&caller, &id).await?.iter().rev().skip(1) {
        remove(&caller, older).await?;
    }
    Ok(snapshot)
}

/// The snapshots with this id, oldest first. There are several only while one replaces another.
pub(super) async fn with_id(caller: &Caller, id: &str) -> Result<Vec<v1::Sandbox>, ApiError> {
    if id.len() > MAX_NAME_BYTES {
        return Ok(Vec::new());
    }
    let paging = Paging::new(Order::Asc, Some(MAX_LIMIT), None)?.never_short();
    Ok(paging.read(&caller.client, list_request(caller, Some(id), None), is_snapshot).await?.sandboxes)
}

fn list_request(caller: &Caller, id: Option<&str>, source: Option<&str>) -> v1::ListSandboxesRequest {
    let labels = [(label::SNAPSHOT.name, id), (label::SNAPSHOT_OF.name, source)].into_iter();
    v1::ListSandboxesRequest {
        namespace: caller.namespace().to_owned(),
        selector: label::SNAPSHOT.name.to_owned(),
        label_selector: labels.filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))).collect(),
        ..Default::default()
    }
}

/// The name decides, because a new fork of a snapshot briefly has its labels.
fn is_snapshot(sandbox: &v1::Sandbox) -> bool {
    sandbox.name.starts_with(SNAPSHOT_PREFIX) && sandbox.phase() != v1::Phase::Terminating
}

async fn remove(caller: &Caller, snapshot: &v1::Sandbox) -> Result<(), ClientError> {
    match sandbox::terminate(&caller.client, by_id(&snapshot.sandbox_id)).await {
        Err(error) if error.is(Reason::SandboxNotFound) => Ok(()),
        result => result,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Filter {
    #[serde(rename = "sandboxID")]
    sandbox_id: Option<String>,
    name: Option<String>,
    limit: Option<usize>,
    next_token: Option<String>,
}

pub(super) async fn list(caller: Caller, Query(filter): Query<Filter>) -> Result<Response, ApiError> {
    let paging = Paging::new(Order::Desc, filter.limit, filter.next_token.as_deref())?;
    let request =
        list_request(&caller, filter.name.as_deref().map(without_default_tag), filter.sandbox_id.as_deref());
    Ok(paging.read(&caller.client, request, is_snapshot).await?.respond(Snapshot::from_sandbox))
}

/// Returns false if there is no such snapshot.
pub(super) async fn delete(caller: &Caller, id: &str) -> Result<bool, ApiError> {
    let snapshots = with_id(caller, without_default_tag(id)).await?;
    for snapshot in &snapshots {
        remove(caller, snapshot).await?;
    }
    Ok(!snapshots.is_empty())
}

/// In E2B's API, `NAME:default` is the same as `NAME`.
pub(super) fn without_default_tag(name: &str) -> &str {
    name.strip_suffix(":default").unwrap_or(name)
}
