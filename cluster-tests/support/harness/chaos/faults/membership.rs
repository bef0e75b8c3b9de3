//! An additional node joins under load, and leaves again.

use anyhow::ensure;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use sandkeeper_client::v1;

use super::Fault;
use super::empty_disk::{remove, votes};
use crate::chaos::rig::{CATCH_UP, Rig};

/// Adds a node temporarily.
#[derive(Default)]
pub(super) struct Membership {
    joined: bool,
}

impl Fault for Membership {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let name = join(rig).await;
            self.joined = votes(rig, &name, "").await;
            if rig.rng.random_bool(0.3) {
                // If this fails, another node leads.
                let _ = rig.ask_all(std::time::Duration::from_secs(3)).transfer_leadership(name).await;
            }
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            let name = leave(rig).await?;
            ensure!(self.joined, "{name} did not become a voter");
            Ok(self.joined)
        }
        .boxed_local()
    }
}

/// Adds a non-voter temporarily. It must serve linearizable reads, and must not get a vote.
#[derive(Default)]
pub(super) struct NonVoter {
    served: bool,
}

impl Fault for NonVoter {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            rig.cluster.server_flags().push("--non-voter".to_owned());
            join(rig).await;
            rig.cluster.server_flags().pop();
            let floor = rig.oracle.floor();
            let serves = async |rig: &mut Rig| {
                let read = rig.ask(rig.nodes).capacity(v1::ReadOptions::default()).await;
                read.is_ok_and(|capacity| capacity.revision >= floor)
            };
            self.served = rig.wait(CATCH_UP.max(rig.within), serves).await;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            let members = rig.members().await.unwrap_or_default();
            let name = leave(rig).await?;
            let votes =
                members.iter().any(|member| member.name == name && member.role() == v1::MemberRole::Voter);
            ensure!(!votes, "the non-voter {name} was promoted");
            ensure!(self.served, "the non-voter {name} served no read");
            Ok(true)
        }
        .boxed_local()
    }
}

/// Starts the additional node, and returns its name.
async fn join(rig: &mut Rig) -> String {
    // Reuses one index. The directory is empty, so the node gets a new ID.
    if rig.cluster.nodes.len() == rig.nodes {
        rig.cluster.add_node().await;
    } else {
        rig.cluster.join_node(rig.nodes);
    }
    rig.cluster.nodes[rig.nodes].name.clone()
}

/// Removes the additional node and its data, and returns its name.
async fn leave(rig: &mut Rig) -> anyhow::Result<String> {
    let node = rig.nodes;
    let name = rig.cluster.nodes[node].name.clone();
    ensure!(remove(rig, &name).await, "{name} was not removed");
    rig.kill(&[node]);
    rig.wipe(node)?;
    Ok(name)
}
