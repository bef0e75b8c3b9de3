//! AUTO_RECREATE: a lost sandbox restarts elsewhere, and never runs twice at once. The evidence is each sandbox's own
//! log of when it ran, by the boot clock.

use cluster_tests::{AgentProcess, Cluster, ClusterOptions, Cut, by_id, eventually, scrape, shell};
use nix::sys::signal::Signal;
use sandkeeper_client::v1;

/// Writes the time since boot into `lived` in its working directory, fifty times a second, and ignores SIGTERM.
const LIVENESS_LOG: &str =
    "trap '' TERM; while read up idle < /proc/uptime; do echo $up >> lived; sleep 0.02; done";

async fn impatient() -> Cluster {
    impatient_with(ClusterOptions::default()).await
}

/// Agents are lost after two seconds.
async fn impatient_with(options: ClusterOptions) -> Cluster {
    let server_flags = vec!["--lost-after".into(), "2s".into()];
    Cluster::start_with(ClusterOptions { server_flags, ..options }).await
}

/// A running sandbox that writes a liveness log.
async fn diarist(cluster: &Cluster) -> v1::Sandbox {
    diarist_called(cluster, "web", v1::FailurePolicy::AutoRecreate).await
}

async fn diarist_called(cluster: &Cluster, name: &str, policy: v1::FailurePolicy) -> v1::Sandbox {
    let request = v1::CreateSandboxRequest {
        failure_policy: policy.into(),
        recovery_timeout_seconds: 5,
        ..shell(name, LIVENESS_LOG)
    };
    let created = cluster.client().create(request).await.unwrap().sandbox.unwrap();
    let sandbox = cluster.wait_phase(&created.sandbox_id, v1::Phase::Running).await;
    let liveness_log = liveness_log(cluster, &sandbox);
    eventually("it writes its liveness log", || async {
        if liveness_log.exists() { Ok(()) } else { Err(liveness_log.display().to_string()) }
    })
    .await;
    sandbox
}

fn agent_index(sandbox: &v1::Sandbox) -> usize {
    sandbox.agent_id.trim_start_matches('a').parse().unwrap()
}

fn liveness_log(cluster: &Cluster, sandbox: &v1::Sandbox) -> std::path::PathBuf {
    cluster.agents[agent_index(sandbox)].data_dir.join("work").join(&sandbox.sandbox_id).join("lived")
}

/// The first and last time in a liveness log, in hundredths of a second since boot. `u64::MAX` if it is empty.
fn lived(liveness_log: &std::path::Path) -> (u64, u64) {
    let text = std::fs::read_to_string(liveness_log).unwrap_or_default();
    let mut times = text.lines().filter_map(|line| line.replace('.', "").parse::<u64>().ok());
    let first = times.next().unwrap_or(u64::MAX);
    (first, times.next_back().unwrap_or(first))
}

/// Waits until a later generation runs on another agent, and asserts that the first was dead by then.
async fn runs_elsewhere(cluster: &Cluster, first: &v1::Sandbox) -> v1::Sandbox {
    let client = cluster.client();
    let second = eventually("it runs on another agent", || async {
        let sandbox =
            cluster_tests::get(&client, &first.sandbox_id).await.map_err(|error| error.to_string())?;
        let sandbox = sandbox.ok_or("it is gone")?;
        let runs = sandbox.generation > first.generation
            && sandbox.agent_id != first.agent_id
            && sandbox.phase() == v1::Phase::Running;
        if runs { Ok(sandbox) } else { Err(format!("{} {}", sandbox.phase().as_str_name(), sandbox.reason)) }
    })
    .await;
    let (old, new) = (liveness_log(cluster, first), liveness_log(cluster, &second));
    // Lines are hundredths of a second apart. After several, the first generation would have written too if it were
    // alive.
    eventually("the second one writes its liveness log", || async {
        let lines = std::fs::read_to_string(&new).unwrap_or_default().lines().count();
        if lines >= 10 { Ok(()) } else { Err(format!("{lines} lines in {}", new.display())) }
    })
    .await;
    let ((_, last), (begin, _)) = (lived(&old), lived(&new));
    let generation = second.generation;
    assert!(last < begin, "generation 1 lived until {last}, and generation {generation} from {begin}");
    second
}

/// Cordons all agents but this one. `None` uncordons all.
async fn only(cluster: &Cluster, agent: Option<&str>) {
    for AgentProcess { name, .. } in &cluster.agents {
        let agent_id = name.clone();
        if agent.is_none_or(|agent| agent == name) {
            let request = v1::UncordonAgentRequest { agent_id, ..v1::UncordonAgentRequest::default() };
            cluster.client().uncordon_agent(request).await.unwrap();
        } else {
            let request = v1::CordonAgentRequest { agent_id, ..v1::CordonAgentRequest::default() };
            cluster.client().cordon_agent(request).await.unwrap();
        }
    }
}

/// The record of an existing sandbox.
async fn now(cluster: &Cluster, sandbox: &v1::Sandbox) -> v1::Sandbox {
    cluster_tests::get(&cluster.client(), &sandbox.sandbox_id).await.unwrap().unwrap()
}

/// Its history, one event per line.
async fn told(cluster: &Cluster, sandbox: &v1::Sandbox) -> String {
    let filter = v1::EventFilter { sandbox_id: sandbox.sandbox_id.clone(), ..v1::EventFilter::default() };
    let request = v1::ListEventsRequest { filter: Some(filter), ..v1::ListEventsRequest::default() };
    let events = cluster.client().events(request).await.unwrap().events;
    let line =
        |event: &v1::Event| format!("{} {} {}\n", event.r#type().as_str_name(), event.agent_id, event.reason);
    events.iter().map(line).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_agents_sandbox_is_killed_before_it_runs_elsewhere() {
    let mut cluster = impatient().await;
    let first = diarist(&cluster).await;
    // The machine, the sandbox and its shim stay up.
    cluster.kill_agent(agent_index(&first));
    let second = runs_elsewhere(&cluster, &first).await;
    assert_ne!(second.agent_id, first.agent_id);
    let history = told(&cluster, &first).await;
    assert!(history.contains("is lost and the 5 s lease has expired"), "{history}");
    assert_eq!(cluster.wait_identical().await.allocated.unwrap().slots, 1);

    // The returning agent does not affect the new generation.
    cluster.start_agent(agent_index(&first));
    cluster.wait_ready().await;
    let now = cluster.wait_phase(&first.sandbox_id, v1::Phase::Running).await;
    assert_eq!((now.generation, now.agent_id), (2, second.agent_id));
    let record = cluster.agents[agent_index(&first)].data_dir.join("sandboxes").join(&first.sandbox_id);
    eventually("what is left of the first is cleared away", || async {
        if record.exists() { Err(record.display().to_string()) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_agent_resumes_with_no_old_sandbox_running() {
    let cluster = impatient().await;
    let first = diarist(&cluster).await;
    let agent = cluster.agents[agent_index(&first)].process.as_ref().unwrap();
    agent.signal(Signal::SIGSTOP);
    let second = runs_elsewhere(&cluster, &first).await;
    let end = lived(&liveness_log(&cluster, &first)).1;
    agent.signal(Signal::SIGCONT);
    cluster.wait_ready().await;
    let now = cluster.wait_phase(&first.sandbox_id, v1::Phase::Running).await;
    assert_eq!((now.generation, &now.agent_id), (2, &second.agent_id));
    // Its directory is removed eventually. Until then, the log must not grow.
    let later = lived(&liveness_log(&cluster, &first));
    assert!(later.0 == u64::MAX || later.1 == end, "it did not wake with its agent: {end}, {later:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_renews_no_leases() {
    let cluster = impatient().await;
    let first = diarist(&cluster).await;
    let leader = cluster.wait_leader().await;
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    // The leader still gets every heartbeat, but a new leader might get none.
    for index in &others {
        cluster.pause_node(*index);
    }
    let old = liveness_log(&cluster, &first);
    let record = cluster.agents[agent_index(&first)].data_dir.join("sandboxes").join(&first.sandbox_id);
    eventually("it is ended by its shim", || async {
        if record.join("exit.json").exists() {
            Ok(())
        } else {
            Err(format!("it lives, at {}", lived(&old).1))
        }
    })
    .await;
    let end = lived(&old).1;
    for index in &others {
        cluster.resume_node(*index);
    }
    let client = cluster.client();
    let second = eventually("it runs again", || async {
        let sandbox =
            cluster_tests::get(&client, &first.sandbox_id).await.map_err(|error| error.to_string())?;
        let sandbox = sandbox.ok_or("it is gone")?;
        let runs = sandbox.generation > 1 && sandbox.phase() == v1::Phase::Running;
        if runs { Ok(sandbox) } else { Err(format!("{} {}", sandbox.phase().as_str_name(), sandbox.reason)) }
    })
    .await;
    if second.agent_id != first.agent_id {
        let (begin, _) = lived(&liveness_log(&cluster, &second));
        assert!(
            end < begin,
            "generation 1 lived until {end}, and generation {} from {begin}",
            second.generation
        );
    }
    let history = told(&cluster, &first).await;
    assert!(history.contains("lease"), "{history}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_to_auto_recreate_applies_only_after_the_agent_confirms_it() {
    let options = ClusterOptions { agents: 3, proxies: true, ..ClusterOptions::default() };
    let cluster = impatient_with(options).await;
    only(&cluster, Some("a0")).await;
    let witness = diarist_called(&cluster, "witness", v1::FailurePolicy::AutoRecreate).await;
    let manual = diarist_called(&cluster, "manual", v1::FailurePolicy::Manual).await;
    only(&cluster, None).await;
    cluster.cut(0, Cut::Both);
    cluster.wait_phase(&manual.sandbox_id, v1::Phase::Lost).await;
    let update = v1::UpdateSandboxRequest {
        r#ref: Some(by_id(&manual.sandbox_id)),
        update_mask: Some(prost_types::FieldMask { paths: vec!["failure_policy".into()] }),
        failure_policy: v1::FailurePolicy::AutoRecreate.into(),
        ..v1::UpdateSandboxRequest::default()
    };
    cluster.client().update(update).await.unwrap();
    // Both have the same agent and timeout, so they would recover at the same time.
    runs_elsewhere(&cluster, &witness).await;
    let still = now(&cluster, &manual).await;
    assert_eq!((still.phase(), still.generation), (v1::Phase::Lost, 1), "nobody has told its shim");

    cluster.cut(0, Cut::Nothing);
    eventually("the agent confirms the lease", || async {
        let history = told(&cluster, &manual).await;
        if history.contains("LEASE_CONFIRMED") { Ok(()) } else { Err(history) }
    })
    .await;
    let back = now(&cluster, &manual).await;
    assert_eq!(
        (back.phase(), back.generation),
        (v1::Phase::Running, 1),
        "its agent's silence did not end it"
    );
    cluster.cut(0, Cut::Both);
    runs_elsewhere(&cluster, &manual).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_from_a_mass_loss_waits_for_an_operator() {
    let mut cluster = impatient_with(ClusterOptions { agents: 5, ..ClusterOptions::default() }).await;
    let mut sandboxes = Vec::new();
    for number in 0..5 {
        let policy = v1::FailurePolicy::AutoRecreate;
        sandboxes.push(diarist_called(&cluster, &format!("s{number}"), policy).await);
    }
    sandboxes.sort_by_key(agent_index);
    assert!((0..5).eq(sandboxes.iter().map(agent_index)), "one on each: {sandboxes:#?}");
    for agent in 0..3 {
        cluster.kill_agent(agent);
    }
    for sandbox in &sandboxes[..3] {
        cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Lost).await;
    }
    let leader = cluster.wait_leader().await;
    eventually("recovery is paused", || async {
        let metrics = scrape(&cluster.nodes[leader].http).await?;
        let paused = metrics["sandkeeper_recovery_paused"];
        if (paused - 3.0).abs() < 0.1 { Ok(()) } else { Err(paused.to_string()) }
    })
    .await;
    let listed = cluster.client().list_agents(v1::ReadOptions::default()).await.unwrap().agents;
    let paused: Vec<_> = listed.iter().map(|agent| (agent.recovery_paused, agent.lost_since > 0)).collect();
    assert_eq!(paused, [(true, true), (true, true), (true, true), (false, false), (false, false)]);
    eventually("the log says what to do", || async {
        let log = cluster.log_of(leader);
        if log.contains("sandkeeper agents recover --all") { Ok(()) } else { Err(log) }
    })
    .await;

    let request = v1::RecoverAgentRequest { agent_id: "a1".into(), ..v1::RecoverAgentRequest::default() };
    let resumed = cluster.client().recover_agent(request).await.unwrap().agent.unwrap();
    assert!(!resumed.recovery_paused);
    // This survives a leader change.
    cluster.kill_node(leader);
    runs_elsewhere(&cluster, &sandboxes[1]).await;
    for index in [0, 2] {
        let still = now(&cluster, &sandboxes[index]).await;
        assert_eq!((still.phase(), still.generation), (v1::Phase::Lost, 1), "of a{index} nobody has said so");
    }
    // Two lost agents of five do not pause recovery.
    cluster.start_agent(1);
    cluster.start_agent(2);
    runs_elsewhere(&cluster, &sandboxes[0]).await;
}
