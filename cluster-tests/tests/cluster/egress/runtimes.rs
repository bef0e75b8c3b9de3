//! Names, headers and updates under the other runtimes. The rest of the suite uses `oci` with crun.

use std::fs;

use cluster_tests::Cluster;
use test_containerd::Containerd;
use test_networks::alone;

use super::rig::{HEADER, KEY, NO_NAME, REACHED, Rig, TLS_DENIED, create, curl, key_sent, set_secret};
use super::updates::{assert_stopped_by, now, start_download};
use super::world::{OTHER, World};
use crate::oci::rootless::Dev;
use crate::vms::harness::qemu_flags;

async fn names_and_headers_work(cluster: &Cluster, world: &World, flags: &str) {
    cluster.cli(&format!("image import {}", World::image(&["curl"]).display())).await;
    set_secret(cluster, KEY).await;
    create(cluster, "box", &format!("{flags} --egress-allow api.test --egress-allow pypi.test {HEADER}"))
        .await;
    let cases = [
        ("https://pypi.test", REACHED),
        ("http://pypi.test", REACHED),
        ("https://forbidden.test", NO_NAME),
        (&format!("--resolve forbidden.test:443:{OTHER} https://forbidden.test"), TLS_DENIED),
    ];
    curl(cluster, "box", &cases).await;
    assert_eq!(key_sent(cluster, world, "box").await.as_deref(), Some(KEY));
    cluster.cli("update box --egress-allow git.test").await;
    curl(cluster, "box", &[("https://git.test", REACHED), ("https://pypi.test", NO_NAME)]).await;
    world.assert_nothing_forbidden_arrived();
    cluster.terminate_all().await;
}

/// Replaces the agent's runtime.
async fn check(mut rig: Rig, agent_flags: impl IntoIterator<Item: Into<String>>, flags: &str) {
    let own = &mut rig.cluster.agents[0].flags;
    own.retain(|flag| !flag.starts_with("--runtime="));
    own.extend(agent_flags.into_iter().map(Into::into));
    rig.cluster.start_all().await;
    names_and_headers_work(&rig, &rig.world, flags).await;

    // Ending a forbidden download depends on the runtime's TCP stack.
    create(&rig, "open", flags).await;
    start_download(&rig, "open", "api").await;
    rig.cli("update open --no-egress").await;
    assert_stopped_by(&rig, "open", "api", now()).await;
    rig.terminate_all().await;
}

#[test]
#[ignore = "needs root, crun, runsc, busybox, nft, iproute2, openssl and Node.js"]
fn gvisor() {
    let flags = ["--runtime=oci", "--runtime-class=gvisor=runsc"];
    alone(async move || check(Rig::prepare(1).await, flags, "--runtime-class gvisor").await);
}

#[test]
#[ignore = "needs root, containerd, busybox, nft, iproute2, openssl and Node.js"]
fn containerd() {
    alone(async || {
        let (mut containerd, rig) = (Containerd::new(), Rig::prepare(1).await);
        containerd.share(rig.folder());
        let address = format!("--containerd-address={}", containerd.address().display());
        check(rig, ["--runtime=containerd", &address], "").await;
    });
}

#[test]
#[ignore = "needs root, loop devices, busybox, nft, iproute2, openssl, Node.js and QEMU"]
fn virtual_machines() {
    alone(async || check(Rig::prepare(1).await, qemu_flags(), "--memory 256MiB --network bridge").await);
}

#[test]
#[ignore = "needs root, crun, newuidmap, pasta, docker-registry, busybox, nft, iproute2, openssl and Node.js"]
fn without_root() {
    alone(async || {
        let (world, mut dev) = (World::start().await, Dev::prepare("nobody:200000:65536").await);
        // The user cannot read the target directory.
        let authority = dev.cluster.folder().join("authority.crt");
        fs::copy(World::authority(), &authority).unwrap();
        dev.environment.push(("SSL_CERT_FILE", authority));
        let [nat, dns] = World::agent_flags();
        dev.start(&["--nodes=1", "--agents=1", &nat, &dns]).await;
        names_and_headers_work(&dev.cluster, &world, "").await;
        dev.end().await;
    });
}
