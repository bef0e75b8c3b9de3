//! Compares the usage on every replica, and in a restored backup, with a fold of the history.

use anyhow::{Context, ensure};
use sandkeeper_client::{Client, v1};
use tokio::time::{Instant, timeout_at};

use super::invariants::usage::UsageFold;
use super::oracle::Oracle;
use super::rig::Rig;
use super::violation::{Breach, Invariant};
use crate::{Api, Cluster, ClusterOptions, LONG, Security, run_to_end};

/// Checks I18 at the end of a campaign.
pub async fn usage_is_exact(rig: &Rig) {
    on_replicas(&rig.oracle, &rig.apis()).await;
    record(&rig.oracle, "after a restore", Box::pin(after_restore(&rig.cluster, rig.oracle.usage())).await);
}

/// Checks I18 on each of these replicas.
pub async fn on_replicas(oracle: &Oracle, apis: &[Api]) {
    let mut fold = oracle.usage();
    for (node, api) in apis.iter().enumerate() {
        record(oracle, &format!("on n{node}"), on_replica(api.clone(), &mut fold).await);
    }
}

fn record(oracle: &Oracle, place: &str, result: anyhow::Result<Vec<v1::UsageRecord>>) {
    let breach = |error| Breach::of(Invariant::Usage, format!("{place}: {error:#}"));
    oracle.checked(Invariant::Usage, result.map(drop).map_err(breach));
}

/// Applies the events up to `revision`.
///
/// # Errors
/// If the cluster does not serve them.
pub async fn follow(client: &Client, fold: &mut UsageFold, revision: u64) -> anyhow::Result<()> {
    let (mut watch, deadline) =
        (client.watch(fold.head + 1, v1::EventFilter::default()), Instant::now() + LONG);
    while fold.head < revision {
        let next = timeout_at(deadline, watch.next()).await;
        let next = next.with_context(|| format!("revision {revision} has not arrived in {LONG:?}"))??;
        next.events.iter().filter(|event| event.revision <= revision).for_each(|event| fold.apply(event));
    }
    Ok(())
}

/// Reads one node's own usage, and returns it.
///
/// # Errors
/// If it cannot be read, or differs from the history.
pub async fn on_replica(api: Api, fold: &mut UsageFold) -> anyhow::Result<Vec<v1::UsageRecord>> {
    let client = Api::client(&[api], LONG);
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: fold.head });
    let report = client.get_usage(v1::GetUsageRequest { read, ..Default::default() }).await?;
    follow(&client, fold, report.header.as_ref().context("the response has no header")?.revision).await?;
    fold.compare(&report)?;
    Ok(report.records)
}

/// Restores a backup as a second cluster without agents, and returns its usage.
///
/// # Errors
/// If that fails, or the usage differs from the history.
pub async fn after_restore(original: &Cluster, mut fold: UsageFold) -> anyhow::Result<Vec<v1::UsageRecord>> {
    let file = original.folder().join("usage-backup.sk").display().to_string();
    let backed_up = original.try_cli(&format!("cluster backup {file}")).await;
    ensure!(backed_up.code == Some(0), "the backup failed: {}", backed_up.stderr);

    let security = if original.nodes[0].tls { Security::Secured } else { Security::Open };
    let mut copy =
        Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, security, ..ClusterOptions::default() }).await;
    if security == Security::Secured {
        let key = |cluster: &Cluster| cluster.tls_dir_of_node(0).join(sandkeeper_pki::files::SECRETS_KEY);
        std::fs::copy(key(original), key(&copy))?;
    }
    let data_dir = copy.nodes[0].data_dir.display().to_string();
    let restored = run_to_end(["cluster", "restore", &file, "--data-dir", &data_dir, "--name", "n0"]).await;
    ensure!(restored.code == Some(0), "the restore failed: {}", restored.stderr);
    copy.start_node(0);
    copy.wait_leader().await;

    let status = copy.client().status().await?;
    let origin = status.restored.context("the cluster does not say that it is restored")?;
    follow(&original.client(), &mut fold, origin.revision).await?;
    // The events of the restore itself precede the new history. They must not change what is held.
    fold.head = fold.head.max(status.oldest_revision.saturating_sub(1));
    on_replica(copy.api(0), &mut fold).await
}
