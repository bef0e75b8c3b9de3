//! Who learns what a sandbox has tried to reach.

use cluster_tests::eventually;
use sandkeeper_client::v1;
use test_networks::alone;

use super::rig::{NO_NAME, REACHED, Rig, curl};
use crate::builds::harness::DEBIAN;
use crate::teams::audit::logged;

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn refusals_are_audited_and_a_claim_begins_a_new_log() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        let flags = format!("--image {DEBIAN} --egress-allow api.test");
        let script = "curl http://before.test http://api.test; exec sleep 600";
        rig.cli(&format!("template create pool --warm-min 1 {flags} -- {script}")).await;
        eventually("the warm instance has sent its request", || async {
            rig.world.records("request").pop().ok_or_else(String::new)
        })
        .await;
        rig.claim("mine", "pool", "").await;
        assert_eq!(rig.egress_log("mine").await.entries, []);
        curl(&rig, "mine", &[("http://api.test", REACHED), ("http://after.test", NO_NAME)]).await;
        let entries = rig.egress_log("mine").await.entries;
        assert!(entries.iter().any(|entry| (entry.port, entry.count) == (80, 1)), "{entries:?}");

        let log = || rig.log_of(0);
        let refusal = "action=egress, outcome=refused, namespace=default, agent=a0, protocol=dns";
        let line = logged(log, &format!("{refusal}, sandbox=mine, host=after.test")).await;
        assert!(line.contains("not allowed by") && !log().contains("host=\"api.test"), "{line}");
        // This sandbox ends before the agent next asks its proxy.
        rig.cli(&format!("run {flags} -- curl http://brief.test; true")).await;
        logged(log, &format!("{refusal}, host=brief.test")).await;
        let sandbox = v1::CreateSandboxRequest {
            image: DEBIAN.to_owned(),
            network: v1::NetworkMode::Bridge.into(),
            egress: Some(v1::Egress { allow: vec!["api.test".to_owned()] }),
            ..Default::default()
        };
        let task =
            v1::JobTask { command: vec!["curl".to_owned(), "job.test".to_owned()], ..Default::default() };
        let job = v1::SubmitJobRequest { sandbox: Some(sandbox), task: Some(task), ..Default::default() };
        Box::pin(rig.client().submit_job(job)).await.unwrap();
        logged(log, &format!("{refusal}, host=job.test")).await;
    });
}
