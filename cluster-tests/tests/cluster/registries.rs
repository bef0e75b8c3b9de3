//! An agent's registry settings, and faults of its host.

use std::process::Command;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, LONG, eventually, shell};
use sandkeeper_client::v1;
use test_containerd::{Archive, BUSYBOX, Containerd, Registry};
use test_ports::Ports;

fn agent(name: &str, containerd: &Containerd, flags: &str) -> AgentOptions {
    let address = containerd.address().display().to_string();
    let flags =
        format!("--slots 4 --terminate-grace 0s --runtime containerd --containerd-address {address} {flags}");
    AgentOptions { name: name.to_owned(), flags: flags.split_whitespace().map(str::to_owned).collect() }
}

async fn start(fleet: Vec<AgentOptions>) -> Cluster {
    Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, fleet, ..ClusterOptions::default() }).await
}

fn container(name: &str, image: &str) -> v1::CreateSandboxRequest {
    let mode = v1::Mode::Strong.into();
    v1::CreateSandboxRequest { image: image.to_owned(), mode, ..shell(name, "exec sleep 600") }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_mirror_is_set_by_variable_or_file_and_loopback_bypasses_the_proxy() {
    let (containerd, registry, ports) = (Containerd::new(), Registry::anonymous(), Ports::take(1));
    registry.push(&containerd, &Archive::busybox(), "cache/busybox:1");
    // Nothing listens at the origin, which is also the proxy.
    let dead = ports.addresses().remove(0);
    let (image, mirror) = (format!("{dead}/busybox:1"), format!("{dead}={}/cache", registry.address()));

    for verb in ["pull", "remove"] {
        let mut command = Command::new(cluster_tests::binary());
        command.args(["agent", "image", verb, &image, "--containerd-address"]).arg(containerd.address());
        command.env_clear().env("SANDKEEPER_REGISTRY_MIRRORS", &mirror);
        let output = command.env("HTTP_PROXY", &dead).env("HTTPS_PROXY", &dead).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    let settings = containerd.folder().join("agent.toml");
    std::fs::write(&settings, format!("registry_mirrors = [{mirror:?}]")).unwrap();
    let cluster = start(vec![agent("a", &containerd, &format!("--config {}", settings.display()))]).await;
    let created = cluster.client().with_deadline(LONG).create(container("web", &image)).await.unwrap();
    assert_eq!(created.sandbox.unwrap().phase(), v1::Phase::Running);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_sandbox_moves_to_another_agent_if_the_runtime_is_not_installed() {
    let containerd = Containerd::busybox();
    let missing = "--runtime-class program=/nonexistent/runc --runtime-class shim=io.containerd.missing.v1";
    let installed = "--runtime-class program=runc --runtime-class shim=io.containerd.runc.v2";
    let cluster =
        start(vec![agent("a-missing", &containerd, missing), agent("b-installed", &containerd, installed)])
            .await;
    let client = cluster.client().with_deadline(LONG);
    cluster.cli("agents cordon b-installed").await;
    let of_class = |class: &str| v1::CreateSandboxRequest {
        runtime_class: class.to_owned(),
        ..container(class, BUSYBOX)
    };
    // With no other agent to try, the reason names the host's fault.
    let error = client.create(of_class("program")).await.unwrap_err().to_string();
    assert!(error.contains("cannot run the container runtime"), "{error}");
    cluster.terminate_all().await;

    cluster.cli("agents uncordon b-installed").await;
    // The first agent wins by name, once the leader knows that both have the image.
    for class in ["program", "shim"] {
        eventually("the sandbox is tried on the first agent", || async {
            let sandbox = client.create(of_class(class)).await.unwrap().sandbox.unwrap();
            assert_eq!((sandbox.phase(), &*sandbox.agent_id), (v1::Phase::Running, "b-installed"), "{class}");
            cluster.terminate_all().await;
            if sandbox.generation > 1 { Ok(()) } else { Err(format!("{class} went to the second agent")) }
        })
        .await;
    }
}
