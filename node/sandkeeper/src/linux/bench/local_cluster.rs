//! Rounds on a cluster that `bench` started, whose processes it can meter and kill.

use std::time::Duration;

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_load::{Found, LoadError, Meter};
use tokio::time::sleep;

use super::failure::failure;
use crate::linux::dev::Cluster;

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
    let found = unless_a_process_exits(cluster, work).await?.map_err(failure)?;
    Ok(Found { costs: meter.stop(found.done), ..found })
}

/// The result of a round in which the leader was killed.
pub struct Failover {
    pub found: Found,
    pub killed_leader: String,
}

/// Runs `work` and kills the leader `after` it begins. Restarts that node at the end.
pub async fn with_failover(
    cluster: &mut Cluster,
    work: impl Future<Output = Result<Found, LoadError>>,
    after: Duration,
) -> Result<Failover, CliError> {
    let kill = async {
        unless_a_process_exits(cluster, sleep(after)).await?;
        let leader = cluster.leader().await?;
        cluster.launcher.kill(&leader).await;
        Ok::<_, CliError>(leader)
    };
    let (found, killed) = tokio::join!(work, kill);
    let killed = killed?;
    cluster.restart_node(&killed).await?;
    Ok(Failover { found: found.map_err(failure)?, killed_leader: killed })
}

async fn unless_a_process_exits<T>(
    cluster: &mut Cluster,
    wait: impl Future<Output = T>,
) -> Result<T, CliError> {
    tokio::select! {
        done = wait => Ok(done),
        ended = cluster.unexpected_exit() => Err(CliError::Failed(anyhow!(ended?))),
    }
}
