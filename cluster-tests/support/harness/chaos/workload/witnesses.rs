//! Clients whose process sandboxes log when and where they run. They also create short ones that exit by themselves.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::REAL;
use super::caller::{Caller, created, sandbox};
use crate::chaos::record::LIVES;
use crate::chaos::record::{Action, Outcome};
use crate::{by_id, liveness_log};

/// Concurrently live sandboxes.
const LIVE: usize = 4;
/// The minimum recovery timeout.
pub(super) const RECOVERY_SECONDS: u32 = 5;
/// The maximum pause between steps.
const PAUSE_MILLIS: u64 = 3_000;

/// Runs until told to stop. Its sandboxes keep running.
pub(super) async fn work(mut caller: Caller, liveness_logs: PathBuf) {
    let mut mine = VecDeque::new();
    while !caller.is_over() {
        let step = caller.rng.random_range(0..10);
        match (mine.len() < LIVE, step) {
            (_, 0) => drop(create(&mut caller, None).await),
            // Terminate it before its agent has reported it, or perhaps even received it.
            (_, 1) => {
                if let Some(id) = create(&mut caller, Some(&liveness_logs)).await {
                    change(&mut caller, "terminate", id).await;
                }
            }
            (true, _) => mine.extend(create(&mut caller, Some(&liveness_logs)).await),
            (false, 2..6) => {
                if let Some(id) = mine.pop_front() {
                    change(&mut caller, "terminate", id).await;
                }
            }
            (false, 6) => change(&mut caller, "reset", mine[0].clone()).await,
            (false, _) => {}
        }
        let pause = caller.rng.random_range(0..PAUSE_MILLIS);
        caller.rest(Duration::from_millis(pause)).await;
    }
}

/// Creates a sandbox that writes a liveness log and may expire, or one that soon exits and expires. Returns its ID.
async fn create(caller: &mut Caller, liveness_logs: Option<&PathBuf>) -> Option<String> {
    let request_id = caller.request_id("c-");
    let soon_over = || ["sh", "-c", "sleep 0.3; exit 3"].map(str::to_owned).to_vec();
    let recreates = liveness_logs.is_some() && caller.rng.random_bool(0.7);
    let policy = if recreates { v1::FailurePolicy::AutoRecreate } else { v1::FailurePolicy::Manual };
    let seconds = caller.rng.random_range(5..20);
    let ttl = v1::create_sandbox_request::Expiry::Ttl(prost_types::Duration { seconds, nanos: 0 });
    let request = v1::CreateSandboxRequest {
        request_id: request_id.clone(),
        namespace: LIVES.to_owned(),
        pool_ref: REAL.to_owned(),
        envs: liveness_logs
            .map(|folder| {
                ("LIVENESS_LOG".to_owned(), folder.join(&request_id).to_string_lossy().into_owned())
            })
            .into_iter()
            .collect(),
        failure_policy: policy.into(),
        recovery_timeout_seconds: if recreates { RECOVERY_SECONDS } else { 0 },
        expiry: (liveness_logs.is_none() || caller.rng.random_bool(0.2)).then_some(ttl),
        name: request_id.clone(),
        command: if liveness_logs.is_some() { liveness_log::command() } else { soon_over() },
        ..v1::CreateSandboxRequest::default()
    };
    let (namespace, name) = (request.namespace.clone(), request.name.clone());
    let action = Action::Create { namespace, name, request_id };
    let call = |client: Client| {
        let request = request.clone();
        async move { client.create(request).await.map(created) }
    };
    match caller.until_known(action, call).await {
        Outcome::Created { sandbox, .. } => Some(sandbox.sandbox_id),
        _ => None,
    }
}

/// Resets or terminates a sandbox, and retries until the outcome is known.
pub(super) async fn change(caller: &mut Caller, what: &'static str, id: String) {
    let request_id = caller.request_id("c-");
    let action = Action::Change { call: what, sandbox_id: id.clone() };
    let call = |client: Client| {
        let (request_id, r#ref) = (request_id.clone(), Some(by_id(&id)));
        async move {
            if what == "reset" {
                let request = v1::ResetSandboxRequest { request_id, r#ref, expected_revision: 0 };
                client.reset(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
            } else {
                let request = v1::TerminateSandboxRequest { request_id, r#ref, ..Default::default() };
                client.terminate(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
            }
        }
    };
    caller.until_known(action, call).await;
}
