//! Which connections a secured node refuses.

use cluster_tests::{
    CLUSTER_NAME, Cluster, ClusterOptions, Dialer, LONG, Raw, Security, eventually, scrape, shell,
};
use sandkeeper_pki::{Authority, Identity, Issued, Profile, files};
use sandkeeper_proto::internal::DescribeRequest;
use sandkeeper_proto::v1;
use sandkeeper_transport::tls::TlsFailure;
use tokio::task::block_in_place;
use tonic::Status;

pub(super) async fn secured(nodes: usize, agents: usize) -> Cluster {
    let (security, election_ms) = (Security::Secured, Some(2_000));
    Cluster::start_with(ClusterOptions { nodes, agents, security, election_ms, ..Default::default() }).await
}

pub(super) fn issue(authority: &Authority, path: &str) -> Issued {
    authority.issue(&Profile::new(Identity::from_path(CLUSTER_NAME, path).unwrap())).unwrap()
}

fn dialer_with(cluster: &Cluster, issued: &Issued) -> Dialer {
    Dialer::client(Some(cluster.authority().certificate_pem()), Some((&issued.certificate, &issued.key)))
        .unwrap()
}

async fn call_peer_port(cluster: &Cluster, node: usize, dialer: &Dialer) -> Result<(), Status> {
    Raw::dialed(&cluster.nodes[node].peer, dialer).peers().describe(DescribeRequest {}).await.map(drop)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Status>, message: &str) {
    let status = result.unwrap_err();
    let failure = TlsFailure::find(&status).unwrap_or_else(|| panic!("not a TLS failure: {status:?}"));
    assert!(failure.to_string().contains(message), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_connections_are_rejected_and_change_nothing() {
    let cluster = secured(3, 0).await;
    let before = cluster.wait_identical().await;
    let foreign = Authority::generate(CLUSTER_NAME).unwrap();
    for node in cluster.running() {
        let create = async |dialer: &Dialer| {
            let request = v1::CreateSandboxRequest { wait_for_capacity: true, ..shell("stray", "true") };
            Raw::dialed(&cluster.nodes[node].api, dialer).sandboxes().create_sandbox(request).await
        };
        let peer = async |dialer: &Dialer| call_peer_port(&cluster, node, dialer).await;
        assert_fails(create(&Dialer::default()).await, "requires TLS");
        assert_fails(peer(&Dialer::default()).await, "requires TLS");
        assert_fails(
            create(&dialer_with(&cluster, &issue(&foreign, "admin/a"))).await,
            "does not trust the CA",
        );
        assert_fails(
            peer(&dialer_with(&cluster, &issue(&foreign, "node/n1"))).await,
            "does not trust the CA",
        );
        assert_fails(peer(&cluster.dialer()).await, "none was presented");
        for identity in ["admin/a", "user/default/a", "agent/a0"] {
            assert_fails(peer(&cluster.dialer_of(identity)).await, "wrong role");
        }
        peer(&cluster.dialer_of("node/other")).await.unwrap();

        let metrics = scrape(&cluster.nodes[node].http).await.unwrap();
        assert!(metrics[r#"sandkeeper_tls_handshake_failures_total{port="api"}"#] >= 2.0);
        assert!(metrics[r#"sandkeeper_tls_handshake_failures_total{port="peer"}"#] >= 6.0);
        assert!(metrics["sandkeeper_tls_certificate_expiry_timestamp_seconds"] > 0.0);
    }
    let after = cluster.wait_identical().await;
    assert_eq!(
        (after.revision, after.state_digest, after.history_digest),
        (before.revision, before.state_digest, before.history_digest)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_restarted_without_its_flags_cannot_reopen_the_cluster() {
    let mut cluster = secured(1, 0).await;
    let marker = cluster.nodes[0].data_dir.join("secured");
    block_in_place(|| cluster.stop_node(0));
    cluster.nodes[0].tls = false;
    // The second time, only the replicated state has the mode.
    for _ in 0..2 {
        let logged = cluster.log_of(0).len();
        cluster.start_node(0);
        assert_eq!(cluster.wait_ended(0).await.0, Some(1));
        assert!(cluster.log_of(0)[logged..].contains("start it with --tls-dir"));
        std::fs::remove_file(&marker).unwrap();
    }
    cluster.nodes[0].tls = true;
    cluster.start_node(0);
    cluster.wait_ready().await;
    assert!(cluster.client().status().await.unwrap().secured && marker.exists());
    assert_fails(call_peer_port(&cluster, 0, &Dialer::default()).await, "requires TLS");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_node_is_cut_off_until_it_has_a_new_certificate() {
    let cluster = secured(3, 0).await;
    let revoked = cluster.follower().await;
    let others: Vec<_> = cluster.running().into_iter().filter(|node| *node != revoked).collect();
    let identity = format!("node/{}", cluster.nodes[revoked].name);
    let same_identity = cluster.dialer_of(&identity);
    cluster.cli(&format!("tls revoke {identity}")).await;
    let client = cluster.client_of(&others).with_deadline(LONG);
    assert_eq!(
        client.list_revocations(v1::ReadOptions::default()).await.unwrap().revocations[0].identity,
        identity
    );
    for node in &others {
        eventually("the node refuses the revoked certificate", || async {
            call_peer_port(&cluster, *node, &same_identity).await.err().ok_or("it is accepted".to_owned())
        })
        .await;
    }

    let mut written = 0;
    let mut write = async || {
        written += 1;
        let request = shell(&format!("pending-{written}"), "true");
        client.create(v1::CreateSandboxRequest { wait_for_capacity: true, ..request }).await.unwrap();
        client.revision().await.unwrap()
    };
    eventually("the revoked node has lost its leader", || async {
        let metrics = scrape(&cluster.nodes[revoked].http).await?;
        (metrics["sandkeeper_raft_has_leader"] < 1.0).then_some(()).ok_or("it has one".to_owned())
    })
    .await;
    let revision = write().await;
    write().await;
    let status = cluster.client_of(&[revoked]).status().await.unwrap();
    assert!(status.header.unwrap().revision < revision, "the revoked node still gets entries");

    let Issued { certificate, key } = issue(cluster.authority(), &identity);
    let ca = cluster.authority().certificate_pem();
    files::write_credentials(&cluster.tls_dir_of_node(revoked), ca, &certificate, &key).unwrap();
    assert!(cluster.wait_identical().await.revision > revision);
    assert!(cluster.cli("tls revocations").await.contains(&identity));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_only_waited_for_its_peers_counts_as_new() {
    let mut cluster =
        Cluster::prepare(ClusterOptions { agents: 0, security: Security::Secured, ..Default::default() })
            .await;
    let marker = cluster.nodes[0].data_dir.join("secured");
    cluster.nodes[0].tls = false;
    cluster.start_node(0);
    let plain = Raw::new(&cluster.nodes[0].api);
    eventually("the node serves", || async {
        plain.cluster().get_status(v1::GetStatusRequest {}).await.map_err(|status| status.to_string())
    })
    .await;
    block_in_place(|| cluster.stop_node(0));
    cluster.nodes[0].tls = true;
    cluster.start_node(0);
    eventually("the node is secured", || async {
        marker.exists().then_some(()).ok_or("no marker".to_owned())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_the_quorum_needs_is_not_revoked() {
    let mut cluster = secured(3, 0).await;
    let (leader, down) = (cluster.wait_leader().await, cluster.follower().await);
    block_in_place(|| cluster.stop_node(down));
    let identity = format!("node/{}", cluster.nodes[leader].name);
    let refused =
        cluster.raw(leader).access().revoke_certificates(v1::RevokeCertificatesRequest { identity }).await;
    assert!(refused.unwrap_err().message().contains("without a quorum"));
}
