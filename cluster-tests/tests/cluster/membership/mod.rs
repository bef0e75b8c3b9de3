//! Changes to the set of control nodes and to their addresses.

mod addresses;
mod distant;
mod hosts;
mod joining;
mod non_voters;
mod overview;
mod resizing;

use std::collections::BTreeSet;

use cluster_tests::{Cluster, ClusterOptions, Security, eventually, shell};
use sandkeeper_client::v1;

/// Three control nodes and one simulated agent.
fn options(security: Security) -> ClusterOptions {
    let agent_flags = vec!["--runtime".to_owned(), "simulated".to_owned()];
    ClusterOptions { agents: 1, slots: 4_096, agent_flags, security, ..ClusterOptions::default() }
}

/// A create that waits until the sandbox runs.
fn strong(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..shell(name, "sleep 600") }
}

/// Waits until the members are exactly the running nodes, as voters and with the addresses that they advertise.
async fn wait_members(cluster: &Cluster) {
    let running = cluster.running();
    let nodes = running.iter().map(|index| &cluster.nodes[*index]);
    let expected: BTreeSet<_> =
        nodes.map(|node| (node.name.as_str(), node.advertised_peer(), node.advertised_api(), true)).collect();
    let client = cluster.client_of(&running);
    eventually("the running nodes are the voters", || async {
        let listed =
            client.list_members(v1::ReadOptions::default()).await.map_err(|error| error.to_string())?;
        let members = listed.members.iter().map(|member| {
            let votes = member.role() == v1::MemberRole::Voter;
            (member.name.as_str(), member.peer_address.as_str(), member.api_address.as_str(), votes)
        });
        let members: BTreeSet<_> = members.collect();
        if members == expected { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
}

/// Waits until a node has logged one of `texts`.
async fn wait_logged(cluster: &Cluster, index: usize, texts: &[&str]) {
    eventually(&format!("n{index} logs one of {texts:?}"), || async {
        let log = cluster.log_of(index);
        if texts.iter().any(|text| log.contains(text)) { Ok(()) } else { Err(log) }
    })
    .await;
}
