//! Freezing, with a control group and with signals.

use test_wait::eventually;

use super::*;
use crate::runtime::supervisor::testing::run_in;

/// Writes from two process trees, one of which has left the session. Exits with 5 on SIGTERM.
const COUNTER: &str = "trap 'exit 5' TERM; count='while :; do echo x; sleep 0.01; done'; \
    (setsid sh -c \"$count\" &); eval \"$count\"";

async fn assert_stands_still(agent: &Agent, id: &str) {
    let before = agent.log(id).len();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(agent.log(id).len(), before, "a frozen sandbox wrote");
}

async fn frozen_sandboxes_outlive_their_agent_and_end_without_one(open: impl AsyncFn(&Path) -> Agent) {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path()).await;
    let ids @ [expiring, leased, orphaned] = &[fresh_id(), fresh_id(), fresh_id()];
    for id in ids {
        first.runtime.create(order(id, COUNTER)).await.unwrap();
        if id == expiring {
            // A daemon under the supervisor, which is no descendant of the shim.
            let log = first.runtime.log(id).unwrap();
            let daemon =
                format!("setsid sh -c 'while :; do echo y; sleep 0.01; done' >> {} 2>&1 &", log.display());
            run_in(
                &first.runtime,
                id,
                &format!("{daemon} until grep -q y {}; do sleep 0.01; done", log.display()),
            )
            .await;
        }
        eventually("it counts", async || first.log(id).len() > 10).await;
        first.runtime.set_frozen(id, true).await.unwrap();
    }
    assert_stands_still(&first, expiring).await;
    first.runtime.set_frozen(expiring, false).await.unwrap();
    assert!(!first.runtime.frozen().await.contains(expiring));
    let before = first.log(expiring).len();
    eventually("it continues", async || first.log(expiring).len() > before).await;
    first.runtime.set_frozen(expiring, true).await.unwrap();
    let before = first.log(leased);
    first.kill().await;

    let mut second = open(dir.path()).await;
    assert!(second.runtime.recover().await.unwrap().iter().all(|found| found.phase == Phase::Running));
    assert_eq!(BTreeSet::from_iter(&second.runtime.frozen().await), BTreeSet::from_iter(ids));
    second.runtime.set_frozen(expiring, true).await.unwrap();
    assert_stands_still(&second, expiring).await;
    second.runtime.shims.guards.handle(orphaned).unwrap().signal(Signal::SIGKILL);
    assert!(second.exit(orphaned).await.reason.starts_with("vanished"));
    let soon = Duration::from_millis(200);
    second.runtime.instruct(expiring, Some(BootTime::now().after(soon)), None);
    second.runtime.instruct(leased, None, Some(LeaseTerms { length: soon, revision: 1 }));
    for id in [expiring, leased] {
        second.runtime.deliver(id).await.unwrap();
    }
    let records = [expiring, leased].map(|id| second.runtime.shims.guards.dir(id));
    second.kill().await;
    eventually("the shims end them", async || records.iter().all(|dir| dir.read_exit().unwrap().is_some()))
        .await;
    let [expired, killed] = records.map(|dir| dir.read_exit().unwrap().unwrap());
    assert_eq!((expired.expired, expired.outcome), (true, shim::Outcome::Exited(5)), "it handled SIGTERM");
    assert_eq!((killed.lease_over, killed.outcome), (true, shim::Outcome::Signalled(9)));

    let third = open(dir.path()).await;
    third.runtime.recover().await.unwrap();
    assert_eq!(third.log(leased), before, "it never ran again");
    for id in ids {
        third.runtime.remove(id, Duration::ZERO).await.unwrap();
        third.nothing_is_left(id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_freeze_a_sandbox_without_control_groups() {
    Box::pin(frozen_sandboxes_outlive_their_agent_and_end_without_one(poor_agent)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_control_group_freezes_a_sandbox() {
    let open = async |dir: &Path| {
        let agent = root_agent(dir).await;
        assert!(agent.runtime.shims.hierarchy.has_freezer());
        agent
    };
    Box::pin(frozen_sandboxes_outlive_their_agent_and_end_without_one(open)).await;
}
