//! Creates sandboxes from the files of another one, and from its memory if that can be saved.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use futures::future::join_all;
use sandkeeper_client::{v1, versions};
use sandkeeper_egress_rules::RuleSet;
use serde::{Deserialize, Serialize};

use super::creation::{self, Creation};
use super::queue::{Queue, SharedWait};
use super::sandbox::{self, Change, Connection};
use super::unsupported::OtherOptions;
use super::{label, network};
use crate::error::ApiError;
use crate::gateway::{Gateway, reference};
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json, Path};

const MAX_FORKS: u32 = 20;

#[derive(Deserialize)]
pub(super) struct ForkRequest {
    timeout: Option<NonZeroU32>,
    count: Option<u32>,
    #[serde(flatten)]
    other: OtherOptions,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    Sandbox(Connection),
    Error { code: u16, message: String },
}

pub(super) async fn fork(
    State(gateway): State<Gateway>,
    caller: Caller,
    queue: Queue,
    creation: Creation,
    Path(id): Path<String>,
    Json(request): Json<ForkRequest>,
) -> Result<Created<Vec<Outcome>>, ApiError> {
    request.other.reject()?;
    let count = request.count.unwrap_or(1);
    if !(1..=MAX_FORKS).contains(&count) {
        return Err(ApiError::invalid("count", format_args!("must be from 1 to {MAX_FORKS}")));
    }
    let source = sandbox::enter(&caller, &id).await?;
    require_files(&caller, &source, "fork").await?;
    let names: Vec<_> = (1..=count).map(|number| format!("{}-{number}", creation.name("e2b-"))).collect();
    let ttl = sandbox::first_lifetime(&gateway, &caller, request.timeout).await;
    let wait = queue.share(&caller.client).await?;
    let work = Box::pin(fork_all(caller.clone(), source, names.clone(), ttl, creation.repeatable, wait));
    let outcomes = creation.run(&gateway, &caller, names, work).await?.into_iter().map(|fork| match fork {
        Ok(sandbox) => Outcome::Sandbox(Connection::issue(&gateway, &caller, &sandbox)),
        Err(error) if error.is_permanent_limit() => {
            Outcome::Error { code: StatusCode::BAD_REQUEST.as_u16(), message: error.message }
        }
        Err(error) => Outcome::Error { code: error.status.as_u16(), message: error.message },
    });
    Ok(Created(outcomes.collect()))
}

async fn fork_all(
    caller: Caller,
    source: v1::Sandbox,
    names: Vec<String>,
    ttl: Duration,
    repeatable: bool,
    wait: Option<SharedWait>,
) -> Result<Vec<Result<v1::Sandbox, ApiError>>, ApiError> {
    let caller = &caller;
    let wait = wait.as_ref();
    let queue_timeout = || wait.and_then(SharedWait::remaining);
    // The first fork makes the checkpoint, and the others use it. Only the first has the memory or the image of that
    // moment, so it then waits until the others have copied it.
    let stopped =
        names.len() > 1 && (!sandbox::has_disk(&source) || can_keep_memory(caller, &source).await?);
    let request = |source: &v1::Sandbox, name: &str| v1::ForkSandboxRequest {
        queue_timeout: queue_timeout(),
        ..request(source, name, ttl.try_into().ok())
    };
    let first = v1::ForkSandboxRequest { stopped, ..request(&source, &names[0]) };
    let first = copy_files(caller, &source, first, true, "fork").await?;
    let origin = if stopped { &first } else { &source };
    let others = names[1..]
        .iter()
        .map(|name| v1::ForkSandboxRequest { from_last_checkpoint: true, ..request(origin, name) });
    let others: Vec<_> = others.map(|request| copy(caller, request)).collect();
    let mut copies = join_all(others).await;
    copies.insert(0, if stopped { start(caller, &first, queue_timeout()).await } else { Ok(first) });

    let mut labels = source.labels.clone();
    label::RETAINED.remove(&mut labels);
    label::TEMPLATE.set(&mut labels, sandbox::template(&source));
    sandbox::inherit_origin(&mut labels, &source);
    let mut forks = Vec::new();
    for (name, forked) in names.into_iter().zip(copies) {
        let labels = labels.clone();
        forks.push(async move {
            let started = async {
                let forked = forked?;
                let wait = wait.filter(|_| forked.phase() == v1::Phase::Pending && !is_finished(&forked));
                if let Some(wait) = wait {
                    wait.begin()?;
                }
                // The start has replaced the timeout of a sandbox with an expiry policy. A wait must not use it up.
                let margin: Duration =
                    wait.and_then(|wait| wait.remaining()?.try_into().ok()).unwrap_or_default();
                let change = Change::expiry(stopped.then_some(sandbox::Expiry::After(ttl + margin)));
                let running = finish(caller, forked, labels, change, queue_timeout()).await?;
                if wait.is_none() || running.provisional {
                    return sandbox::confirm(&caller.client, running, ttl).await;
                }
                sandbox::update(&caller.client, running, |_| {
                    Change::expiry(Some(sandbox::Expiry::After(ttl)))
                })
                .await
            };
            let started = started.await.map_err(|error| match wait {
                Some(wait) => wait.explain(error),
                None => error,
            });
            if started.is_err() && !repeatable {
                creation::discard(caller, name).await;
            }
            started
        });
    }
    Ok(join_all(forks).await)
}

async fn start(
    caller: &Caller,
    sandbox: &v1::Sandbox,
    queue_timeout: Option<prost_types::Duration>,
) -> Result<v1::Sandbox, ApiError> {
    let request = v1::StartSandboxRequest {
        // A start that was undone must not count as done when the request is repeated.
        request_id: if queue_timeout.is_some() { String::new() } else { format!("{}-start", sandbox.name) },
        r#ref: Some(reference(sandbox)),
        queue_timeout,
        ..Default::default()
    };
    Ok(caller.client.start(request).await?.sandbox.unwrap_or_default())
}

/// Whether a stopped copy of the sandbox can hold its memory.
pub(super) async fn can_keep_memory(caller: &Caller, source: &v1::Sandbox) -> Result<bool, ApiError> {
    Ok(sandbox::can_save_memory(source) && caller.client.has_version(versions::EXPIRY_POLICIES).await?)
}

/// The request for a sandbox with the specification, labels and files of `source`.
pub(super) fn request(
    source: &v1::Sandbox,
    name: &str,
    ttl: Option<prost_types::Duration>,
) -> v1::ForkSandboxRequest {
    v1::ForkSandboxRequest {
        request_id: format!("{name}-fork"),
        r#ref: Some(reference(source)),
        name: name.to_owned(),
        ttl,
        ..Default::default()
    }
}

pub(super) async fn copy(caller: &Caller, request: v1::ForkSandboxRequest) -> Result<v1::Sandbox, ApiError> {
    Ok(caller.client.fork(request).await.map_err(sandbox::in_e2b_terms)?.sandbox.unwrap_or_default())
}

/// Fails if no copy can get the root file system of `source`. `action` is what needs that.
pub(super) async fn require_files(
    caller: &Caller,
    source: &v1::Sandbox,
    action: &str,
) -> Result<(), ApiError> {
    if !source.image.is_empty() && caller.client.has_version(versions::RESIZES_AND_COMMITS).await? {
        return Ok(());
    }
    sandbox::require_disk(source, action)
}

/// Like [`copy`], but the copy gets the root file system even if `source` has no disk.
pub(super) async fn copy_files(
    caller: &Caller,
    source: &v1::Sandbox,
    request: v1::ForkSandboxRequest,
    with_memory: bool,
    action: &str,
) -> Result<v1::Sandbox, ApiError> {
    let saves_memory = source.options.as_ref().is_some_and(|options| options.save_memory);
    let files_only = if saves_memory { !with_memory } else { !sandbox::has_disk(source) };
    copy(caller, v1::ForkSandboxRequest { files_only, ..request })
        .await
        .map_err(|error| sandbox::with_disk_advice(error, source, action))
}

/// Like [`copy`], but the copy gets other egress rules before it starts.
pub(super) async fn copy_with_rules(
    caller: &Caller,
    request: v1::ForkSandboxRequest,
    rules: &RuleSet,
) -> Result<v1::Sandbox, ApiError> {
    let queue_timeout = request.queue_timeout;
    let stopped = copy(caller, v1::ForkSandboxRequest { stopped: true, ..request }).await?;
    if is_finished(&stopped) {
        return Ok(stopped);
    }
    network::replace(caller, &stopped.sandbox_id, rules).await?;
    start(caller, &stopped, queue_timeout).await
}

/// A repeated request must not change a finished copy, which may be in use.
fn is_finished(copy: &v1::Sandbox) -> bool {
    label::FORK.get(&copy.labels).is_some_and(|id| id == copy.sandbox_id)
}

/// Gives a copy its own labels and the rest of `change`, and waits until it runs.
pub(super) async fn finish(
    caller: &Caller,
    forked: v1::Sandbox,
    mut labels: BTreeMap<String, String>,
    change: Change,
    queue_timeout: Option<prost_types::Duration>,
) -> Result<v1::Sandbox, ApiError> {
    let id = forked.sandbox_id.clone();
    label::FORK.set(&mut labels, id.clone());
    let labels = sandbox::started_now(labels);
    let plan = |sandbox: &v1::Sandbox| {
        if is_finished(sandbox) {
            return Change::default();
        }
        Change { labels: Some(labels.clone()), ..change.clone() }
    };
    let updated = sandbox::update(&caller.client, forked, plan).await?;
    let placed = sandbox::until_placed(&caller.client, updated, queue_timeout).await?;
    sandbox::until_first_run(&caller.client, placed).await?;
    caller.enter(&id).await
}
