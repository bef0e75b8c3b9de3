//! Signals: those that end a sandbox, and those that sandboxes send.

use test_wait::eventually;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_is_followed_by_sigkill_after_the_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let polite = fresh_id();
    let script = "trap 'echo bye; exit 7' TERM; echo ready; while :; do sleep 0.01; done";
    agent.runtime.create(order(&polite, script)).await.unwrap();
    eventually("it is ready", async || agent.log(&polite).contains("ready")).await;
    agent.runtime.end(&polite, TIMEOUT).await.unwrap();
    assert_eq!(agent.exit(&polite).await.exit_code, Some(7));
    assert!(agent.log(&polite).contains("bye"));

    let stubborn = fresh_id();
    let script = "trap '' TERM; echo ready; while :; do sleep 0.01; done";
    agent.runtime.create(order(&stubborn, script)).await.unwrap();
    eventually("it is ready", async || agent.log(&stubborn).contains("ready")).await;
    let begun = Instant::now();
    agent.runtime.end(&stubborn, Duration::from_millis(300)).await.unwrap();
    let exit = agent.exit(&stubborn).await;
    assert_eq!((exit.exit_code, exit.reason.as_str()), (Some(137), "killed by SIGKILL (9)"));
    assert!(begun.elapsed() >= Duration::from_millis(300), "it had its grace period");
    for id in [polite, stubborn] {
        agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
        agent.nothing_is_left(&id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_workload_dies_of_the_first_signal() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(&id, "");
    Arc::make_mut(&mut order.spec).command = ["sleep", "600"].map(str::to_owned).to_vec();
    agent.runtime.create(order).await.unwrap();
    agent.runtime.end(&id, TIMEOUT * 10).await.unwrap();
    assert_eq!(agent.exit(&id).await.reason, "killed by SIGTERM (15)");
}

async fn check_that_a_real_time_signal_kills_only_its_target(mut agent: Agent) {
    // First an orphan of the sandbox, which exists until it is reaped. Then the workload itself.
    let script = "(sh -c 'echo $$ > orphan; kill -35 $$' &)
        until test -s orphan && ! kill -0 $(cat orphan) 2>/dev/null; do sleep 0.01; done
        echo lives; kill -36 $$";
    let id = fresh_id();
    agent.runtime.create(order(&id, script)).await.unwrap();
    assert_eq!(agent.exit(&id).await.exit_code, Some(128 + 36));
    assert_eq!(agent.log(&id), "lives\n");
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_time_signal_kills_only_its_target_without_namespaces() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent_but(dir.path(), |shims| shims.namespaces = false).await;
    check_that_a_real_time_signal_kills_only_its_target(agent).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn a_real_time_signal_kills_only_its_target_in_namespaces() {
    let dir = tempfile::tempdir().unwrap();
    check_that_a_real_time_signal_kills_only_its_target(root_agent(dir.path()).await).await;
}
