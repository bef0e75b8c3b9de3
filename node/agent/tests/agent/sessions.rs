//! An agent against mock control nodes: fencing, reporting and recovery.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use sandkeeper_agent::{AgentError, RuntimeConfig};
use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_proto::v1::{self, RefusalKind, SandboxState};

use crate::support::{Agent, CLUSTER, Node, create, process, simulated, soon};

#[tokio::test]
async fn the_hello_identifies_the_agent_and_every_node_gets_heartbeats() {
    let dir = tempfile::tempdir().unwrap();
    let (mut a, mut b) = (Node::start("a").await, Node::start("b").await);
    let agent = Agent::start(simulated(dir.path(), &[a.address, b.address]));
    let (mut of_a, mut of_b) = (a.welcome().await, b.welcome().await);
    let hello = &of_a.hello;
    assert_eq!(
        (hello.agent_id.as_str(), hello.runtime.as_str(), hello.pool.as_str()),
        ("worker", "simulated", "default")
    );
    assert_eq!((hello.cluster_id.as_str(), hello.term), ("", 0));
    assert_eq!(hello.incarnation.as_ref().unwrap().start, 1);
    assert_eq!(hello.incarnation, of_b.hello.incarnation);
    assert_eq!(hello.capacity.unwrap().slots, 2);
    let capabilities = hello.capabilities.as_ref().unwrap();
    assert_eq!(
        capabilities.features,
        [
            "images",
            "host-programs",
            "any-runtime-class",
            "volumes",
            "disks",
            "secrets",
            "store-check",
            "setuid",
            "egress-rules",
            "egress-names",
            "cluster-images",
            "always-pull",
            "freeze",
            "idle-timeout",
            "idle-cpu",
            "activity-controls",
            "resize",
            "save-memory",
            "reservations",
            "enforced-reservations",
            "machine=simulated"
        ]
    );
    assert!(capabilities.runtime_classes.is_empty());
    assert_eq!((of_a.heartbeat().await.number, of_a.heartbeat().await.number), (1, 2));
    of_b.heartbeat().await;

    of_a.lead(1);
    of_a.create("s1", &["x"]).await;
    of_a.report("s1", SandboxState::Running).await;
    // Usage is reported to every node, including followers.
    soon("the heartbeats say what is in use", async {
        while of_b.heartbeat().await.used.unwrap().slots != 1 {}
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_removed_sandbox_is_reported_absent_with_the_processed_sequence() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(3);
    let mut command = create("s1", &["x"]);
    command.exposed_ports = vec![8080];
    let sequence = leader.command(Down::Create(command.clone())).await;
    let (reports, report) = leader.report("s1", SandboxState::Running).await;
    assert_eq!((reports.term, reports.processed_sequence), (3, sequence));
    assert_eq!(report.endpoints, ["127.0.0.1:8080"]);

    // A repeated create gets the same response, and starts nothing.
    leader.command(Down::Create(command)).await;
    leader.report("s1", SandboxState::Running).await;
    let inventory = leader.inventory().await;
    assert_eq!((inventory.term, inventory.sandboxes.len()), (3, 1));

    let sequence = leader.terminate("s1").await;
    let (reports, _) = leader.report("s1", SandboxState::Absent).await;
    assert!(reports.processed_sequence >= sequence);
    assert_eq!(leader.inventory().await.sandboxes, []);
    leader.terminate("unknown").await;
    leader.report("unknown", SandboxState::Absent).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_deposed_leader_is_refused_and_reports_go_to_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut a, mut b) = (Node::start("a").await, Node::start("b").await);
    let agent = Agent::start(simulated(dir.path(), &[a.address, b.address]));
    let (mut old, mut new) = (a.welcome().await, b.welcome().await);
    old.lead(5);
    old.create("s1", &["x"]).await;
    old.report("s1", SandboxState::Running).await;
    new.lead(6);
    assert_eq!(new.inventory().await.sandboxes.len(), 1);
    let sequence = old.create("s2", &["x"]).await;
    let refusal = old.refusal().await;
    assert_eq!(refusal.kind(), RefusalKind::StaleTerm);
    assert_eq!((refusal.sequence, refusal.processed_sequence, refusal.term), (sequence, sequence, 6));
    assert_eq!((refusal.sandbox_id.as_str(), refusal.generation), ("s2", 1));
    old.terminate("s1").await;
    assert_eq!(old.refusal().await.kind(), RefusalKind::StaleTerm);
    let inventory = new.inventory().await;
    assert_eq!((inventory.term, inventory.sandboxes.len()), (6, 1));
    new.terminate("s1").await;
    new.report("s1", SandboxState::Absent).await;
    agent.stop().await;
}

#[tokio::test]
async fn commands_over_capacity_or_for_another_incarnation_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    for id in ["s1", "s2"] {
        leader.create(id, &["x"]).await;
        leader.report(id, SandboxState::Running).await;
    }
    leader.create("s3", &["x"]).await;
    let refusal = leader.refusal().await;
    assert_eq!(refusal.kind(), RefusalKind::Admission);
    assert!(refusal.reason.contains("2 of 2"), "{}", refusal.reason);
    leader.create("../s4", &["x"]).await;
    assert_eq!(leader.refusal().await.kind(), RefusalKind::Admission);
    leader.hello.incarnation.as_mut().unwrap().start = 7;
    leader.terminate("s1").await;
    assert_eq!(leader.refusal().await.kind(), RefusalKind::WrongIncarnation);
    agent.stop().await;
}

#[tokio::test]
async fn a_lost_session_is_opened_again_with_a_higher_number() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(2);
    leader.create("s1", &["x"]).await;
    leader.report("s1", SandboxState::Running).await;
    let first = leader.hello.session;
    drop(leader);
    let mut again = node.welcome().await;
    assert!(again.hello.session > first);
    assert_eq!((again.hello.term, again.hello.cluster_id.as_str()), (2, CLUSTER));
    again.lead(2);
    let inventory = again.inventory().await;
    assert_eq!((inventory.processed_sequence, inventory.sandboxes.len()), (1, 1));

    // The node restarts at the same address.
    let ports = node.kill().await;
    let mut node = Node::come_back("a", ports).await;
    let mut third = node.welcome().await;
    third.lead(3);
    assert_eq!(third.inventory().await.sandboxes.len(), 1);
    agent.stop().await;
}

#[tokio::test]
async fn a_restarted_agent_is_a_new_incarnation_and_knows_the_highest_term() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(7);
    leader.inventory().await;
    let first = leader.hello.incarnation.clone().unwrap();
    agent.stop().await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    let second = leader.hello.incarnation.clone().unwrap();
    assert_eq!((second.ledger_id, second.start), (first.ledger_id, 2));
    assert_eq!(leader.hello.term, 7);
    leader.lead(6);
    leader.create("s1", &["x"]).await;
    assert_eq!(leader.refusal().await.kind(), RefusalKind::StaleTerm);
    agent.stop().await;
}

#[tokio::test]
async fn a_node_of_another_cluster_is_ignored_and_blocks_no_session() {
    let dir = tempfile::tempdir().unwrap();
    let (mut ours, mut theirs) = (Node::start("a").await, Node::start("a").await);
    let agent = Agent::start(simulated(dir.path(), &[ours.address]));
    let mut leader = ours.welcome().await;
    leader.lead(1);
    leader.inventory().await;
    agent.stop().await;
    let agent = Agent::start(simulated(dir.path(), &[theirs.address, ours.address]));
    let mut session = theirs.session().await;
    session.welcome("green", "a").await;
    session.ended().await;
    let mut leader = ours.welcome().await;
    leader.lead(1);
    leader.inventory().await;
    leader.heartbeats(30).await;
    assert!(!theirs.has_waiting_session(), "it is not asked again at once");
    agent.stop().await;
}

#[tokio::test]
async fn goodbyes_are_honoured() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut session = node.welcome().await;
    let said = Instant::now();
    let later =
        v1::Goodbye { reason: "going down".to_owned(), retry_after_millis: 400, ..v1::Goodbye::default() };
    session.say(0, 0, Down::Goodbye(later)).await;
    let mut session = node.welcome().await;
    assert!(said.elapsed() >= Duration::from_millis(400), "it came back early");
    let fatal =
        v1::Goodbye { reason: "removed by an operator".to_owned(), fatal: true, ..v1::Goodbye::default() };
    session.say(0, 0, Down::Goodbye(fatal)).await;
    let error = agent.result().await.unwrap_err();
    assert!(
        matches!(&error, AgentError::SentAway { reason, .. } if reason == "removed by an operator"),
        "{error}"
    );
}

#[tokio::test]
async fn two_addresses_of_one_node_are_one_session() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::listen("a", (Ipv4Addr::UNSPECIFIED, 0).into()).await;
    let port = node.address.port();
    let addresses = [([127, 0, 0, 1], port).into(), ([127, 0, 0, 2], port).into()];
    let agent = Agent::start(simulated(dir.path(), &addresses));
    let (mut one, mut two) = (node.welcome().await, node.welcome().await);
    if one.hello.session > two.hello.session {
        std::mem::swap(&mut one, &mut two);
    }
    // A node ends the older one at once.
    let superseded = v1::Goodbye { superseded: true, ..v1::Goodbye::default() };
    one.say(0, 0, Down::Goodbye(superseded)).await;
    // One session is dropped, and the other continues.
    tokio::select! {
        () = one.ended() => two.heartbeats(30).await,
        () = two.ended() => one.heartbeats(30).await,
    }
    assert!(!node.has_waiting_session(), "the other address is dialled although the node has a session");
    agent.stop().await;
}

#[tokio::test]
async fn control_nodes_may_come_back_with_each_others_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let (mut a, mut b) = (Node::start("a").await, Node::start("b").await);
    let agent = Agent::start(simulated(dir.path(), &[a.address, b.address]));
    let sessions = (a.welcome().await, b.welcome().await);
    let (first, second) = (a.kill().await, b.kill().await);
    drop(sessions);
    let mut b = Node::come_back("b", first).await;
    let _of_b = b.welcome().await;
    let mut a = Node::come_back("a", second).await;
    a.welcome().await.heartbeat().await;
    agent.stop().await;
}

#[tokio::test]
async fn a_sandbox_expires_while_no_control_node_is_reachable() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    let expires_in_nanos = Some(300_000_000);
    let began = Instant::now();
    leader.command(Down::Create(v1::CreateCommand { expires_in_nanos, ..create("s1", &["x"]) })).await;
    leader.report("s1", SandboxState::Running).await;
    let ports = node.kill().await;
    drop(leader);
    let mut node = Node::come_back("a", ports).await;
    let mut leader = node.welcome().await;
    leader.lead(1);
    let expired = soon("it is ended", async {
        loop {
            let inventory = leader.inventory().await;
            if inventory.sandboxes[0].state() == SandboxState::Exited {
                return inventory.sandboxes[0].clone();
            }
        }
    })
    .await;
    assert!(expired.expired && began.elapsed() >= Duration::from_millis(250), "{expired:?}");
    agent.stop().await;
}

#[tokio::test]
async fn many_simulated_agents_share_a_connection() {
    const COUNT: usize = 40;
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let mut config = simulated(dir.path(), &[node.address]);
    if let RuntimeConfig::Simulated(simulated) = &mut config.runtime {
        (simulated.count, simulated.failure_rate) = (COUNT, 1.0);
    }
    let agent = Agent::start(config);
    let mut sessions = Vec::new();
    for _ in 0..COUNT {
        sessions.push(node.welcome().await);
    }
    let ids: BTreeSet<_> = sessions.iter().map(|session| session.hello.agent_id.clone()).collect();
    assert_eq!(ids.len(), COUNT);
    assert!(ids.contains("worker-0"));
    let connections: BTreeSet<_> = sessions.iter().map(|session| session.from).collect();
    assert_eq!(connections.len(), 1);
    let session = &mut sessions[0];
    session.lead(1);
    session.create("s1", &["x"]).await;
    let (_, failed) = session.report("s1", SandboxState::Failed).await;
    assert_eq!(failed.reason, "the simulated start failed");
    assert_eq!(session.inventory().await.sandboxes.len(), 1, "a failure is repeated until it is terminated");
    session.terminate("s1").await;
    assert_eq!(session.inventory().await.sandboxes.len(), 0);
    agent.stop().await;
}

#[tokio::test]
async fn bad_settings_and_a_data_directory_in_use_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let nowhere = Agent::start(simulated(dir.path(), &[])).result().await.unwrap_err();
    assert!(nowhere.to_string().contains("--servers"), "{nowhere}");
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    node.welcome().await;
    let second = Agent::start(simulated(dir.path(), &[node.address])).result().await.unwrap_err();
    let AgentError::Ledger(cause) = second else { panic!("{second}") };
    assert!(cause.to_string().contains("in use"), "{cause}");
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_sandbox_streams_logs_survives_the_agent_and_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(process(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    let id = "0123456789abcdef";
    leader
        .create(
            id,
            &["sh", "-c", "echo one; echo two; while ! test -e go; do sleep 0.01; done; echo three; exit 4"],
        )
        .await;
    leader.report(id, SandboxState::Running).await;
    leader.create("broken", &["no-such-program"]).await;
    let (_, failed) = leader.report("broken", SandboxState::Failed).await;
    assert!(failed.reason.starts_with("no-such-program: No such file"), "{}", failed.reason);
    leader.command(Down::Create(create("empty", &[]))).await;
    let refusal = leader.refusal().await;
    assert!(refusal.reason.contains("requires a command"), "{}", refusal.reason);
    agent.stop().await;

    let agent = Agent::start(process(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    let inventory = leader.inventory().await;
    let states: Vec<_> = inventory.sandboxes.iter().map(|s| (s.sandbox_id.as_str(), s.state())).collect();
    assert_eq!(states, [(id, SandboxState::Running)]);
    let logs = v1::LogsRequest { follow: true, tail_lines: 1, ..v1::LogsRequest::default() };
    leader.open_tunnel("t1", id, v1::open_tunnel::Kind::Logs(logs)).await;
    let mut tunnel = node.tunnel("t1").await;
    let piece = |text: &'static str| Some(v1::exec_output::Output::Stdout(text.into()));
    assert_eq!(tunnel.output().await, piece("two\n"));
    std::fs::write(dir.path().join("work").join(id).join("go"), "").unwrap();
    assert_eq!(tunnel.output().await, piece("three\n"));
    assert_eq!(tunnel.next().await, None, "the tunnel ends with the sandbox");
    drop(tunnel);
    let exited = soon("its exit is told", async {
        loop {
            let inventory = leader.inventory().await;
            if inventory.sandboxes[0].state() == SandboxState::Exited {
                return inventory.sandboxes[0].clone();
            }
        }
    })
    .await;
    assert_eq!((exited.exit_code, exited.reason.as_str()), (Some(4), "exited with code 4"));
    leader.terminate(id).await;
    leader.report(id, SandboxState::Absent).await;
    for left in ["sandboxes", "work", "logs"] {
        assert_eq!(std::fs::read_dir(dir.path().join(left)).unwrap().count(), 0, "{left}");
    }
    agent.stop().await;
}
