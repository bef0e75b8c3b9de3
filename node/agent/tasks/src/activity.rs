//! Sends a sandbox's activity, or the kept end of its log, through a tunnel, or deletes both.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use sandkeeper_agent_activity::Activity;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::logs::Wanted;
use sandkeeper_agent_runtimes::runtime::Tasks;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::{CHUNK_BYTES, Failure, Up};

pub(super) async fn send(
    up: &Up,
    runtime: &dyn Tasks,
    activity: &Activity,
    sandbox_id: &str,
    request: v1::ActivityRequest,
) -> Result<(), Failure> {
    if request.delete {
        let failed = |fault| Failure::new(TunnelFailureKind::Unspecified, with_causes(&fault));
        activity.delete(sandbox_id).await.map_err(failed)?;
        // The caller may be gone.
        let _ = up.send(Output::Exited(v1::ExecExited::default())).await;
        return Ok(());
    }
    let read = if let Some(v1::LogsRequest { tail_lines: lines, since_millis, timestamps, .. }) = request.log
    {
        let since = since_millis.map(Duration::from_millis);
        activity.log(sandbox_id, Wanted { lines, since, timestamps, ..Wanted::default() }).await
    } else {
        activity.entries(runtime, sandbox_id, request.limit as usize).await.map(|found| found.encode_to_vec())
    };
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Failure::new(TunnelFailureKind::NotFound, "no log is kept"),
        _ => Failure::new(TunnelFailureKind::Unspecified, format!("cannot read the activity: {error}")),
    };
    let data = Bytes::from(read.map_err(failed)?);
    for part in data.chunks(CHUNK_BYTES) {
        if up.send(Output::Stdout(data.slice_ref(part))).await.is_err() {
            return Ok(());
        }
    }
    let _ = up.send(Output::Exited(v1::ExecExited::default())).await;
    Ok(())
}
