//! The restore of a secured cluster.

use std::fs;

use cluster_tests::{
    AgentOptions, Cluster, ClusterOptions, Security, VolumeOptions, by_name, eventually, run_to_end,
};
use sandkeeper_client::{Code, v1};

async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
}

async fn running(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.wait_phase(&sandbox(cluster, name).await.sandbox_id, v1::Phase::Running).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_keeps_its_certificates_and_secrets_and_disables_its_tokens() {
    let flags = ["--runtime=simulated", "--pool=disks", "--disk=1GiB"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: 1,
        fleet: vec![AgentOptions { name: "sim".to_owned(), flags }],
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..ClusterOptions::default()
    })
    .await;
    cluster.cli("create web --secret-env KEY=hunter2 -- sleep 600").await;
    cluster.cli("create db --pool disks --home --home-size 64MiB --secret-env KEY=hunter2 -- true").await;
    let (web, db) = (running(&cluster, "web").await, running(&cluster, "db").await);
    let kept = cluster.create_token("kept", v1::Role::Admin, "").await;
    let revoked = cluster.create_token("revoked", v1::Role::Admin, "").await;
    let file = cluster.folder().join("backup.sk").display().to_string();
    cluster.cli(&format!("cluster backup {file}")).await;
    cluster.revoke_token("revoked").await;
    let old_id = cluster.client().status().await.unwrap().cluster_id;
    let certificate = fs::read(cluster.tls_dir_of_agent(0).join("tls.crt")).unwrap();

    cluster.kill_node(0);
    let data_dir = cluster.nodes[0].data_dir.display().to_string();
    fs::remove_dir_all(&data_dir).unwrap();
    let restored = run_to_end(["cluster", "restore", &file, "--data-dir", &data_dir, "--name", "n0"]).await;
    assert_eq!(restored.code, Some(0), "{restored:?}");
    cluster.nodes[0].tls = false;
    cluster.start_node(0);
    let (code, log) = cluster.wait_ended(0).await;
    assert!(code == Some(1) && log.contains("--tls-dir"), "a restore must not open the cluster: {log}");
    cluster.nodes[0].tls = true;
    cluster.start_node(0);
    cluster.wait_leader().await;
    assert_ne!(cluster.client().status().await.unwrap().cluster_id, old_id);

    cluster.cli("agents rehome").await;
    cluster.wait_ready().await;
    assert_eq!(fs::read(cluster.tls_dir_of_agent(0).join("tls.crt")).unwrap(), certificate);
    assert_eq!(running(&cluster, "web").await.generation, web.generation);
    for token in [&kept, &revoked] {
        let error = cluster.client_with_token(token).confirm_restore().await.unwrap_err();
        assert_eq!(error.code(), Some(Code::Unauthenticated), "{error}");
        assert!(error.to_string().contains("confirm-restore"), "{error}");
    }
    let review = cluster.client().review_restore(v1::RestoreMode::Unspecified).await.unwrap();
    for named in [("token", "kept"), ("token", "revoked"), ("cluster", "certificates")] {
        assert!(review.findings.iter().any(|found| (&*found.kind, &*found.name) == named), "{review:?}");
    }
    cluster.revoke_token("revoked").await;
    cluster.cli("cluster confirm-restore").await;
    let error = cluster.client_with_token(&revoked).who_am_i().await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Unauthenticated), "{error}");

    for before in [&web, &db] {
        cluster.cli_with_token(&kept, &format!("reset {}", before.name)).await;
        eventually("a new generation runs", || async {
            let now = sandbox(&cluster, &before.name).await;
            let runs = now.generation > before.generation && now.phase() == v1::Phase::Running;
            if runs { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await;
    }
    assert_eq!(cluster.cli_with_token(&kept, "exec web -- echo $KEY").await, "hunter2\n");
    assert!(cluster.cli("volume list").await.contains("db.home"));
}
