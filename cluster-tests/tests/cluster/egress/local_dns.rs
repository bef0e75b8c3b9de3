//! A host whose only name server is on loopback.

use std::net::UdpSocket;
use std::process::Command;
use std::{fs, thread};

use cluster_tests::scripts::run;
use test_networks::alone;

use super::rig::{CURL, NO_NAME, REACHED, Rig, create, curl, enter};
use super::world::{NAME_SERVER, SERVER};

/// Passes queries on to the world's name server, until the test's process ends.
fn serve_on_loopback() {
    let local = UdpSocket::bind("127.0.0.1:53").unwrap();
    let outside = UdpSocket::bind("0.0.0.0:0").unwrap();
    thread::spawn(move || {
        let mut message = [0; 4_096];
        while let Ok((length, client)) = local.recv_from(&mut message) {
            outside.send_to(&message[..length], (NAME_SERVER, 53)).unwrap();
            let length = outside.recv(&mut message).unwrap();
            local.send_to(&message[..length], client).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn queries_are_relayed_within_the_rules_and_without_the_agent() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        let resolv_conf = rig.folder().join("resolv.conf");
        fs::write(&resolv_conf, "nameserver 127.0.0.2\nnameserver 127.0.0.1\n").unwrap();
        run(Command::new("mount").arg("--bind").arg(resolv_conf).arg("/etc/resolv.conf"));
        serve_on_loopback();
        rig.cluster.agents[0].flags.retain(|flag| !flag.starts_with("--network-dns"));
        let mut rig = rig.launch(&["curl"]).await;

        create(&rig, "names", "--egress-allow api.test").await;
        curl(&rig, "names", &[("https://api.test", REACHED), ("https://forbidden.test", NO_NAME)]).await;
        create(&rig, "addresses", &format!("--egress-allow {SERVER}/32")).await;
        curl(&rig, "addresses", &[(SERVER, REACHED), ("https://forbidden.test", NO_NAME)]).await;
        rig.world.assert_nothing_forbidden_arrived();

        create(&rig, "open", "").await;
        let pid = rig.pid("open").await;
        rig.cluster.kill_agent(0);
        let page = enter(pid, &format!("{CURL} http://api.test")).await;
        assert!(page.contains(REACHED), "{page}");
        rig.cluster.start_agent(0);
    });
}
