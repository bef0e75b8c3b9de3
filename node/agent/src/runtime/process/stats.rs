//! The statistics of a process sandbox.

use std::sync::Arc;

use sandkeeper_proto::v1;

use super::Shared;
use crate::blocking::blocking;
use crate::runtime::exec::ExecError;
use crate::runtime::stats::{Subject, directory_bytes, measure, volumes};
use crate::shim::enter::Host;
use crate::spec::SandboxSpec;

pub(super) async fn subject(shared: &Shared, sandbox_id: &str) -> Result<Subject, ExecError> {
    let shim = shared.guards.handle(sandbox_id).ok_or(ExecError::NotRunning)?.process();
    let dir = shared.guards.dir(sandbox_id);
    let found = blocking(move || dir.read_spec().ok()?.zip(Host::under(&shim).ok()?));
    let (spec, first) = found.await.ok_or(ExecError::NotRunning)?;
    Ok(Subject { member: first.pid, shim: Some((Arc::new(spec), shim)) })
}

pub(super) async fn stats(shared: &Shared, sandbox: &SandboxSpec) -> Result<v1::SandboxStats, ExecError> {
    let sandbox_id = &sandbox.sandbox_id;
    let subject = subject(shared, sandbox_id).await?;
    let disks = async {
        let work = shared.work(sandbox_id);
        let path = work.to_string_lossy().into_owned();
        let own = shared.scans.usage(sandbox_id, path, blocking(move || directory_bytes(work))).await;
        let mounted = volumes(&shared.volumes, sandbox).await;
        own.into_iter().chain(mounted).collect()
    };
    measure(sandbox, subject, disks).await
}
