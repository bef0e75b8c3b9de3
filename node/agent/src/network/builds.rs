//! What the steps of a build need from their sandbox's network.

use super::{NetworkFault, Networks, links, pasta, plan, port_filter};
use crate::netns;
use crate::spec::{NetworkMode, SandboxSpec};
use crate::userns::is_rootless;

impl Networks {
    /// Why a sandbox cannot reach all of the internet, and what to do about it. Blocks.
    pub(crate) fn egress_limitation(&self, spec: &SandboxSpec) -> Option<String> {
        match spec.network {
            NetworkMode::Host => None,
            NetworkMode::None => Some("the sandbox has no network; use --network bridge".to_owned()),
            NetworkMode::Bridge if self.hub.nat.is_none() => {
                let pasta = is_rootless().then(pasta::check).and_then(Result::err);
                let pasta = pasta.map(|missing| format!("; {missing}")).unwrap_or_default();
                Some(format!(
                    "sandboxes have no egress; start the agent or `sandkeeper dev` with --network-nat{pasta}"
                ))
            }
            NetworkMode::Bridge => {
                spec.egress.as_ref().map(|_| "egress rules restrict the sandbox".to_owned())
            }
        }
    }

    /// Gives a sandbox its address and routes again. gVisor moves them into its own network stack, and never back.
    pub(crate) async fn restore_address(&self, spec: &SandboxSpec) -> Result<(), NetworkFault> {
        let Some(address) = self.addresses().of(&spec.sandbox_id) else { return Ok(()) };
        let (own, gateway) =
            (netns::path(&self.names.of_sandbox(&spec.sandbox_id)), plan::gateway(self.hub.subnet));
        let routes = if self.hub.nat.is_some() {
            port_filter::destinations(spec.egress.as_deref())
        } else {
            Vec::new()
        };
        let restore = move || netns::enter(&own).and_then(|()| links::restore(address, gateway, &routes));
        self.change_networks("cannot restore the sandbox's address", restore).await
    }
}
