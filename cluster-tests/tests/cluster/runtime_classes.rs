//! Runtime classes: placement by declared capabilities, and what the cluster version allows.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, LONG, by_name, eventually, run_to_end, shell};
use sandkeeper_client::{Code, v1};
use test_containerd::{BUSYBOX, Containerd};

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

fn of_class(name: &str, class: &str) -> v1::CreateSandboxRequest {
    let (image, runtime_class) = (BUSYBOX.to_owned(), class.to_owned());
    v1::CreateSandboxRequest {
        image,
        runtime_class,
        mode: v1::Mode::Strong.into(),
        ..shell(name, "exec sleep 600")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_field_needs_version_4_and_then_passes_through_every_node() {
    let (server_flags, agent_flags) = (words("--max-cluster-version 3"), words("--runtime simulated"));
    let mut cluster =
        Cluster::start_with(ClusterOptions { server_flags, agent_flags, ..ClusterOptions::default() }).await;
    for node in 0..3 {
        let refused = cluster.client_of(&[node]).create(of_class("early", "gvisor")).await.unwrap_err();
        assert_eq!(refused.code(), Some(Code::FailedPrecondition), "{refused}");
        assert!(refused.to_string().contains("cluster version 4"), "{refused}");
        // The node refuses it too, for clients that do not check.
        let refused =
            cluster.raw(node).sandboxes().create_sandbox(of_class("early", "gvisor")).await.unwrap_err();
        assert!(refused.message().contains("cluster version 4"), "{refused}");
    }

    let create =
        format!("--servers {} create early --image busybox --runtime-class gvisor", cluster.nodes[0].api);
    run_to_end(words(&create)).await.failed_saying(&["use the label runtime-class=gvisor"]);

    cluster.server_flags().clear();
    for node in 0..3 {
        cluster.kill_node(node);
        cluster.start_node(node);
        cluster.wait_ready().await;
    }
    for node in 0..3 {
        let created = eventually("the create is accepted", || async {
            let request = v1::CreateSandboxRequest {
                request_id: format!("r{node}"),
                ..of_class(&format!("s{node}"), "gvisor")
            };
            cluster.client_of(&[node]).create(request).await.map_err(|error| error.to_string())
        })
        .await;
        assert_eq!(created.sandbox.unwrap().runtime_class, "gvisor");
    }
    eventually("an agent that was not restarted registers its capabilities", || async {
        let response = cluster.client().get_agent("a0", v1::ReadOptions::default()).await;
        let reason = response.map_err(|error| error.to_string())?.agent.unwrap().reason;
        if reason == "declared its capabilities" { Ok(()) } else { Err(reason) }
    })
    .await;
    let created = run_to_end(words(&create)).await;
    assert_eq!(created.code, Some(0), "{created:#?}");
    cluster.wait_identical().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_container_runs_on_the_agent_with_its_class_and_keeps_the_class_when_relabelled() {
    let (containerd, directory) = (Containerd::busybox(), tempfile::tempdir().unwrap());
    // The class is runc behind a script that logs each call.
    let (script, calls) = (directory.path().join("traced"), directory.path().join("calls"));
    fs::write(&script, format!("#!/bin/sh\necho \"$@\" >>{}\nexec runc \"$@\"\n", calls.display())).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let starts = || fs::read_to_string(&calls).unwrap().matches(" create ").count();
    let agent = |name: &str, more: &str| {
        let address = containerd.address().display().to_string();
        let flags = format!(
            "--slots 4 --terminate-grace 0s --runtime containerd --containerd-address {address} {more}"
        );
        AgentOptions { name: name.to_owned(), flags: words(&flags) }
    };
    let fleet = vec![
        agent("plain", ""),
        agent("with-class", &format!("--runtime-class traced={}", script.display())),
    ];
    let cluster = Cluster::start_with(ClusterOptions { agents: 0, fleet, ..ClusterOptions::default() }).await;
    let client = cluster.client().with_deadline(LONG);

    let refused = client.create(of_class("nowhere", "kata")).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::ResourceExhausted), "{refused}");
    let labels = [("runtime-class".to_owned(), "traced".to_owned())].into();
    let created = client.create(v1::CreateSandboxRequest { labels, ..of_class("web", "") }).await.unwrap();
    let sandbox = created.sandbox.unwrap();
    // Generation 1: no other agent was tried first.
    assert_eq!(
        (&*sandbox.agent_id, sandbox.generation, &*sandbox.runtime_class),
        ("with-class", 1, "traced")
    );
    assert_eq!(starts(), 1);

    let update_mask = Some(prost_types::FieldMask { paths: vec!["labels".to_owned()] });
    let unlabel = v1::UpdateSandboxRequest { r#ref: Some(by_name("web")), update_mask, ..Default::default() };
    client.update(unlabel).await.unwrap();
    client
        .reset(v1::ResetSandboxRequest { r#ref: Some(by_name("web")), ..Default::default() })
        .await
        .unwrap();
    let sandbox = cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Running).await;
    assert_eq!((&*sandbox.agent_id, sandbox.generation, sandbox.labels.len()), ("with-class", 2, 0));
    assert_eq!(starts(), 2);
    cluster.terminate_all().await;
}
