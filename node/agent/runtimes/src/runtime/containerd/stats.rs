//! The statistics of a container.

use containerd_api::services::snapshots::v1::{MountsRequest, UsageRequest};
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use tokio::time::timeout;

use super::Shared;
use crate::runtime::exec::ExecError;
use crate::runtime::stats::{Footprint, SCAN_LIMIT, Subject, measure, volumes};

pub(super) async fn subject(shared: &Shared, sandbox_id: &str) -> Result<Subject, ExecError> {
    let dir = shared.guards.dir(sandbox_id);
    let task = blocking(move || dir.read_task()).await.ok().flatten().ok_or(ExecError::NotRunning)?;
    Ok(Subject { member: task.pid, shim: None, marked: None })
}

pub(super) async fn stats(shared: &Shared, sandbox: &SandboxSpec) -> Result<v1::SandboxStats, ExecError> {
    let sandbox_id = &sandbox.sandbox_id;
    let subject = subject(shared, sandbox_id).await?;
    let disks = async {
        let layer = match sandbox.volume(VolumeKind::Disk) {
            Some(_) => None,
            None => shared.scans.usage(sandbox_id, "/".to_owned(), layer_bytes(shared, sandbox_id)).await,
        };
        let mounted = volumes(&shared.volumes, sandbox).await;
        layer.into_iter().chain(mounted).collect()
    };
    measure(sandbox, subject, disks).await
}

/// The files of the writable layer. The agent scans an overlay itself, because containerd reports no partial result.
pub(super) async fn footprint(shared: &Shared, sandbox_id: &str) -> Option<Footprint> {
    let request =
        MountsRequest { snapshotter: shared.config.images.snapshotter.clone(), key: sandbox_id.to_owned() };
    let mounts =
        timeout(SCAN_LIMIT, shared.client.snapshots().mounts(request)).await.ok()?.ok()?.into_inner().mounts;
    let Some(upper) = mounts.first()?.options.iter().find_map(|option| option.strip_prefix("upperdir="))
    else {
        return Some(Footprint { bytes: layer_bytes(shared, sandbox_id).await?, inodes: 0 });
    };
    let upper = vec![upper.into()];
    Some(blocking(move || Footprint::below(upper, Footprint::TIME_LIMIT)).await)
}

/// The size of the writable layer. containerd stops its scan when the call is cancelled.
async fn layer_bytes(shared: &Shared, sandbox_id: &str) -> Option<u64> {
    let snapshotter = shared.config.images.snapshotter.clone();
    let request = UsageRequest { snapshotter, key: sandbox_id.to_owned() };
    let usage = timeout(SCAN_LIMIT, shared.client.snapshots().usage(request)).await.ok()?.ok()?;
    usage.into_inner().size.try_into().ok()
}
