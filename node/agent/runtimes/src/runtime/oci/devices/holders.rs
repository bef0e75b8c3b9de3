//! Keeps two containers of an agent from having one device, whatever the control plane says.
//!
//! Names alone do not tell: a new CDI file may give the name of one device to another. So the nodes are compared too.

use std::collections::HashMap;
use std::fs;
use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::container::DeviceNode;
use sandkeeper_agent_shim::{SandboxDir, ShimProcess};
use sandkeeper_async::blocking;
use tokio::sync::Mutex;

use crate::runtime::child_workload::Shims;
use crate::runtime::images::StartError;

/// What containers have claimed, by sandbox id. A claim counts until its container has exited or is removed.
#[derive(Debug)]
pub(in crate::runtime::oci) struct Holders(Mutex<HashMap<String, Claim>>);

#[derive(Debug)]
struct Claim {
    names: Vec<String>,
    nodes: Vec<DeviceNode>,
}

impl Claim {
    fn conflicts_with(&self, other: &Self) -> bool {
        let is_contested = |ours: &DeviceNode, theirs: &DeviceNode| {
            (ours.is_exclusive || theirs.is_exclusive)
                && (ours.kind, ours.major, ours.minor) == (theirs.kind, theirs.major, theirs.minor)
        };
        self.names.iter().any(|name| other.names.contains(name))
            || self.nodes.iter().any(|ours| other.nodes.iter().any(|theirs| is_contested(ours, theirs)))
    }
}

impl Holders {
    /// Reads the claims of the containers that an earlier agent has started since the boot. Blocks.
    pub(super) fn recorded(shims: &Shims) -> Self {
        let claim = |entry: fs::DirEntry| {
            let id = entry.file_name().into_string().ok()?;
            // An unreadable record stops the recovery, and with it the agent.
            let spec = shims.guards.dir(&id).read_spec().ok()??;
            let nodes = spec.container?.devices?.nodes;
            (spec.boot_id == shims.guards.boot_id)
                .then_some((id, Claim { names: spec.sandbox.devices, nodes }))
        };
        let entries = fs::read_dir(shims.guards.data_dir.join("sandboxes")).into_iter().flatten().flatten();
        Self(Mutex::new(entries.filter_map(claim).collect()))
    }

    /// Drops the claim of a sandbox's earlier start, which would count again once the sandbox is back.
    pub(in crate::runtime::oci) async fn forget(&self, sandbox_id: &str) {
        self.0.lock().await.remove(sandbox_id);
    }

    /// Fails if another container may still use one of the sandbox's devices.
    pub(super) async fn claim(
        &self,
        shims: &Arc<Shims>,
        sandbox: &SandboxSpec,
        nodes: Vec<DeviceNode>,
    ) -> Result<(), StartError> {
        let claim = Claim { names: sandbox.devices.clone(), nodes };
        let mut claims = self.0.lock().await;
        claims.retain(|id, _| shims.is_container(id));
        for (id, _) in claims.iter().filter(|(_, other)| other.conflicts_with(&claim)) {
            let dir = shims.guards.dir(id);
            if !blocking(move || has_ended(&dir)).await {
                return Err(StartError::Here(format!(
                    "cannot use {}: another sandbox on this agent still has the same device",
                    claim.names.join(", ")
                )));
            }
        }
        claims.insert(sandbox.sandbox_id.clone(), claim);
        Ok(())
    }
}

/// Whether no process of a container is left. Blocks.
fn has_ended(dir: &SandboxDir) -> bool {
    // A killed shim records no exit. The first process of a container outlasts all its others.
    let is_gone = |process: ShimProcess| !process.is_running();
    matches!(dir.read_exit(), Ok(Some(_)))
        || (dir.read_process().is_ok_and(|shim| shim.is_some_and(is_gone))
            && dir.read_first_process().is_ok_and(|first| first.is_none_or(is_gone)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A device with one node of its own, and some that it shares.
    fn claim(name: &str, own: u32, shared: &[u32]) -> Claim {
        let node = |minor: u32| DeviceNode {
            kind: 'c',
            major: 195,
            minor,
            mode: 0o666,
            uid: 0,
            gid: 0,
            read: true,
            write: true,
            is_exclusive: minor == own,
        };
        Claim { names: vec![name.to_owned()], nodes: shared.iter().copied().chain([own]).map(node).collect() }
    }

    #[test]
    fn a_device_is_recognized_under_another_name() {
        let held = claim("0", 0, &[255]);
        assert!(!held.conflicts_with(&claim("1", 1, &[255])), "only the control node is shared");
        assert!(held.conflicts_with(&claim("0", 1, &[255])));
        assert!(held.conflicts_with(&claim("1", 0, &[255])), "the indexes have changed");
        let partition = claim("MIG-a", 21, &[0, 255]);
        assert!(held.conflicts_with(&partition) && partition.conflicts_with(&held));
        assert!(!partition.conflicts_with(&claim("MIG-b", 30, &[0, 255])));
    }
}
