//! What the steps of a build need from their sandbox's network.

use std::collections::BTreeSet;
use std::net::TcpListener;

use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_proto::v1::EgressOutcome;

use crate::{NetworkFault, Networks, links, pasta, plan};

/// The most refused hosts that a failed build names.
const NAMED_REFUSALS: usize = 5;

impl Networks {
    /// Why a sandbox cannot reach all of the internet, and what to do about it. Blocks.
    pub fn egress_limitation(&self, spec: &SandboxSpec) -> Option<String> {
        match spec.network {
            NetworkMode::Host => None,
            NetworkMode::None => Some("the sandbox has no network; use --network bridge".to_owned()),
            NetworkMode::Bridge if self.hub.nat.is_none() => {
                let pasta = is_rootless().then(pasta::check).and_then(Result::err);
                let pasta = pasta.map_or_default(|missing| format!("; {missing}"));
                Some(format!(
                    "sandboxes have no egress; start the agent or `sandkeeper dev` with --network-nat{pasta}"
                ))
            }
            NetworkMode::Bridge => {
                spec.first_egress_plan().map(|_| "egress rules restrict the sandbox".to_owned())
            }
        }
    }

    /// Names the hosts that a sandbox was refused since a time in Unix nanoseconds. Blocks.
    pub fn refusals_since(&self, spec: &SandboxSpec, time: i64) -> Option<String> {
        self.hub.nat.as_ref().filter(|_| spec.network == NetworkMode::Bridge)?;
        let log = tokio::runtime::Handle::current().block_on(self.egress_log(&spec.sandbox_id)).entries;
        let refused =
            log.iter().rev().filter(|entry| entry.outcome() == EgressOutcome::Refused && entry.time >= time);
        let hosts: BTreeSet<_> = refused.take(NAMED_REFUSALS).map(|entry| entry.host.as_str()).collect();
        hosts.first()?;
        Some(format!(
            "egress rules restrict the sandbox, and have refused {}",
            Vec::from_iter(hosts).join(", ")
        ))
    }

    /// Listens on a free port of the bridge, which a connected sandbox can reach.
    pub async fn listen_on_bridge(&self) -> Result<TcpListener, NetworkFault> {
        let hub = self.hub.clone();
        let listen =
            move || netns::enter(&hub.path).and_then(|()| TcpListener::bind((plan::gateway(hub.subnet), 0)));
        self.change_networks("cannot listen on the bridge", listen).await
    }

    /// Gives a sandbox its address and routes again. gVisor moves them into its own network stack, and never back.
    pub async fn restore_address(&self, spec: &SandboxSpec) -> Result<(), NetworkFault> {
        let Some(address) = self.addresses().get(&spec.sandbox_id) else { return Ok(()) };
        let own = netns::path(&self.names.of_sandbox(&spec.sandbox_id));
        let gateway = plan::gateway(self.hub.subnet);
        let routes = self.hub.routes();
        let restore = move || netns::enter(&own).and_then(|()| links::restore(address, gateway, &routes));
        self.change_networks("cannot restore the sandbox's address", restore).await
    }
}
