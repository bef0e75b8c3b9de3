//! Rounds on a cluster that `bench` started, whose processes it can meter and kill.

use std::time::Duration;

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_load::{Found, LoadError, Meter};
use tokio::time::sleep;

use super::failure::failure;
use crate::cmd::dev::Cluster;

/// Runs `work` and adds the resource usage of each process to its result.
pub async fn metered(
    cluster: &mut Cluster,
    work: impl Future<Output = Result<Found, LoadError>>,
) -> Result<Found, CliError> {
    let layout = cluster.layout();
    let leader = cluster.leader().await?;
    let pid = |name: &String| cluster.launcher.pid(name).map(|pid| pid.as_raw().cast_unsigned());
    let nodes = layout.nodes.iter().filter_map(|node| pid(&node.name));
    let meter = Meter::start(layout.root(), pid(&leader), nodes, layout.agents.first().and_then(pid));
    let found = unless_one_ends(cluster, work).await?.map_err(failure)?;
    Ok(Found { costs: meter.stop(found.done), ..found })
}

/// Runs `work` and kills the leader `after` it begins. Restarts that node, and returns the result and the node's name.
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
    Ok((found.map_err(failure)?, killed))
}

async fn unless_one_ends<T>(cluster: &mut Cluster, wait: impl Future<Output = T>) -> Result<T, CliError> {
    tokio::select! {
        done = wait => Ok(done),
        ended = cluster.unexpected_exit() => Err(CliError::Failed(anyhow!(ended?))),
    }
}
