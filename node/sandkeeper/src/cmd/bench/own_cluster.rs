//! A round on a cluster that `bench` has started itself: its processes can be looked at, and killed.

use std::time::Duration;

use anyhow::anyhow;
use sandkeeper_load::{Found, LoadError, Meter};
use tokio::time::sleep;

use crate::cmd::dev::Cluster;
use crate::error::CliError;

/// What `work` finds, and what it costs.
pub async fn metered(
    cluster: &mut Cluster,
    work: impl Future<Output = Result<Found, LoadError>>,
) -> Result<Found, CliError> {
    let (layout, leader) = (cluster.layout(), cluster.leader().await?);
    let pid = |name: &String| cluster.launcher.pid(name).map(|pid| pid.as_raw().cast_unsigned());
    let nodes = layout.nodes.iter().filter_map(|node| pid(&node.name));
    let meter = Meter::start(layout.root(), pid(&leader), nodes, layout.agents.first().and_then(pid));
    let found = unless_one_ends(cluster, work).await??;
    Ok(Found { costs: meter.stop(found.done), ..found })
}

/// What `work` finds if the leader is killed `after` its beginning, and the name of that node. It is back when this returns.
pub async fn with_failover(
    cluster: &mut Cluster,
    work: impl Future<Output = Result<Found, LoadError>>,
    after: Duration,
) -> Result<(Found, String), CliError> {
    let kill = async {
        unless_one_ends(cluster, sleep(after)).await?;
        let leader = cluster.leader().await?;
        cluster.launcher.kill(&leader).await;
        Ok::<_, CliError>(leader)
    };
    let (found, killed) = tokio::join!(work, kill);
    let killed = killed?;
    cluster.restart_node(&killed).await?;
    Ok((found?, killed))
}

async fn unless_one_ends<T>(cluster: &mut Cluster, wait: impl Future<Output = T>) -> Result<T, CliError> {
    tokio::select! {
        done = wait => Ok(done),
        ended = cluster.unexpected_exit() => Err(CliError::Failed(anyhow!(ended?))),
    }
}
