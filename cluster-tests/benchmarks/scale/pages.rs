//! Times pages of lists, and a refresh of the console.

use std::time::Instant;

use anyhow::{anyhow, ensure};
use cluster_tests::http_get_with;
use prost::Message;
use sandkeeper_client::v1;

use super::fill::TEAMS;
use super::report::CostRow;
use super::rig::{Gateway, NAMESPACE, Rig};
use crate::common::{millis_since, rank};

/// The number of samples of each operation.
const SAMPLES: usize = 31;

/// The requests of one refresh of the console's overview.
const OVERVIEW: &[&str] = &[
    "/v1/cluster",
    "/v1/sandboxes?namespace=*&phase=failed,lost,pending",
    "/v1/templates?namespace=*",
    "/v1/capacity?max_agents=100",
];
/// The number of sandboxes in a page of the default size.
const DEFAULT_PAGE: u64 = 500;

/// Measures each operation.
pub async fn measure(rig: &Rig) -> anyhow::Result<Vec<CostRow>> {
    let page = rig.filled.min(100);
    let of_team = rig.filled.div_ceil(TEAMS).min(100);
    let get =
        async |name, path, sandboxes| sample(name, async || get_all(rig, &[path], sandboxes).await).await;
    let client = rig.cluster.client_with_token(&rig.gateway.token);
    let request =
        v1::ListSandboxesRequest { namespace: NAMESPACE.to_owned(), page_size: 100, ..Default::default() };
    let list = async || {
        let response = client.list(request.clone()).await?;
        ensure!(
            response.sandboxes.len() as u64 == page,
            "the page has {} sandboxes",
            response.sandboxes.len()
        );
        Ok(response.encoded_len())
    };
    Ok(vec![
        sample("gRPC: a page of 100", list).await?,
        get("REST: a page of 100", "/v1/sandboxes?page_size=100", page).await?,
        get("REST: with a label that 1% have", "/v1/sandboxes?page_size=100&selector=team%3Dt0", of_team)
            .await?,
        get("REST: an empty page of a filter without an index", "/v1/sandboxes?selector=absent", 0).await?,
        get("E2B: a page of 100", "/v2/sandboxes?limit=100", page).await?,
        get(
            "E2B: running, with metadata that 1% have",
            "/v2/sandboxes?limit=100&state=running&metadata=team%3Dt0",
            of_team,
        )
        .await?,
        get("E2B: paused, of which there are none", "/v2/sandboxes?limit=100&state=paused", 0).await?,
        overview(rig, 0).await?,
        get(
            "Console: a refresh of the list",
            "/v1/sandboxes?namespace=*&page_size=1000",
            rig.filled.min(1_000),
        )
        .await?,
    ])
}

/// Measures a refresh of the console's overview, while that many sandboxes are LOST.
pub async fn overview(rig: &Rig, lost: u64) -> anyhow::Result<CostRow> {
    sample("Console: a refresh of the overview", async || {
        get_all(rig, OVERVIEW, lost.min(DEFAULT_PAGE)).await
    })
    .await
}

/// Sends the requests in turn, and checks that the responses have that many sandboxes. Returns their size.
async fn get_all(rig: &Rig, paths: &[&str], sandboxes: u64) -> anyhow::Result<usize> {
    let Gateway { address, token, operator_token, .. } = &rig.gateway;
    let mut bytes = 0;
    let mut found = 0;
    for path in paths {
        let is_e2b = path.starts_with("/v2/");
        let header = if is_e2b {
            format!("X-API-Key: {token}")
        } else {
            format!("Authorization: Bearer {operator_token}")
        };
        let (code, body) = http_get_with(address, path, &[&header]).await.map_err(|error| anyhow!(error))?;
        ensure!(code == 200, "{path}: {code}: {body}");
        bytes += body.len();
        found += body.matches(if is_e2b { "\"sandboxID\"" } else { "\"generation\"" }).count() as u64;
    }
    ensure!(found == sandboxes, "{paths:?} returned {found} sandboxes instead of {sandboxes}");
    Ok(bytes)
}

/// `operation` returns the size of its responses.
async fn sample(
    name: &'static str,
    operation: impl AsyncFn() -> anyhow::Result<usize>,
) -> anyhow::Result<CostRow> {
    // The first one opens connections.
    let bytes = operation().await?;
    let mut millis = Vec::new();
    for _ in 0..SAMPLES {
        let began = Instant::now();
        operation().await?;
        millis.push(millis_since(began));
    }
    Ok(CostRow { name, millis: rank(&mut millis, 0.5), bytes: Some(bytes) })
}
