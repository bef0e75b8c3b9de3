//! Stand-in devices for a running cluster.

use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1;

/// Restarts the first agent with two devices of each of the kinds `nvidia.com/gpu` and `example.com/disk`.
pub async fn offer_devices(cluster: &mut Cluster) {
    cluster.stop_agent(0);
    cluster.attach_devices(0);
    cluster.start_agent(0);
    let client = cluster.client();
    let name = &cluster.agents[0].name;
    eventually("the agent offers its devices", || async {
        let found = client.get_agent(name.clone(), v1::ReadOptions::default()).await;
        let agent = found.map_err(|error| error.to_string())?.agent.unwrap_or_default();
        if agent.devices.len() == 4 { Ok(()) } else { Err(format!("{agent:?}")) }
    })
    .await;
    cluster.wait_ready().await;
}
