//! What nesting allows, with busybox.

use test_containerd::Archive;
use test_networks::alone;

use crate::builds::harness::{BASE, import, options, start};
use crate::oci::rootless::Dev;
use crate::steps::step;

/// Runs all steps on an agent with these flags. The class `tested` has the OCI runtime.
async fn check(flags: &[&str]) {
    let mut options = options(1, 1);
    options.agent_flags.extend(["--allow-nesting"].iter().chain(flags).map(ToString::to_string));
    let cluster = start(options).await;
    for name in ["root_manages_its_sandbox", "volumes_keep_their_owners", "volumes_keep_their_restrictions"] {
        step(&cluster, "nesting/basics.sh", &[name]).await;
    }
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2 and busybox"]
fn sandboxes_nest_with_crun() {
    alone(async || check(&["--runtime-class=tested=crun"]).await);
}

#[test]
#[ignore = "needs root, loop devices, runc, nft, iproute2 and busybox"]
fn sandboxes_nest_with_runc() {
    alone(async || check(&["--runtime-class=tested=runc"]).await);
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2 and busybox"]
fn sandboxes_nest_with_userns() {
    alone(async || check(&["--runtime-class=tested=crun", "--userns"]).await);
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox and docker-registry"]
fn an_agent_without_root_allows_user_namespaces() {
    for subordinate_ids in ["nobody:200000:65536", ""] {
        alone(async move || {
            let mut dev = Dev::prepare(subordinate_ids).await;
            dev.start(&["--nodes=1", "--agents=1", "--allow-nesting"]).await;
            import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
            step(&dev.cluster, "nesting/basics.sh", &["only_nesting_allows_user_namespaces"]).await;
            dev.end().await;
        });
    }
}
