//! A live open cluster becomes a secured one without a failed request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cluster_tests::{Cluster, ClusterOptions, LONG, Raw, Security, by_id, eventually, refused, shell};
use sandkeeper_client::{Client, ClientError, Code, v1};
use tokio::sync::watch;
use tokio::task::JoinSet;

const CALLERS: usize = 3;

/// Callers that run sandboxes through their whole life cycle, and stop at the first error.
struct Load {
    /// The client for the next cycle. `None` ends the load.
    client: watch::Sender<Option<Client>>,
    cycles: Arc<[AtomicU64; CALLERS]>,
    callers: JoinSet<Result<(), ClientError>>,
}

impl Load {
    fn start(client: Client) -> Self {
        let mut load =
            Self { client: watch::channel(Some(client)).0, cycles: Arc::default(), callers: JoinSet::new() };
        for caller in 0..CALLERS {
            let (current, cycles) = (load.client.subscribe(), Arc::clone(&load.cycles));
            load.callers.spawn(async move {
                loop {
                    let Some(client) = current.borrow().clone() else { return Ok(()) };
                    cycle(&client.with_deadline(LONG), &format!("load-{caller}")).await?;
                    cycles[caller].fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        load
    }

    /// Waits until every caller has completed a cycle that began after this call.
    async fn progresses(&mut self) {
        let count = || self.cycles.each_ref().map(|cycles| cycles.load(Ordering::Relaxed));
        let before = count();
        let progress = eventually("every caller has completed a cycle", || async {
            let now = count();
            if now.iter().zip(before).all(|(now, before)| *now >= before + 2) {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            }
        });
        tokio::select! {
            () = progress => {}
            failed = self.callers.join_next() => panic!("a request failed: {failed:?}"),
        }
    }

    async fn finish(self) {
        self.client.send_replace(None);
        self.callers.join_all().await.into_iter().for_each(Result::unwrap);
    }
}

async fn cycle(client: &Client, name: &str) -> Result<(), ClientError> {
    let create = v1::CreateSandboxRequest { wait_for_capacity: true, ..shell(name, "sleep 600") };
    let id = by_id(&client.create(create).await?.sandbox.unwrap().sandbox_id);
    client.wait(id.clone(), [v1::Phase::Running]).await?;
    client.terminate(v1::TerminateSandboxRequest { r#ref: Some(id.clone()), ..Default::default() }).await?;
    client.wait(id, [v1::Phase::Gone]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn securing_a_loaded_cluster_fails_no_request_and_revokes_unnamed_tokens() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { security: Security::Tls, ..Default::default() }).await;
    let steady = cluster.client().create(shell("steady", "sleep 600")).await.unwrap().sandbox.unwrap();
    let steady = cluster.wait_phase(&steady.sandbox_id, v1::Phase::Running).await;
    let kept = cluster.create_token("kept", v1::Role::User, "default").await;
    let stray = cluster.create_token("stray", v1::Role::Admin, "").await;
    let mut load = Load::start(cluster.client());

    for node in 0..cluster.nodes.len() {
        tokio::task::block_in_place(|| cluster.stop_node(node));
        cluster.nodes[node].tls = true;
        cluster.start_node(node);
        cluster.wait_ready().await;
        load.progresses().await;
    }
    cluster.use_tls();
    load.client.send_replace(Some(cluster.client_with_token(&kept)));
    let status = cluster.cli("cluster status").await;
    assert!(status.contains("open+tls") && status.contains("without a certificate"), "{status}");
    cluster.try_cli("cluster secure --keep-token kept").await.failed_saying(&["certificate"]);

    for agent in 0..cluster.agents.len() {
        tokio::task::block_in_place(|| cluster.stop_agent(agent));
        cluster.agents[agent].tls = true;
        cluster.start_agent(agent);
        cluster.wait_ready().await;
        load.progresses().await;
    }
    let key = v1::AddSshKeyRequest { public_key: super::ssh_keys::ADA.into(), ..Default::default() };
    cluster.client().add_ssh_key(key).await.unwrap();
    let host_key = cluster.client().get_ssh_host_key().await.unwrap().seed;
    let secured = cluster.try_cli("cluster secure --keep-token kept").await;
    assert!(secured.code == Some(0) && secured.stderr.contains("SSH keys removed: 1"), "{secured:?}");
    assert_ne!(cluster.client().get_ssh_host_key().await.unwrap().seed, host_key);
    assert_eq!(secured.stdout, "The cluster is secured. Revoked tokens: stray\n");
    load.progresses().await;
    load.finish().await;

    cluster.wait_identical().await;
    for node in cluster.running() {
        assert!(cluster.client_of(&[node]).status().await.unwrap().secured);
        let error = cluster.client_with_token_of(&[node], &stray).revision().await.unwrap_err();
        assert_eq!(error.code(), Some(Code::Unauthenticated));
        let plain = Raw::new(&cluster.nodes[node].api).with_token(&kept);
        let listed = plain.sandboxes().list_sandboxes(v1::ListSandboxesRequest::default()).await;
        assert_eq!(refused("plain text", listed).code, Code::Unauthenticated);
    }
    let after = cluster.wait_phase(&steady.sandbox_id, v1::Phase::Running).await;
    assert_eq!((after.generation, after.agent_id), (steady.generation, steady.agent_id));
}
