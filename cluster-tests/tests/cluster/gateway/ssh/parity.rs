//! Runs `javascript/ssh.test.mjs` against sshd and a box of the same image.

use std::fs;
use std::time::Duration;

use cluster_tests::scripts::run;
use cluster_tests::{eventually, eventually_for};
use sandkeeper_client::v1;
use test_networks::alone;

use super::super::harness::{Gateways, Scripts};
use super::harness::{Person, read};
use crate::builds::harness::{DEBIAN, context, debian_root, options, pack, start};

/// The time for the scenarios before the last one.
const SCENARIOS: Duration = Duration::from_mins(6);

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox, OpenSSH, Node.js and debootstrap"]
fn a_box_forwards_as_sshd_does_and_survives_the_leader() {
    let work = tempfile::tempdir().unwrap();
    let debian = pack(&debian_root(&["openssh-server", "git"]), work.path());
    alone(async move || {
        let mut cluster = start(options(3, 1)).await;
        let mut gateways = Gateways::prepare(&cluster, 1).await;
        gateways.serve_ssh("--ssh-template=box").await;
        let ada = Person::registered(&cluster, &gateways, "ada").await;

        let dockerfile = format!(
            "FROM {DEBIAN}\nCOPY key /etc/ssh/authorized_keys\nCOPY start-sshd /\n\
             RUN useradd -m -p '*' -s /bin/bash dev && chmod 644 /etc/ssh/authorized_keys\n"
        );
        let sshd = "mkdir -p /run/sshd; exec /usr/sbin/sshd -De -oUsePAM=no -oMaxSessions=64 \
                    -oAuthorizedKeysFile=/etc/ssh/authorized_keys";
        let as_root =
            context(&cluster, &dockerfile, &[("key", &read(&ada.public_key())), ("start-sshd", sshd)]);
        let as_user = context(&cluster, "FROM with-sshd\nUSER dev\n", &[]);
        // These move a whole Debian image, which can exceed the time limit of `Cluster::cli`.
        for line in [
            format!("image import {}", debian.display()),
            format!("image build -t with-sshd {}", as_root.display()),
            format!("image build -t as-dev {}", as_user.display()),
            "create sshd --mode strong --deadline 55s --image with-sshd --port 22 -- sh /start-sshd"
                .to_owned(),
            "template create box --image as-dev --grace 0s -- exec sleep 3600".to_owned(),
        ] {
            tokio::task::block_in_place(|| run(&mut cluster.admin_command(&line)));
        }
        eventually("sshd listens", || async {
            let logs = cluster.cli("logs sshd").await;
            if logs.contains("Server listening") { Ok(()) } else { Err(logs) }
        })
        .await;
        let sandboxes =
            cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
        let sshd = sandboxes.iter().find(|sandbox| sandbox.name == "sshd").unwrap();

        // The paths of Unix sockets must be short.
        let directory = tempfile::tempdir().unwrap();
        let scripts = Scripts::new(&cluster, &gateways)
            .env("SANDKEEPER_TEST_SSHD_ADDRESS", &sshd.endpoints[0])
            .env("SANDKEEPER_TEST_GATEWAY_SSH", gateways.ssh_address(0).to_string())
            .env("SANDKEEPER_TEST_SSH_KEY", &ada.key)
            .env("SANDKEEPER_TEST_DIRECTORY", directory.path());
        let kill = async {
            eventually_for(SCENARIOS, "all forwards are open", || async {
                directory.path().join("forwarding").metadata().map_err(|error| error.to_string())
            })
            .await;
            // Tasks prefer followers, so those are killed too. The last node stays down.
            let leader = cluster.wait_leader().await;
            for node in [leader, (leader + 1) % 3] {
                cluster.kill_node(node);
                cluster.wait_leader().await;
                cluster.start_node(node);
                cluster.wait_ready().await;
            }
            cluster.kill_node((leader + 2) % 3);
            fs::write(directory.path().join("killed"), "").unwrap();
        };
        tokio::join!(scripts.node_test(&["--test-force-exit", "ssh.test.mjs"]), kill);
        cluster.terminate_all().await;
    });
}
