//! People and programs sign in, own their sandboxes, and are offboarded.

mod audit;
mod issuer;
mod jwts;
mod offboarding;
mod owners;
mod providers;

use cluster_tests::{Cluster, ClusterOptions, Security};

fn options(nodes: usize) -> ClusterOptions {
    ClusterOptions { nodes, agents: 1, security: Security::Secured, ..ClusterOptions::default() }
}

/// A secured cluster with one `process` agent.
async fn start(nodes: usize) -> Cluster {
    Cluster::start_with(options(nodes)).await
}
