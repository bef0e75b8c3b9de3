//! Sandboxes keep their headers through rotations of the proxy's authority and of the secrets key.

use cluster_tests::eventually;
use test_networks::alone;

use super::rig::{HEADER, KEY, Rig, create, exec, key_sent, set_secret};
use crate::templates::wait_pool;

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn old_and_new_sandboxes_work_through_rotations() {
    alone(async || {
        let mut rig = Rig::start(&["curl"]).await;
        rig.template("pool", HEADER).await;
        create(&rig, "old", HEADER).await;
        wait_pool(&rig, "pool", "is warm", |pool| pool.ready >= 1).await;
        assert!(rig.cli("egress authority rotate").await.contains("default/old"));
        rig.claim("new", "pool", "").await;
        let authorities = rig.client().list_egress_authorities().await.unwrap().authorities;
        for (name, expected) in [("old", [true, false]), ("new", [false, true])] {
            let bundle = exec(&rig, name, "cat $SSL_CERT_FILE").await;
            assert_eq!([0, 1].map(|index| bundle.contains(&authorities[index].certificate)), expected);
            assert_eq!(key_sent(&rig, &rig.world, name).await.as_deref(), Some(KEY));
        }

        let key = sandkeeper_pki::generate_secrets_key().unwrap();
        rig.set_secrets_keys(&[0], &[&key, &rig.secrets_keys()]).await;
        rig.cli("secret key reencrypt").await;
        rig.set_secrets_keys(&[0], &[&key]).await;
        // The next leader has no certificates, and must decrypt both authorities.
        rig.client().trigger_snapshot().await.unwrap();
        rig.cluster.kill_node(0);
        rig.cluster.start_node(0);
        rig.wait_ready().await;
        create(&rig, "later", &format!("{HEADER} --wait-for-capacity")).await;
        assert_eq!(key_sent(&rig, &rig.world, "later").await.as_deref(), Some(KEY));
        set_secret(&rig, "second").await;
        for name in ["old", "new"] {
            assert_eq!(key_sent(&rig, &rig.world, name).await.as_deref(), Some("second"));
        }

        rig.cli("reset old").await;
        eventually("the old authority is deleted", || async {
            let shown = rig.cli("egress authority list").await + &rig.cli("get old").await;
            if shown.contains("replaced") || !shown.contains("RUNNING") { Err(shown) } else { Ok(()) }
        })
        .await;
        assert_eq!(key_sent(&rig, &rig.world, "old").await.as_deref(), Some("second"));
    });
}
