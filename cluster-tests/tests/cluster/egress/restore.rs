//! A restore does not reopen what was closed after its backup.

use test_networks::alone;

use super::rig::{HEADER, NO_NAME, REACHED, REFUSED, Rig, create, curl, key_sent, set_secret};
use crate::restore::{back_up, lose_everything_and_restore};

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn a_restore_keeps_the_stricter_rules_and_sends_no_outdated_secret() {
    alone(async || {
        let mut rig = Rig::start(&["curl"]).await;
        for (name, flags) in
            [("same", ""), ("closed", ""), ("governed", "-n team"), ("keyed", HEADER), ("plain", HEADER)]
        {
            create(&rig, name, flags).await;
        }
        let file = back_up(&rig).await;
        rig.cli("update closed --no-egress").await;
        rig.cli("update plain --unset-egress headers").await;
        for namespace in ["team", "new"] {
            rig.cli(&format!("egress policy set -n {namespace} --egress-allow api.test")).await;
        }
        create(&rig, "later", "-n new").await;
        set_secret(&rig, "second-value").await;

        lose_everything_and_restore(&mut rig.cluster, &file).await;
        let blind = rig.cli("cluster confirm-restore --dry-run --close-unverified").await;
        assert_eq!(blind.matches("allow nothing").count(), 5, "{blind}");
        // New addresses of the nodes need such a restart.
        rig.cluster.kill_agent(0);
        rig.cli("agents rehome").await;
        rig.cluster.start_agent(0);
        rig.wait_ready().await;
        let findings = rig.client().confirm_restore().await.unwrap().findings;
        let changes: Vec<_> =
            findings.iter().map(|found| format!("{} {}: {}", found.kind, found.name, found.change)).collect();
        let expected = [
            "headers default/plain: remove api.test:443 x-key",
            "policy team: allow api.test",
            "secret default/KEY: delete the old value",
            "egress default/closed: allow nothing",
            "policy new: ",
            "cluster certificates: ",
            "policy (default): ",
        ];
        assert_eq!(changes, expected);

        // Each of these returns when the agent enforces what the restored cluster wants.
        for name in ["closed", "governed -n team", "keyed", "plain"] {
            rig.cli(&format!("update {name} --egress-deny 192.0.2.1")).await;
        }
        curl(&rig, "same", &[("http://198.51.100.2", REACHED)]).await;
        curl(&rig, "closed", &[("http://198.51.100.2", REFUSED)]).await;
        curl(&rig, "governed -n team", &[("http://api.test", REACHED), ("http://pypi.test", NO_NAME)]).await;
        curl(&rig, "keyed", &[("https://api.test", "secret set KEY")]).await;
        set_secret(&rig, "third-value").await;
        assert_eq!(key_sent(&rig, &rig.world, "keyed").await.as_deref(), Some("third-value"));
        assert_eq!(key_sent(&rig, &rig.world, "plain").await, None);
    });
}
