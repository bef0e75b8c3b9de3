//! Times bursts of cold containers up to their first command, and measures them while they are idle.

use std::time::{Duration, Instant};

use anyhow::ensure;
use cluster_tests::{Cluster, LONG, eventually};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use sandkeeper_client::Client;

use super::usage::Helpers;
use super::{run_true, start_idle};

/// The number of concurrent callers.
pub const CALLERS: usize = 32;

/// Starts `count` containers, and runs a command in each. Returns the time and their ids.
pub async fn burst(client: &Client, count: usize) -> anyhow::Result<(Duration, Vec<String>)> {
    let began = Instant::now();
    let starts = stream::iter(0..count).map(async |index| {
        let id = start_idle(client, &format!("burst-{index}")).await?;
        run_true(client, &id).await.map(|()| id)
    });
    let ids = starts.buffer_unordered(CALLERS).try_collect().await?;
    Ok((began.elapsed(), ids))
}

/// Compares a burst of `count` with one of a tenth, and restarts the agent under the larger one.
pub async fn scale(cluster: &mut Cluster, count: usize) -> anyhow::Result<()> {
    let client = cluster.client().with_deadline(LONG);
    let (small, _) = burst(&client, count / 10).await?;
    cluster.terminate_all().await;
    let (large, ids) = burst(&client, count).await?;
    println!(
        "Bursts of {} and {count}: {small:.1?} and {large:.1?}, a ratio of {:.1}.",
        count / 10,
        large.div_duration_f64(small)
    );

    let helpers = Helpers::of(&ids)?;
    let agent = cluster.agents[0].process.as_ref().map_or(0, cluster_tests::Process::pid);
    println!("{}", helpers.memory(agent, count));
    println!(
        "{count} idle containers and their agent use {:.1}% of a CPU.",
        helpers.cpu_percent(agent).await
    );

    let began = Instant::now();
    cluster.kill_agent(0);
    cluster.start_agent(0);
    eventually("the agent is back", || async {
        run_true(&client, &ids[0]).await.map_err(|error| error.to_string())
    })
    .await;
    let took = began.elapsed();
    stream::iter(&ids).map(|id| run_true(&client, id)).buffer_unordered(CALLERS).try_collect::<()>().await?;
    ensure!(helpers.are_alive(), "processes have ended during the agent's restart");
    println!(
        "A killed agent is back after {took:.1?}. All {count} containers have kept their processes, and run a command."
    );
    cluster.terminate_all().await;
    Ok(())
}
