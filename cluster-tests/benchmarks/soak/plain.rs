//! Life cycles through plain gRPC calls that carry request IDs. Nothing is retried.

use cluster_tests::{Raw, Refused, by_id, shell};
use futures::future::try_join_all;
use sandkeeper_client::v1;
use sandkeeper_load::{Found, Load};
use tonic::Status;
use uuid::Uuid;

/// The sandboxes of one create.
const BATCH: u16 = 16;

/// Keeps about `load.callers` life cycles in progress.
pub(crate) async fn run(connections: Vec<Raw>, load: Load) -> anyhow::Result<Found> {
    let load = Load { callers: load.callers.div_ceil(BATCH), ..load };
    let found = load.run(move |caller, _| {
        let raw = connections[usize::from(caller) % connections.len()].clone();
        let describe = |status: Status| format!("{:?} {}", status.code(), Refused::new("", &status).reason);
        async move { batch(&raw).await.map(|()| u64::from(BATCH)).map_err(describe) }
    });
    Ok(found.await?)
}

async fn batch(raw: &Raw) -> Result<(), Status> {
    let request_id = Uuid::new_v4().to_string();
    let create = |index| shell(&format!("soak-{}-{index}", &request_id[24..]), "sleep 600");
    let creates = (0..BATCH).map(create).collect();
    let request = v1::BatchCreateSandboxesRequest { request_id, creates, ..Default::default() };
    let made = raw.sandboxes().batch_create_sandboxes(request).await?.into_inner().sandboxes;
    let ids: Vec<_> = made.into_iter().map(|sandbox| sandbox.sandbox_id).collect();
    finish(raw, &ids).await
}

/// Terminates sandboxes. It waits until the last one runs, and then until that is gone, so that the agents keep up.
pub(crate) async fn finish(raw: &Raw, ids: &[String]) -> Result<(), Status> {
    let last = ids.last().ok_or_else(|| Status::internal("the create response has no sandbox"))?;
    let until =
        |phase: v1::Phase| v1::WaitSandboxRequest { r#ref: Some(by_id(last)), phases: vec![phase.into()] };
    raw.sandboxes().wait_sandbox(until(v1::Phase::Running)).await?;
    let terminates: Vec<_> = ids.iter().map(|id| terminate(raw, id)).collect();
    try_join_all(terminates).await?;
    raw.sandboxes().wait_sandbox(until(v1::Phase::Gone)).await.map(drop)
}

async fn terminate(raw: &Raw, id: &str) -> Result<(), Status> {
    let request_id = Uuid::new_v4().to_string();
    let request = v1::TerminateSandboxRequest { request_id, r#ref: Some(by_id(id)), ..Default::default() };
    raw.sandboxes().terminate_sandbox(request).await.map(drop)
}
