//! Allowed connections and lookups have the same results as direct ones.

use test_networks::alone;

use super::rig::{REACHED, Rig, create, curl, probe};
use super::world::{NAME_SERVER, OTHER, SERVER};

const SECOND: &str = "198.51.100.4";

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn connections_and_lookups_behave_as_without_rules() {
    alone(async || {
        let rig = Rig::start(&["curl", "python"]).await;
        let allow =
            ["", ":81", ":5432", ":5433"].map(|port| format!("--egress-allow *.wild.test{port}")).join(" ");
        let headers =
            ["two", "down", "closed"].map(|name| format!("--egress-header {name}.wild.test=A:1")).join(" ");
        let check = async |name: &str, flags: &str| {
            create(&rig, name, flags).await;
            tokio::join!(
                connections(&rig, name),
                lookups(&rig, name),
                probe(&rig, name, &[("late x.wild.test 11", " 200 ")])
            );
        };
        let decrypted = format!("{allow} {headers}");
        tokio::join!(
            Box::pin(check("direct", "")),
            Box::pin(check("names", &allow)),
            Box::pin(check("headers", &decrypted))
        );
        let opened = rig.world.records("connection").iter().filter(|record| record.address == SECOND).count();
        assert_eq!(opened, 3 * 3, "each connection of a sandbox opens one to the server");

        // The C library repeats a truncated query over TCP, which the world's name server lacks.
        let truncated = format!("records {NAME_SERVER} many.wild.test 1");
        probe(&rig, "names", &[(&truncated, "TTL 5, truncated True"), ("resolve many.wild.test", "has 40")])
            .await;
        let log = rig.cli("egress log names").await;
        assert!(log.contains("cannot connect: Connection refused"), "{log}");
    });
}

async fn connections(rig: &Rig, name: &str) {
    let cases = [
        ("each two.wild.test 5432", &*format!("{SERVER} {SECOND}")),
        ("reach x.wild.test 81", "Connection refused"),
        ("reach closed.wild.test 80", "Connection refused"),
        ("reach closed.wild.test 443", "Connection refused"),
        ("reach unreachable.wild.test 5432", "No route to host"),
        ("resolve down.wild.test", "has 2"),
        ("reach 198.51.100.9 5432", "timed out"),
        ("reach 198.51.100.9 443", "timed out"),
        ("send x.wild.test 5433 text", "reset by peer"),
    ];
    probe(rig, name, &cases).await;
    for (scheme, port) in [("http", 80), ("https", 443)] {
        let [first, second] = [SERVER, SECOND]
            .map(|address| format!("--resolve two.wild.test:{port}:{address} {scheme}://two.wild.test"));
        curl(rig, name, &[(&first, REACHED), (&second, &format!("hello from {SECOND}"))]).await;
    }
    curl(rig, name, &[("--connect-timeout 8 https://down.wild.test", REACHED)]).await;
}

async fn lookups(rig: &Rig, name: &str) {
    let records = |label: &str, kind: u8| format!("records {NAME_SERVER} {label}.wild.test {kind}");
    let (a, txt, aaaa) = (1, 16, 28);
    let cases = [
        ("resolve alias.wild.test", "target.test has 1"),
        ("resolve slow.wild.test", "has 1"),
        (&records("x", a), "code 0, TTL 5"),
        (&records("x", txt), "code 0, TTL 5"),
        (&records("x", aaaa), "code 0, TTL None"),
        (&records("missing", a), "code 3"),
        (&records("missing", aaaa), "code 3"),
        (&records("failing", a), "code 2"),
        (&records("refusing", a), "code 5"),
    ];
    probe(rig, name, &cases).await;
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn an_address_needs_no_recent_lookup_but_must_be_that_of_an_allowed_name() {
    alone(async || {
        let rig = Rig::start(&["curl", "python"]).await;
        let allow = ["two.wild", "private"].map(|name| format!("--egress-allow {name}.test:5432")).join(" ");
        create(&rig, "box", &format!("{allow} --egress-deny {SECOND}")).await;
        let cases = [
            (&*format!("send {SERVER} 5432"), SERVER),
            (&format!("reach {SERVER} 22"), "Connection refused"),
            (&format!("reach {SECOND} 5432"), "Connection refused"),
            (&format!("reach {OTHER} 5432"), "Connection refused"),
            ("reach private.test 5432", "Connection refused"),
            ("send two.wild.test 5432", SERVER),
        ];
        probe(&rig, "box", &cases).await;
        assert_eq!(rig.world.records("connection").len(), 2);
    });
}
