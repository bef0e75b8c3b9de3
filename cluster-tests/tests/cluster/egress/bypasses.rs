//! The known ways around egress filters. The world's servers must receive nothing that is forbidden.

use test_networks::alone;
use tokio::net::TcpListener;

use super::rig::{
    CURL, FORBIDDEN, HEADER, KEY, NO_NAME, REACHED, RESET, Rig, TLS_DENIED, create, curl, exec, key_sent,
    probe,
};
use super::world::{HOST, NAME_SERVER, OTHER, PRIVATE, SERVER};

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn the_known_bypasses_are_closed() {
    alone(async || {
        let rig = Rig::start(&["curl", "python"]).await;
        let names = ["api", "pypi", "*.wild", "private", "host", "loopback", "wrong", "untrusted"];
        let allow = names.map(|name| format!("--egress-allow {name}.test")).join(" ");
        let headers = ["api", "wrong", "untrusted"].map(|name| HEADER.replace("api", name)).join(" ");
        create(&rig, "box", &format!("{allow} {headers}")).await;
        forbidden_names_are_not_looked_up(&rig).await;
        the_proxy_dials_the_name_and_checks_the_result(&rig).await;
        every_request_is_checked(&rig).await;
        malformed_names_match_no_rule(&rig).await;
        nothing_goes_around_the_proxy(&rig).await;
        credentials_need_verified_tls(&rig).await;
        rig.world.assert_nothing_forbidden_arrived();
    });
}

async fn forbidden_names_are_not_looked_up(rig: &Rig) {
    let cases = [
        ("https://data.forbidden.test", NO_NAME),
        (&format!("--resolve sni.forbidden.test:443:{SERVER} https://sni.forbidden.test"), TLS_DENIED),
        ("-H 'Host: host.forbidden.test' http://pypi.test", FORBIDDEN),
        ("-x http://pypi.test:80 http://absolute.forbidden.test", FORBIDDEN),
    ];
    curl(rig, "box", &cases).await;
}

async fn the_proxy_dials_the_name_and_checks_the_result(rig: &Rig) {
    let on_host = TcpListener::bind((HOST, 80)).await.unwrap();
    let cases = [
        (&*format!("--resolve pypi.test:443:{OTHER} https://pypi.test"), REACHED),
        (&format!("--resolve api.test:443:{OTHER} https://api.test"), REACHED),
        (&format!("-H 'Host: pypi.test' http://{OTHER}"), REACHED),
        ("https://private.test", &format!("{TLS_DENIED}|{RESET}")),
        (&format!("-H 'Host: private.test' http://{SERVER}"), "is a private address"),
        (&format!("http://{PRIVATE}"), &format!("{FORBIDDEN}|{RESET}")),
        (&format!("-H 'Host: loopback.test' http://{SERVER}"), "is a local or reserved address"),
        (&format!("-H 'Host: host.test' http://{SERVER}"), "status 403|status 502"),
    ];
    curl(rig, "box", &cases).await;
    assert!(on_host.into_std().unwrap().accept().is_err(), "the proxy has connected to its host");
}

async fn every_request_is_checked(rig: &Rig) {
    // The second request reuses the connection of the first.
    let then_foreign = |flags: &str, url: &str, host: &str| {
        format!(
            "{flags} {url} --next -sS {flags} -w 'status %{{http_code}} after %{{num_connects}}' -H 'Host: {host}' {url}"
        )
    };
    let cases = [
        (&*then_foreign("--http2", "https://api.test", "forbidden.test"), "status 421 after 0"),
        (&then_foreign("--http1.1", "https://api.test", "forbidden.test"), "status 421 after 0"),
        (&then_foreign("--http2", "https://api.test", "pypi.test"), "status 421 after 0"),
        (&then_foreign("--http1.1", "http://pypi.test", "forbidden.test"), "status 403 after 0"),
        ("--http1.1 --request-target https://forbidden.test/ https://api.test", "status 400"),
        ("-X TRACE https://api.test", "status 405"),
        ("-p -x http://pypi.test:80 http://forbidden.test", "response 405|response 400"),
        // The server would accept these upgrades, and later requests would go unchecked.
        ("--http2 http://pypi.test", REACHED),
        ("--http1.1 -H 'Connection: Upgrade' -H 'Upgrade: h2c' https://api.test", REACHED),
        ("--http2-prior-knowledge -H 'Host: forbidden.test' http://pypi.test", "status 000"),
    ];
    curl(rig, "box", &cases).await;
    assert!(rig.world.records("request").iter().all(|request| !request.headers.contains_key("upgrade")));
}

async fn malformed_names_match_no_rule(rig: &Rig) {
    let request = |hosts: &str| format!(r"send pypi.test 80 'GET / HTTP/1.1\r\nHost: {hosts}\r\n\r\n'");
    let cases = [
        (&*format!("query {NAME_SERVER} x wild test"), "NOERROR"),
        (&format!(r"query {NAME_SERVER} 'forbidden.test\0' wild test"), "NXDOMAIN"),
        (&format!("query {NAME_SERVER} forbidden.wild test"), "NXDOMAIN"),
        (&format!("query {NAME_SERVER} forbiddenwild test"), "NXDOMAIN"),
        (&format!("query {NAME_SERVER} pypi test forbidden test"), "NXDOMAIN"),
        ("hello pypi.test x.wild.test", "handshake"),
        (r"hello pypi.test 'forbidden.test\0.wild.test'", TLS_DENIED),
        (r"hello pypi.test 'pypi.test\0.forbidden.test'", TLS_DENIED),
        ("hello pypi.test forbiddenwild.test", TLS_DENIED),
        (&request("x.wild.test"), " 200 "),
        (&request(r"forbidden.test\0.wild.test"), " 400 "),
        (&request("pypi.test@forbidden.test"), " 400 "),
        (&request(r"pypi.test\r\nHost: forbidden.test"), " 400 "),
        (&request("pypi.test.forbidden.test"), " 403 "),
    ];
    probe(rig, "box", &cases).await;
}

async fn nothing_goes_around_the_proxy(rig: &Rig) {
    // The proxy connects to an allowed address and port before it sees the first bytes, but sends nothing.
    let arrived = || {
        let elsewhere = rig.world.records("connection").iter().filter(|record| record.port != 443).count();
        (elsewhere, rig.world.records("handshake").len())
    };
    let known = arrived();
    let cases = [
        ("datagram pypi.test 443", "failed"),
        ("datagram pypi.test 4000", "failed"),
        ("send pypi.test 853", "failed"),
        ("send pypi.test 22", "failed"),
        (r"send pypi.test 443 'SSH-2.0-client\r\n'", "failed"),
        (&format!("query {OTHER} forbidden test"), "failed|NXDOMAIN"),
        (&format!("send {OTHER} 53"), "failed"),
    ];
    probe(rig, "box", &cases).await;
    // curl sends no server name for an address.
    curl(rig, "box", &[(&format!("-k -H 'Host: pypi.test' https://{SERVER}"), TLS_DENIED)]).await;
    assert_eq!(arrived(), known);

    // An address rule opens UDP, but QUIC would avoid the header rule.
    create(rig, "wide", &format!("--egress-allow api.test --egress-allow {SERVER} {HEADER}")).await;
    probe(rig, "wide", &[("datagram api.test 443", "failed"), ("datagram api.test 4000", "echoed")]).await;
    assert_eq!(rig.world.records("datagram").len(), 1);
    assert_eq!(key_sent(rig, &rig.world, "wide").await.as_deref(), Some(KEY));
}

async fn credentials_need_verified_tls(rig: &Rig) {
    let known = rig.world.records("request").len();
    let cases = [
        ("http://api.test", REACHED),
        ("http://api.test:443", "status 000|status 502"),
        ("-k https://wrong.test", "status 502"),
        ("-k https://untrusted.test", "status 502"),
        // Without decryption, the proxy cannot see this header, and sets none.
        ("-H 'Host: api.test' https://pypi.test", REACHED),
    ];
    curl(rig, "box", &cases).await;
    let requests = &rig.world.records("request")[known..];
    assert!(
        requests.len() == 2 && requests.iter().all(|request| !request.headers.contains_key("x-key")),
        "{requests:#?}"
    );
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn a_sandbox_inherits_nothing_with_a_reused_address() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        rig.cluster.agents[0].flags.push("--network-subnet=10.213.0.0/29".to_owned());
        let rig = rig.launch(&["curl"]).await;
        let address =
            async |name: &str| exec(&rig, name, "ip -o -4 address show eth0 | awk '{print $4}'").await;
        create(&rig, "first", &format!("--egress-allow api.test --egress-allow ssh.test:22 {HEADER}")).await;
        assert_eq!(key_sent(&rig, &rig.world, "first").await.as_deref(), Some(KEY));
        assert_eq!(exec(&rig, "first", "nc ssh.test 22 </dev/null").await, "SSH-2.0-world\n");
        let used = address("first").await;
        rig.terminate_all().await;
        for attempt in 0.. {
            assert!(attempt < 8, "{used} is not reused");
            create(&rig, "next", "--egress-allow pypi.test").await;
            if address("next").await == used {
                break;
            }
            rig.terminate_all().await;
        }
        assert_eq!(rig.egress_log("next").await.entries, []);
        let known = rig.world.records("connection").len();
        exec(
            &rig,
            "next",
            &format!("{CURL} -k --resolve api.test:443:{SERVER} https://api.test; nc {SERVER} 22 </dev/null"),
        )
        .await;
        assert_eq!(rig.world.records("connection").len(), known);
        curl(&rig, "next", &[("https://pypi.test", REACHED), ("https://api.test", NO_NAME)]).await;
    });
}
