//! Frozen containers.

use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_shim::freezer::Freezer;
use sandkeeper_agent_shim::{Outcome, ShimProcess};
use test_wait::eventually;

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn frozen_containers_outlive_their_agent_and_end_without_one() {
    let containerd = Containerd::busybox();
    let paused = || containerd.ctr(&["tasks", "list"]).matches("PAUSED").count();
    let first = agent(&containerd).await;
    assert!(first.runtime.can_freeze());
    let ids = ["expiring", "leased"];
    for id in ids {
        first
            .runtime
            .create(order(id, "trap 'exit 5' TERM; while :; do echo x; sleep 0.01; done"))
            .await
            .unwrap();
        eventually("it counts", async || !first.log(id).is_empty()).await;
    }
    for frozen in [true, true, false, false] {
        first.runtime.set_frozen("expiring", frozen).await.unwrap();
        assert_eq!(paused(), usize::from(frozen));
    }
    let before = first.log("expiring").len();
    eventually("it continues", async || first.log("expiring").len() > before).await;
    first.runtime.set_frozen("expiring", true).await.unwrap();
    let records = ids.map(|id| first.runtime.shared.guards.dir(id));
    // This is how a guard of release 0.1.0 appears.
    let old = ShimProcess { thaws: false, ..records[1].read_process().unwrap().unwrap() };
    records[1].write_process(&old).unwrap();
    first.kill().await;

    let second = agent(&containerd).await;
    assert!(second.runtime.recover().await.unwrap().iter().all(|found| found.phase == Phase::Running));
    assert_eq!((second.runtime.frozen().await, paused()), (vec!["expiring".to_owned()], 1));
    second.runtime.set_frozen("leased", true).await.unwrap();
    let task = records[1].read_task().unwrap().unwrap();
    if let Freezer::V1(_) = Freezer::of_container(task.pid, "leased").unwrap() {
        let state = procfs::process::Process::new(task.pid).unwrap().stat().unwrap().state;
        assert_eq!((paused(), state), (1, 'T'), "the old guard could not kill it under this freezer");
    }
    second.runtime.set_frozen("leased", false).await.unwrap();
    let before = second.log("leased").len();
    eventually("it continues", async || second.log("leased").len() > before + 10).await;
    second.runtime.set_frozen("leased", true).await.unwrap();
    assert_eq!(records[1].read_process().unwrap(), Some(old), "it is never without a guard");
    let soon = Duration::from_millis(200);
    second.runtime.instruct("expiring", Some(BootTime::now().after(soon)), None);
    second.runtime.instruct("leased", None, Some(LeaseTerms { length: soon, revision: 1 }));
    for id in ids {
        second.runtime.deliver(id).await.unwrap();
    }
    second.kill().await;
    eventually("the guards end them", async || records.iter().all(|dir| dir.read_exit().unwrap().is_some()))
        .await;
    let [expired, killed] = records.map(|dir| dir.read_exit().unwrap().unwrap());
    assert_eq!((expired.expired, expired.outcome), (true, Outcome::Exited(5)), "it handled SIGTERM");
    assert_eq!((killed.lease_over, killed.outcome), (true, Outcome::Signalled(9)));

    let third = agent(&containerd).await;
    third.runtime.recover().await.unwrap();
    for id in ids {
        third.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    third.nothing_is_left(&containerd);
}
