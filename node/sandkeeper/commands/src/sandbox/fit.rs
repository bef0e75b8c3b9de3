//! `create --require-fit`: sends a request without its wait first, because the refusal shows whether waiting can help.

use sandkeeper_client::Retry;
use sandkeeper_client::{Client, ClientError, Reason, Refusal, v1};

/// A copy of `request` that fails instead of waiting for capacity.
pub fn without_wait(request: &v1::CreateSandboxRequest) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { wait_for_capacity: false, capacity_timeout: None, ..request.clone() }
}

/// Sends `at_once` if there is one. Sends `request` otherwise, or if `at_once` lacked only what may become free. `size`
/// has the resources of the request's only sandbox.
pub async fn send<R, T, F: Future<Output = Result<T, ClientError>>>(
    client: &Client,
    size: Option<v1::Resources>,
    at_once: Option<R>,
    request: R,
    call: impl Fn(R) -> F,
) -> Result<T, ClientError> {
    if let Some(at_once) = at_once {
        let mut result = call(at_once).await;
        if let Err(ClientError::Refused(refusal)) = &mut result
            && let Some(size) = size
        {
            check_uncounted_agents(client, refusal, size).await;
        }
        if !result.as_ref().is_err_and(may_fit_later) {
            return result;
        }
    }
    call(request).await
}

/// A refusal does not compare the size of agents that are full or unavailable. This corrects it if all agents are too
/// small, and if the caller may list them.
async fn check_uncounted_agents(client: &Client, refusal: &mut Refusal, size: v1::Resources) {
    let has = |name: &str| refusal.details.get(name).is_some_and(|count| count != "0");
    if !has("without_slots") && !has("unavailable") {
        return;
    }
    let Some(pool) = refusal.details.get("pool").cloned() else { return };
    let Ok(listed) = client.list_agents(v1::ReadOptions::default()).await else { return };
    let exceeds =
        |wanted: Option<i64>, total: u64| u64::try_from(wanted.unwrap_or(0)).is_ok_and(|it| it > total);
    let is_small = |total: &v1::Capacity| {
        exceeds(size.cpu_millis, total.cpu_millis) || exceeds(size.memory_bytes, total.memory_bytes)
    };
    let of_pool = listed.agents.iter().filter(|agent| agent.pool == pool);
    let totals: Vec<_> = of_pool.filter_map(|agent| agent.total).collect();
    if !totals.is_empty() && totals.iter().all(is_small) {
        refusal.message = format!("every agent in pool {pool:?} has insufficient total capacity");
        refusal.details =
            ["agents", "too_small"].map(|name| (name.to_owned(), totals.len().to_string())).into();
    }
}

fn may_fit_later(error: &ClientError) -> bool {
    error.refusal().is_some_and(|refusal| match refusal.known_reason() {
        Reason::NoCapacity => refusal.retry() != Retry::Never,
        // The server decides whether a request may wait for its quota. An earlier run may have used the ID to wait.
        Reason::QuotaExceeded | Reason::RequestIdReused => true,
        _ => false,
    })
}
