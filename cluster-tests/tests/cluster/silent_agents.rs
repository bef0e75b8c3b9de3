//! New work avoids agents that have died, and a dead agent becomes LOST whoever leads.

use std::sync::atomic::{AtomicU32, Ordering};

use cluster_tests::{Cluster, ClusterOptions, Cut, by_name, children_of, eventually, run_command, shell};
use sandkeeper_client::v1;

/// One control node and two agents.
fn options(lost_after: &str) -> ClusterOptions {
    let server_flags = vec![format!("--lost-after={lost_after}")];
    ClusterOptions { nodes: 1, server_flags, ..ClusterOptions::default() }
}

async fn agent(cluster: &Cluster, id: &str) -> Result<v1::Agent, String> {
    let found = cluster.client().get_agent(id, v1::ReadOptions::default()).await;
    Ok(found.map_err(|error| error.to_string())?.agent.unwrap())
}

/// Kills an agent, and waits until the only control node has noticed.
async fn kill(cluster: &mut Cluster, index: usize) {
    cluster.kill_agent(index);
    eventually("its session has ended", || async {
        let agent = agent(cluster, &cluster.agents[index].name).await?;
        if agent.connected { Err(format!("{agent:?}")) } else { Ok(()) }
    })
    .await;
}

async fn create(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().create(shell(name, "exec sleep 600")).await.unwrap().sandbox.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_agent_gets_only_what_fits_nowhere_else_and_that_moves_later() {
    let mut cluster = Cluster::start_with(ClusterOptions { slots: 2, ..options("10m") }).await;
    kill(&mut cluster, 0).await;
    for name in ["one", "two"] {
        assert_eq!(create(&cluster, name).await.agent_id, "a1");
    }
    let web = create(&cluster, "web").await;
    assert_eq!(web.agent_id, "a0", "it may only be restarting");

    cluster.cli("terminate one").await;
    let moved = cluster.wait_phase(&web.sandbox_id, v1::Phase::Running).await;
    assert_eq!((moved.agent_id.as_str(), moved.generation, moved.restart_count), ("a1", 2, 0));

    // This one has nowhere to go, and starts when its agent is back.
    let kept = create(&cluster, "kept").await;
    cluster.start_agent(0);
    let kept = cluster.wait_phase(&kept.sandbox_id, v1::Phase::Running).await;
    assert_eq!((kept.agent_id.as_str(), kept.generation), ("a0", 1));
    assert_eq!(children_of(&web.sandbox_id).len(), children_of(&kept.sandbox_id).len(), "it runs once");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_avoid_an_agent_whose_connection_is_open_but_silent() {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let options = ClusterOptions { slots: 4_096, proxies: true, agent_flags, ..options("10m") };
    let cluster = Cluster::start_with(options).await;
    cluster.cut(0, Cut::Both);
    let count = AtomicU32::new(0);
    let next =
        async || create(&cluster, &format!("s{}", count.fetch_add(1, Ordering::Relaxed))).await.agent_id;
    // Two agents that are equally trusted take turns.
    eventually("three creates in a row go to the other agent", || async {
        let agents = [next().await, next().await, next().await];
        if agents == ["a1"; 3] { Ok(()) } else { Err(format!("{agents:?}")) }
    })
    .await;
    assert!(agent(&cluster, "a0").await.unwrap().connected);
    cluster.cut(0, Cut::Nothing);
    eventually("it gets work again", || async {
        let agent = next().await;
        if agent == "a0" { Ok(()) } else { Err(agent) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strong_create_is_answered_when_its_agent_is_lost() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..options("2s") }).await;
    let never = v1::probe::Check::Command(v1::CommandCheck { command: vec!["false".to_owned()] });
    let request = v1::CreateSandboxRequest {
        mode: v1::Mode::Strong.into(),
        readiness: Some(v1::Probe { check: Some(never), ..Default::default() }),
        ..shell("web", "exec sleep 600")
    };
    let client = cluster.client();
    cluster.cli("template create never --ready-command false -- sleep 600").await;
    let run = run_command(cluster.admin_command("run job --template never"));
    let kill = async {
        for name in ["web", "job"] {
            let is_allocated = async || client.wait(by_name(name), [v1::Phase::Allocated]).await.is_ok();
            eventually("it is allocated", is_allocated).await;
        }
        cluster.kill_agent(0);
    };
    let (created, run, ()) = tokio::join!(client.create(request), run, kill);
    assert!(run.code != Some(0) && run.stderr.contains("is LOST"), "{run:?}");
    assert!(client.get(by_name("job"), v1::ReadOptions::default()).await.is_err(), "`run` has terminated it");
    let error = created.unwrap_err();
    assert_eq!(error.reason(), Some("AGENT_LOST"), "{error}");
    assert_eq!(error.refusal().unwrap().details["agent_id"], "a0");
    cluster.start_agent(0);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_dead_agent_becomes_lost_while_the_leader_keeps_changing() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 3, ..options("5s") }).await;
    cluster.kill_agent(0);
    eventually("the dead agent is lost", || async {
        cluster.make_leader(cluster.follower().await).await;
        // A leader checks its agents four times a second.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let agent = agent(&cluster, "a0").await?;
        if agent.status() == v1::AgentStatus::Lost { Ok(()) } else { Err(format!("{agent:?}")) }
    })
    .await;
    assert!((0..3).all(|node| !cluster.log_of(node).contains("as lost agent=a1")));
}
