//! Containers with real volumes.

use sandkeeper_agent_base::spec::HOME;

use super::*;
use crate::runtime::volumes::testing::{Leader, shut_down};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, a loop device and containerd"]
async fn a_containerd_that_does_not_see_the_volumes_is_named() {
    let mut containerd = Containerd::busybox();
    containerd.restart_blind();
    let mut leader = Leader::new(&containerd.folder().join("agent"));
    let agent = agent(&containerd).await;
    agent.runtime.volumes().recovered();
    let home = [leader.attach(&agent.runtime, HOME)];
    let created =
        agent.runtime.create(with(order("blind", "true"), |spec| spec.volumes = home.to_vec())).await;
    let Err(CreateError::Here(reason)) = created else { panic!("{created:?}") };
    assert!(reason.contains("cannot see the sandbox's volumes"), "{reason}");
    leader.detach(&agent.runtime, &home, 0).await;
    shut_down(&agent.runtime).await;
}
