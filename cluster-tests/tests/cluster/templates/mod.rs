//! Templates, warm pools and claims.

mod command_line;
mod racing;
mod rollouts;

use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1;

async fn pool(cluster: &Cluster, template: &str) -> v1::WarmPoolStatus {
    let target = v1::TemplateRef { name: template.to_owned(), ..Default::default() };
    let found = cluster.client().get_template(target, v1::ReadOptions::default()).await.unwrap();
    found.template.unwrap().pool.unwrap()
}

/// Waits until the status of a template's pool meets a condition.
pub async fn wait_pool(
    cluster: &Cluster,
    template: &str,
    what: &str,
    holds: impl Fn(&v1::WarmPoolStatus) -> bool,
) -> v1::WarmPoolStatus {
    eventually(&format!("the pool of {template} {what}"), || async {
        let pool = pool(cluster, template).await;
        if holds(&pool) { Ok(pool) } else { Err(format!("{pool:?}")) }
    })
    .await
}

/// The unclaimed instances of all templates, in any phase.
async fn warm_instances(cluster: &Cluster) -> Vec<v1::Sandbox> {
    let all = v1::ListSandboxesRequest { include_warm: true, ..Default::default() };
    cluster
        .client()
        .list_all(all)
        .await
        .unwrap()
        .sandboxes
        .into_iter()
        .filter(|sandbox| sandbox.warm)
        .collect()
}
