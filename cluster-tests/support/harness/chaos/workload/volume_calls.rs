//! Calls of the volume service. Each is tried once, because the history shows whether it took effect.

use rand::RngExt;
use rand::seq::IndexedRandom;
use sandkeeper_client::{Client, ClientError, v1};

use super::caller::{Caller, done};
use crate::chaos::record::{Action, Outcome};
use crate::chaos::volumes::notes::{Promise, Promised};
use crate::chaos::volumes::settings::NAMESPACE;
use crate::liveness_log;

/// The size of a new volume, in bytes.
pub(super) const SMALLEST: u64 = 16 << 20;
/// The number of volume names that all clients compete for.
const NAMES: usize = 2;
/// When there are more snapshots than this, clients delete some.
const SNAPSHOTS: usize = 3;

async fn call(
    caller: &mut Caller,
    call: &'static str,
    target: &str,
    request: impl AsyncFnOnce(Client) -> Result<Option<v1::ResponseHeader>, ClientError>,
) -> Outcome {
    let action = Action::Other { call, target: target.to_owned() };
    caller.attempt(&action, async |client| request(client).await.map(done)).await
}

fn by_name(name: &str) -> v1::VolumeRef {
    v1::VolumeRef { namespace: NAMESPACE.to_owned(), name: name.to_owned() }
}

fn some_name(caller: &mut Caller) -> String {
    format!("shared-{}", caller.rng.random_range(0..NAMES))
}

/// Creates one of the named volumes unless it exists, and returns its name.
pub(super) async fn create_named(caller: &mut Caller) -> String {
    let (name, from_snapshot) = (some_name(caller), some_snapshot(caller).await);
    let request = v1::CreateVolumeRequest {
        request_id: caller.request_id("c-"),
        namespace: NAMESPACE.to_owned(),
        name: name.clone(),
        size_bytes: if from_snapshot.is_empty() { SMALLEST } else { 0 },
        from_snapshot,
    };
    call(caller, "create volume", &name, async |client| Ok(client.create_volume(request).await?.header))
        .await;
    name
}

/// Tries to delete a named volume, which may be in use, and to create one.
pub(super) async fn replace_named(caller: &mut Caller) {
    let name = some_name(caller);
    let request =
        v1::DeleteVolumeRequest { request_id: caller.request_id("c-"), r#ref: Some(by_name(&name)) };
    call(caller, "delete volume", &name, async |client| Ok(client.delete_volume(request).await?.header))
        .await;
    create_named(caller).await;
}

/// Asks for a random size, which may be smaller than the current one.
pub(super) async fn resize(caller: &mut Caller, name: &str) {
    let size_bytes = SMALLEST + (caller.rng.random_range(1..=16) << 20);
    let request = v1::ResizeVolumeRequest {
        request_id: caller.request_id("c-"),
        r#ref: Some(by_name(name)),
        size_bytes,
    };
    call(caller, "resize", name, async |client| Ok(client.resize_volume(request).await?.header)).await;
}

pub(super) async fn unpin(caller: &mut Caller, name: &str) {
    let request = v1::UnpinVolumeRequest { request_id: caller.request_id("c-"), r#ref: Some(by_name(name)) };
    call(caller, "unpin", name, async |client| Ok(client.unpin_volume(request).await?.header)).await;
}

pub(super) async fn checkpoint(caller: &mut Caller, name: &str) {
    let request = v1::CheckpointVolumeRequest { r#ref: Some(by_name(name)), no_wait: false };
    let (began, mut volume) = (liveness_log::now(), v1::Volume::default());
    let outcome = call(caller, "checkpoint", name, async |client| {
        let answer = client.checkpoint_volume(request).await?;
        volume = answer.volume.unwrap_or_default();
        Ok(answer.header)
    });
    let outcome = outcome.await;
    promise(caller, &outcome, began, volume.volume_id, volume.last_checkpoint);
}

/// Takes a snapshot. Agents keep a clone of some snapshots ready.
pub(super) async fn snapshot(caller: &mut Caller, volume: &str) {
    let request = v1::CreateVolumeSnapshotRequest {
        volume: Some(by_name(volume)),
        name: caller.request_id("s-"),
        ready: caller.rng.random_bool(0.3).then_some(1),
        from_last_checkpoint: false,
    };
    let (began, mut snapshot) = (liveness_log::now(), v1::VolumeSnapshot::default());
    let outcome = call(caller, "snapshot", volume, async |client| {
        let answer = client.create_volume_snapshot(request).await?;
        snapshot = answer.snapshot.unwrap_or_default();
        Ok(answer.header)
    });
    let outcome = outcome.await;
    promise(caller, &outcome, began, snapshot.volume_id, snapshot.checkpoint);
}

fn promise(
    caller: &Caller,
    outcome: &Outcome,
    began: u64,
    volume_id: String,
    checkpoint: Option<v1::Checkpoint>,
) {
    let Some(revision) = outcome.revision() else { return };
    let result = Promised::Checkpoint(checkpoint.map(|checkpoint| checkpoint.name));
    caller.oracle().notes().promises.push(Promise { volume_id, began, revision, result });
}

/// Returns the name of a snapshot half of the time, and otherwise an empty name. Salvage snapshots count too. Also
/// tries to delete surplus snapshots, which may be in use.
pub(super) async fn some_snapshot(caller: &mut Caller) -> String {
    let names: Vec<_> = caller.oracle().with_fold(|fold| fold.volumes().snapshot_names());
    let surplus = names.len().saturating_sub(SNAPSHOTS);
    for name in &names[..surplus] {
        let (request_id, namespace) = (caller.request_id("c-"), NAMESPACE.to_owned());
        let request = v1::DeleteVolumeSnapshotRequest { request_id, namespace, name: name.clone() };
        let delete = async |client: Client| Ok(client.delete_volume_snapshot(request).await?.header);
        call(caller, "delete snapshot", name, delete).await;
    }
    let chosen = names[surplus..].choose(&mut caller.rng).cloned();
    chosen.filter(|_| caller.rng.random_bool(0.5)).unwrap_or_default()
}
