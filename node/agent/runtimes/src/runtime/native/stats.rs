//! The statistics of a process sandbox or a container.

use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;

use super::Shims;
use crate::runtime::exec::ExecError;
use crate::runtime::stats::{directory_bytes, measure, volumes};

pub(super) async fn stats(shims: &Shims, sandbox: &SandboxSpec) -> Result<v1::SandboxStats, ExecError> {
    let sandbox_id = &sandbox.sandbox_id;
    let subject = shims.subject(sandbox_id).await?;
    let disks = async {
        let kept = sandbox.layer_generation.and_then(|_| shims.kept_layer(sandbox_id));
        let work = kept.unwrap_or_else(|| shims.work(sandbox_id));
        let path =
            if sandbox.image.is_empty() { work.to_string_lossy().into_owned() } else { "/".to_owned() };
        let own = shims.scans.usage(sandbox_id, path, blocking(move || directory_bytes(work))).await;
        let mounted = volumes(&shims.volumes, sandbox).await;
        // A disk or a machine volume takes the place of the writable layer.
        own.filter(|_| sandbox.volume(VolumeKind::Disk).is_none() && !sandbox.saves_memory())
            .into_iter()
            .chain(mounted)
            .collect()
    };
    measure(sandbox, subject, disks).await
}
