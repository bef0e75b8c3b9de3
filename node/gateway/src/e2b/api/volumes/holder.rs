//! Finds a sandbox through which the files of a volume can be reached.
//!
//! A volume is mounted in at most one sandbox, its holder. For a volume without one, the gateway starts a helper
//! sandbox, which expires soon after its last use, and yields to any sandbox that needs the volume.

use std::time::Duration;

use axum::http::StatusCode;
use sandkeeper_client::v1::create_sandbox_request::Expiry;
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_client::{Client, ClientError, Reason};
use tokio_util::sync::DropGuard;

use super::id;
use crate::e2b::api::sandbox::{self, Change, HELPER_PREFIX, START_DEADLINE};
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::wake::wake;

const HELPER_TEMPLATE: &str = "base";
const HELPER_MOUNT_PATH: &str = "/mnt/volume";
/// A helper's expiry is set this far ahead whenever less than 5/6 of that is left, so that it outlasts a short outage.
const HELPER_TTL: Duration = Duration::from_secs(60);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The most attempts to free the volumes. A create mounts up to 8 volumes, each of which may have a helper.
const MAX_ATTEMPTS: usize = 10;

/// A volume that is mounted in a running sandbox.
pub(super) struct Mounted {
    pub sandbox_id: String,
    pub path: String,
    /// Keeps a helper from expiring.
    _renewal: Option<DropGuard>,
}

/// Makes a call that needs volumes to be free. If a helper or a terminating sandbox holds one, the call is repeated when that
/// sandbox is gone.
pub(in crate::e2b::api) async fn evicting<T, F: Future<Output = Result<T, ClientError>>>(
    client: &Client,
    call: impl Fn() -> F,
) -> Result<T, ClientError> {
    for _ in 1..MAX_ATTEMPTS {
        let error = match call().await {
            Err(error) if error.is(Reason::VolumeInUse) => error,
            result => return result,
        };
        let Some(id) = error.refusal().and_then(|refusal| refusal.details.get("holder_id")) else {
            return Err(error);
        };
        let Some(holder) = read(client, id).await? else { continue };
        if holder.phase() != Phase::Terminating && !is_helper(&holder) {
            return Err(error);
        }
        remove(client, id).await?;
    }
    call().await
}

/// Returns where the volume with this E2B id is mounted, and starts a helper if it is not. An idle holder is woken.
pub(super) async fn mount(gateway: &Gateway, client: &Client, id: &str) -> Result<Mounted, ApiError> {
    for _ in 0..MAX_ATTEMPTS {
        let volume = id::find(client, id::namespace(id), id).await?;
        if volume.holder_id.is_empty() {
            start_helper(gateway, client, &volume).await?;
            continue;
        }
        let Some(holder) = read(client, &volume.holder_id).await? else { continue };
        match holder.phase() {
            _ if holder.idle_timed_out => {
                if let Err(error) = wake(client, &volume.holder_id).await
                    && !error.is(Reason::SandboxNotFound)
                {
                    return Err(error.into());
                }
            }
            // The file call waits for a lost agent.
            Phase::Running | Phase::Lost => {
                let mount = holder.volumes.iter().find(|mount| mount.volume_id == volume.volume_id);
                let Some(path) = mount.map(|mount| mount.path.clone()) else { continue };
                let renewal =
                    if is_helper(&holder) { Some(keep_alive(gateway, client, holder).await?) } else { None };
                return Ok(Mounted { sandbox_id: volume.holder_id, path, _renewal: renewal });
            }
            Phase::Pending | Phase::Allocated => {
                sandbox::until_running(client, holder).await?;
            }
            phase if phase == Phase::Terminating || is_helper(&holder) => {
                remove(client, &volume.holder_id).await?
            }
            _ => {
                return Err(sandbox::conflict(format!(
                    "volume {} is mounted in sandbox {}, which is not running; resume or kill that sandbox",
                    volume.name, volume.holder_id
                )));
            }
        }
    }
    Err(sandbox::conflict(format!("volume {id} keeps moving between sandboxes; try again")))
}

fn is_helper(sandbox: &v1::Sandbox) -> bool {
    sandbox.name.starts_with(HELPER_PREFIX)
}

async fn read(client: &Client, id: &str) -> Result<Option<v1::Sandbox>, ClientError> {
    match client.get(by_id(id), v1::ReadOptions::default()).await {
        Err(error) if error.is(Reason::SandboxNotFound) => Ok(None),
        found => Ok(found?.sandbox),
    }
}

/// Terminates a helper, and waits until the holder is gone.
async fn remove(client: &Client, id: &str) -> Result<(), ClientError> {
    if read(client, id).await?.is_some_and(|holder| holder.phase() != Phase::Terminating) {
        match sandbox::terminate(client, by_id(id)).await {
            Err(error) if error.is(Reason::SandboxNotFound) => {}
            terminated => terminated?,
        }
    }
    client.with_deadline(START_DEADLINE).wait(by_id(id), [Phase::Gone]).await.map(drop)
}

/// Succeeds also if another request has taken the volume first.
async fn start_helper(gateway: &Gateway, client: &Client, volume: &v1::Volume) -> Result<(), ApiError> {
    let path = HELPER_MOUNT_PATH.to_owned();
    let request = v1::CreateSandboxRequest {
        namespace: volume.namespace.clone(),
        name: format!("{HELPER_PREFIX}{}", volume.volume_id),
        template: HELPER_TEMPLATE.to_owned(),
        volumes: vec![v1::VolumeMount { volume: volume.name.clone(), path, ..Default::default() }],
        expiry: gateway.ceilings(&volume.namespace).await.ttl(HELPER_TTL).try_into().ok().map(Expiry::Ttl),
        ..Default::default()
    };
    let Err(error) = client.with_deadline(START_DEADLINE).create(request).await else { return Ok(()) };
    let problem = match error.known_reason() {
        Reason::NameTaken | Reason::VolumeInUse | Reason::Terminated => return Ok(()),
        Reason::TemplateNotFound => {
            sandbox::conflict("there is no such template; run `sandkeeper template install base`")
        }
        _ => error.into(),
    };
    let message = format!(
        "cannot start a sandbox of the template {HELPER_TEMPLATE} to access volume {}: {}",
        volume.name, problem.message
    );
    // The SDKs would take a 404 to mean that the file is missing.
    let status = if problem.status == StatusCode::NOT_FOUND { StatusCode::CONFLICT } else { problem.status };
    Err(ApiError { status, message, ..problem })
}

/// Renews a helper's expiry until the result is dropped.
async fn keep_alive(gateway: &Gateway, client: &Client, helper: v1::Sandbox) -> Result<DropGuard, ApiError> {
    let mut helper = sandbox::update(client, helper, renewal).await?;
    let client = client.clone();
    let unused = gateway.stopping().child_token();
    gateway.tasks().spawn(unused.clone().run_until_cancelled_owned(async move {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            match sandbox::update(&client, helper.clone(), renewal).await {
                Ok(renewed) => helper = renewed,
                Err(error) => {
                    tracing::debug!(error = error.message, "cannot renew a volume's helper sandbox")
                }
            }
        }
    }));
    Ok(unused.drop_guard())
}

fn renewal(helper: &v1::Sandbox) -> Change {
    Change::expiry(
        (helper.expire_time < sandbox::from_now(HELPER_TTL * 5 / 6))
            .then_some(sandbox::Expiry::After(HELPER_TTL)),
    )
}
