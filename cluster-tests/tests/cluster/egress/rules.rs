//! What each form of rule allows, and how the decisions are reported.

use cluster_tests::scrape;
use sandkeeper_client::v1::{EgressOutcome, EgressProtocol};
use test_networks::alone;

use super::rig::{
    FORBIDDEN, HEADER, KEY, NO_NAME, REACHED, REACHED_OTHER, REFUSED, RESET, Rig, TLS_DENIED, create, curl,
    exec, expect, key_sent,
};
use super::world::{NAME_SERVER, OTHER, SERVER, UPSTREAM_PROXY};

const METRICS: &str = "127.0.0.1:7606";

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn rules_allow_names_wildcards_and_ports_and_a_deny_wins() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        rig.cluster.agents[0].flags.push(format!("--listen-http={METRICS}"));
        let rig = rig.launch(&["curl"]).await;
        names(&rig).await;
        decisions_are_logged_and_counted(&rig).await;
        denies_and_the_empty_list(&rig).await;
        rig.world.assert_nothing_forbidden_arrived();

        create(&rig, "open", "").await;
        curl(&rig, "open", &[("https://forbidden.test", REACHED_OTHER)]).await;
        assert!(!rig.egress_log("open").await.recording);
    });
}

async fn names(rig: &Rig) {
    let allow = ["API.test", "*.wild.test", "other.test:8443", "ssh.test:22"]
        .map(|rule| format!("--egress-allow {rule}"));
    create(rig, "names", &format!("{} --egress-deny denied.wild.test", allow.join(" "))).await;
    let cases = [
        ("https://api.test", REACHED),
        ("http://api.test", REACHED),
        ("http://Api.Test.", REACHED),
        ("https://api.test:8443", RESET),
        ("https://sub.api.test", NO_NAME),
        ("https://x.wild.test", REACHED),
        ("https://x.a.wild.test", REACHED),
        ("https://wild.test", NO_NAME),
        ("https://denied.wild.test", NO_NAME),
        (&format!("--resolve denied.wild.test:443:{SERVER} https://denied.wild.test"), TLS_DENIED),
        ("https://other.test:8443", REACHED),
        ("https://other.test", TLS_DENIED),
        ("http://other.test", FORBIDDEN),
        ("https://forbidden.test", NO_NAME),
        (&format!("http://{SERVER}"), FORBIDDEN),
    ];
    curl(rig, "names", &cases).await;
    expect(rig, "names", "nc", &[("ssh.test 22 </dev/null", "SSH-2.0-world")]).await;
}

async fn decisions_are_logged_and_counted(rig: &Rig) {
    use EgressOutcome::{Allowed, Refused};
    use EgressProtocol::{Dns, Http, Tcp, Tls};
    let log = rig.egress_log("names").await;
    assert!(log.recording && log.dropped == 0, "{log:#?}");
    let metrics = scrape(METRICS).await.unwrap();
    for (outcome, protocol, host, port, reason) in [
        (Allowed, Dns, "api.test", 0, ""),
        (Allowed, Tls, "api.test", 443, ""),
        (Allowed, Http, "api.test", 80, ""),
        (Allowed, Tcp, "ssh.test", 22, ""),
        (Refused, Dns, "forbidden.test", 0, "not allowed by the sandbox's rules"),
        (Refused, Tls, "denied.wild.test", 443, "denied by the sandbox's rules"),
        (Refused, Http, SERVER, 80, "not allowed"),
    ] {
        let alike =
            log.entries.iter().filter(|entry| (entry.outcome(), entry.protocol()) == (outcome, protocol));
        let mut same = alike.clone().filter(|entry| entry.host == host && entry.port == port);
        assert!(same.any(|entry| entry.reason.contains(reason)), "{protocol:?} {host}: {log:#?}");

        let labels = [format!("outcome=\"{outcome:?}\""), format!("protocol=\"{protocol:?}\"")];
        let counted = metrics.iter().find(|(name, _)| {
            name.starts_with("sandkeeper_agent_egress_decisions_total")
                && labels.iter().all(|label| name.contains(&label.to_lowercase()))
        });
        let logged = alike.map(|entry| entry.count).sum::<u64>();
        assert_eq!(counted.map(|(_, count)| *count as u64), Some(logged), "{labels:?}");
    }
    let printed = rig.cli("egress log names").await.to_lowercase();
    let is_refusal =
        |line: &str| ["forbidden.test", "refused", "not allowed"].iter().all(|part| line.contains(part));
    assert!(printed.lines().any(is_refusal), "{printed}");
}

async fn denies_and_the_empty_list(rig: &Rig) {
    let (by_address, other) = (format!("http://{SERVER}"), format!("http://{OTHER}"));
    create(rig, "deny-name", "--egress-deny forbidden.test").await;
    let resolved = format!("--resolve forbidden.test:443:{OTHER} https://forbidden.test");
    let cases = [
        ("https://pypi.test", REACHED),
        (&by_address, REACHED),
        ("http://forbidden.test", NO_NAME),
        (&resolved, TLS_DENIED),
    ];
    curl(rig, "deny-name", &cases).await;

    create(rig, "deny-address", &format!("--egress-allow 198.51.100.0/24 --egress-deny {OTHER}")).await;
    curl(rig, "deny-address", &[("https://pypi.test", REACHED), (&other, REFUSED)]).await;
    create(rig, "both", &format!("--egress-allow api.test --egress-deny {SERVER}")).await;
    curl(rig, "both", &[("https://api.test", TLS_DENIED)]).await;

    create(rig, "empty", "--no-egress").await;
    curl(rig, "empty", &[(&by_address, REFUSED), ("http://forbidden.test", NO_NAME)]).await;
    create(rig, "header-only", &format!("--no-egress {HEADER}")).await;
    let requests = rig.world.records("request").len();
    exec(rig, "header-only", &format!("curl -m 20 --resolve api.test:443:{SERVER} https://api.test")).await;
    assert_eq!(rig.world.records("request").len(), requests, "a header rule allows nothing");
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn an_upstream_proxy_carries_what_the_rules_allow() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        let flags = [
            format!("--network-proxy=http://me:hunter2@{UPSTREAM_PROXY}"),
            "--network-allow=10.99.0.0/24".to_owned(),
        ];
        rig.cluster.agents[0].flags.extend(flags);
        let rig = rig.launch(&["curl"]).await;
        create(
            &rig,
            "box",
            &format!(
                "--egress-allow api.test --egress-allow intranet.test --egress-allow private.test {HEADER}"
            ),
        )
        .await;
        let cases = [
            ("https://intranet.test", REACHED),
            ("http://intranet.test/page", REACHED),
            ("https://forbidden.test", NO_NAME),
            (&format!("--resolve forbidden.test:443:{NAME_SERVER} https://forbidden.test"), TLS_DENIED),
        ];
        curl(&rig, "box", &cases).await;
        assert_eq!(key_sent(&rig, &rig.world, "box").await.as_deref(), Some(KEY));
        rig.world.assert_nothing_forbidden_arrived();
        // A network that the agent opens is reached directly.
        curl(&rig, "box", &[("https://private.test", "hello from 10.99.0.2")]).await;

        // So is everything, for a sandbox without rules.
        create(&rig, "open", "").await;
        curl(&rig, "open", &[("https://api.test", REACHED)]).await;

        let carried = rig.world.records("upstream");
        let targets: Vec<_> = carried.iter().map(|request| request.path.as_str()).collect();
        assert_eq!(targets, ["intranet.test:443", "http://intranet.test/page", "api.test:443"]);
        for request in &carried {
            assert_eq!(request.headers["proxy-authorization"], "Basic bWU6aHVudGVyMg==");
            assert!(!request.headers.contains_key("x-key"));
        }
        assert!(!rig.agent_log(0).contains("hunter2"));
    });
}
