//! What only containerd has. `runtime/tests/` has the tests that all runtimes for containers pass.

mod exec;
mod freeze;
mod recovery;
mod volumes;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_base::table::Phase;
use test_containerd::{BUSYBOX, Containerd};
use tokio::time::timeout;

use super::*;
use crate::runtime::container::testing::{self, *};

type Agent = testing::Agent<Containerd>;

impl Engine for Containerd {
    type Runtime = ContainerdRuntime;

    fn new() -> Self {
        Self::new()
    }

    fn folder(&self) -> &Path {
        self.folder()
    }

    fn import(&self, archive: &Path) {
        self.import(archive);
    }

    fn share(&mut self, dir: &Path) {
        self.share(dir);
    }

    fn runsc(&self) -> String {
        // These options need no KVM, and no support for a kernel that is newer than runsc.
        let runsc = self.folder().join("runsc");
        fs::write(&runsc, "#!/bin/sh\nexec runsc --platform=ptrace --network=none \"$@\"\n").unwrap();
        fs::set_permissions(&runsc, fs::Permissions::from_mode(0o755)).unwrap();
        runsc.display().to_string()
    }

    fn leftovers(&self) -> Vec<String> {
        [self.containers(), self.active_snapshots()].concat()
    }

    async fn open(
        &self,
        agent: AgentConfig,
        config: ContainerdConfig,
        exits: mpsc::Sender<Exited>,
    ) -> ContainerdRuntime {
        let config =
            ContainerdConfig { address: self.address(), guard_program: Some(guard_program()), ..config };
        let agent = AgentConfig {
            runtime: sandkeeper_agent_settings::RuntimeConfig::Containerd(config.clone()),
            ..agent
        };
        ContainerdRuntime::open(&agent, config, exits).await.unwrap()
    }

    fn parts(runtime: &ContainerdRuntime) -> (&Guards, &Hierarchy) {
        (&runtime.shared.guards, &runtime.shared.hierarchy)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_containerd_that_does_not_see_the_network_is_named() {
    let mut containerd = Containerd::busybox();
    containerd.restart_blind();
    let agent = agent(&containerd).await;
    let bridged = with(order("blind", "sleep 600"), |spec| spec.network = NetworkMode::Bridge);
    let Err(CreateError::Here(reason)) = agent.runtime.create(bridged).await else {
        panic!("it can't be started")
    };
    assert!(reason.contains("cannot see the sandbox's network; share /run/netns"), "{reason}");
}
