//! Sandboxes that must be killed when their lease expires.

use std::time::SystemTime;

use test_wait::eventually;

use super::*;

const SHORT: LeaseTerms = LeaseTerms { length: Duration::from_secs(3), revision: 7 };

/// A create from a session that has acknowledged the heartbeat sent at `heard`.
fn leased(id: &str, lease: LeaseTerms, heard: BootTime) -> Order {
    let script = "trap '' TERM; while :; do sleep 0.1; done";
    Order { lease: Some(lease), heard: Some(heard), ..order(id, script) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shim_kills_its_sandbox_before_the_lease_expires() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    let heard = agent.acknowledge().await;
    let acknowledged = SystemTime::now();
    agent.runtime.create(leased(&id, SHORT, heard)).await.unwrap();
    let ended = agent.runtime.shims.guards.dir(&id);
    // Only its shim is left to kill it.
    agent.kill().await;
    eventually("the shim has ended it", async || ended.read_exit().unwrap().is_some()).await;
    let record = ended.read_exit().unwrap().unwrap();
    assert!(record.lease_over);
    let ended_at = SystemTime::UNIX_EPOCH + Duration::from_nanos(record.unix_nanos);
    let lived = ended_at.duration_since(acknowledged).unwrap();
    assert!(lived < SHORT.length, "another agent may start it after that: {lived:?}");

    let second = super::agent(dir.path()).await;
    let recovered = second.runtime.recover().await.unwrap();
    assert!(recovered[0].lease_over);
    let reason = "lease expired without contact with a leader: killed by SIGKILL (9)".to_owned();
    assert_eq!(recovered[0].phase, Phase::Exited { exit_code: Some(137), reason, saved_memory: None });
    second.runtime.remove(&id, Duration::ZERO).await.unwrap();
    second.nothing_is_left(&id);
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledgements_prolong_a_lease_and_new_terms_replace_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let (runs, freed) = (fresh_id(), fresh_id());
    let heard = agent.acknowledge().await;
    let begun = BootTime::now();
    for id in [&runs, &freed] {
        agent.runtime.create(leased(id, SHORT, heard)).await.unwrap();
    }
    agent.runtime.instruct(&freed, None, None);
    agent.runtime.deliver(&freed).await.unwrap();
    // Acknowledgements continue for longer than the lease.
    let dirs = [&runs, &freed].map(|id| agent.runtime.shims.guards.dir(id));
    while begun.until(BootTime::now()) < SHORT.length + Duration::from_secs(1) {
        agent.acknowledge().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        for dir in &dirs {
            assert_eq!(dir.read_exit().unwrap(), None, "it lives");
        }
    }
    // Then they stop.
    let exit = agent.exit(&runs).await;
    assert!(exit.lease_over, "{exit:?}");
    assert_eq!(dirs[1].read_exit().unwrap(), None, "it has no lease any more");
    for id in [&runs, &freed] {
        agent.runtime.remove(id, Duration::ZERO).await.unwrap();
        agent.nothing_is_left(id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_written_by_a_crashed_agent_is_enforced() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    agent.runtime.create(order(&id, "sleep 600")).await.unwrap();
    agent.acknowledge().await;
    let records = agent.runtime.shims.guards.dir(&id);
    // The agent was killed before it could signal the shim.
    let mut instructions = records.read_instructions().unwrap().unwrap();
    (instructions.lease, instructions.leased_since) = (Some(SHORT), BootTime::now());
    records.write_instructions(&instructions).unwrap();
    agent.kill().await;
    let second = super::agent(dir.path()).await;
    assert_eq!(second.runtime.recover().await.unwrap()[0].order.lease, Some(SHORT));
    eventually("its lease has ended it", async || records.read_exit().unwrap().is_some()).await;
    second.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_with_an_expired_lease_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    // Another session is acknowledged now; the create waited in an older one for longer than its lease.
    let now = agent.acknowledge().await;
    let long_ago = BootTime(now.0.saturating_sub(SHORT.length.as_nanos() as u64));
    for heard in [Some(long_ago), None] {
        let id = fresh_id();
        let create = Order { heard, ..leased(&id, SHORT, now) };
        let refused = agent.runtime.create(create).await.unwrap_err();
        assert!(
            matches!(refused, CreateError::Here(reason) if reason.contains("no leader has acknowledged"))
        );
        agent.nothing_is_left(&id);
    }
}

/// Waits until shortly after the lease that began at `heard` expires.
async fn outlast(heard: BootTime) {
    let over = heard.after(SHORT.length);
    tokio::time::sleep(BootTime::now().until(over)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_shim_detects_a_past_lease_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let (short, long) = (fresh_id(), fresh_id());
    let heard = agent.acknowledge().await;
    agent.runtime.create(leased(&short, SHORT, heard)).await.unwrap();
    let hour = LeaseTerms { length: Duration::from_hours(1), ..SHORT };
    agent.runtime.create(leased(&long, hour, heard)).await.unwrap();
    let dirs = [&short, &long].map(|id| agent.runtime.shims.guards.dir(id));
    let pid = dirs[0].read_process().unwrap().unwrap().pid;
    let pid = nix::unistd::Pid::from_raw(pid);
    // Simulates a suspended host, where nothing sees the lease expire.
    nix::sys::signal::kill(pid, Signal::SIGSTOP).unwrap();
    outlast(heard).await;
    agent.kill().await;
    // The agent wakes first, and is acknowledged again before the shim checks.
    let second = super::agent(dir.path()).await;
    second.runtime.recover().await.unwrap();
    let heard = second.acknowledge().await;
    nix::sys::signal::kill(pid, Signal::SIGCONT).unwrap();
    eventually("the shim has ended it", async || dirs[0].read_exit().unwrap().is_some()).await;
    assert!(dirs[0].read_exit().unwrap().unwrap().lease_over);
    assert_eq!(dirs[1].read_exit().unwrap(), None, "its lease was never over");
    // The gap does not affect a sandbox that starts after it.
    let next = fresh_id();
    second.runtime.create(leased(&next, SHORT, heard)).await.unwrap();
    for id in [&short, &long, &next] {
        second.runtime.remove(id, Duration::ZERO).await.unwrap();
        second.nothing_is_left(id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_terms_begin_when_they_are_given() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    let heard = agent.acknowledge().await;
    // Without a lease it outlives its agent's silence.
    agent.runtime.create(order(&id, "sleep 600")).await.unwrap();
    outlast(heard).await;
    agent.acknowledge().await;
    agent.runtime.instruct(&id, None, Some(SHORT));
    let lease_began = BootTime::now();
    agent.runtime.deliver(&id).await.unwrap();
    let ended = agent.runtime.shims.guards.dir(&id);
    eventually("it is ended by its shim", async || ended.read_exit().unwrap().is_some()).await;
    assert!(ended.read_exit().unwrap().unwrap().lease_over);
    let lived = lease_began.until(BootTime::now());
    assert!(lived > SHORT.kill_after() / 2, "the gap before did not count: {lived:?}");
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}
