//! The statistics of a process sandbox.

use sandkeeper_proto::v1;

use super::Shims;
use crate::blocking::blocking;
use crate::runtime::exec::ExecError;
use crate::runtime::stats::{directory_bytes, measure, volumes};
use crate::spec::SandboxSpec;

pub(super) async fn stats(shims: &Shims, sandbox: &SandboxSpec) -> Result<v1::SandboxStats, ExecError> {
    let sandbox_id = &sandbox.sandbox_id;
    let subject = shims.subject(sandbox_id).await?;
    let disks = async {
        let work = shims.work(sandbox_id);
        let path = work.to_string_lossy().into_owned();
        let own = shims.scans.usage(sandbox_id, path, blocking(move || directory_bytes(work))).await;
        let mounted = volumes(&shims.volumes, sandbox).await;
        own.into_iter().chain(mounted).collect()
    };
    measure(sandbox, subject, disks).await
}
