//! An allowed connection behaves as a direct one. The exchanges and their servers are in `egress/parity/`.

use std::fs;
use std::process::Command;

use cluster_tests::{Process, eventually};
use sandkeeper_client::v1::EgressOutcome;
use tempfile::TempDir;
use test_networks::alone;

use super::rig::{HEADER, KEY, Rig, create, exec};
use super::world::World;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/egress/parity");
/// The image of [`super::clients`], which is cached.
const TOOLS: [&str; 5] = ["curl", "git", "python", "pip", "node"];
const ALLOW: &str = "--egress-allow api.test";

/// Takes the place of the world's web servers.
struct Server {
    _process: Process,
    dir: TempDir,
}

impl Server {
    async fn start(name: &str) -> Self {
        let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new("nsenter"));
        command.args(["--net=/run/netns/internet", &format!("{SCRIPTS}/serve.sh"), name]);
        command.arg(World::authority().parent().unwrap()).current_dir(&dir);
        let log = dir.path().join("log");
        let process = Process::start(command, &log);
        eventually(&format!("{name} listens"), || async {
            if dir.path().join("ready").exists() { Ok(()) } else { Err(fs::read_to_string(&log).unwrap()) }
        })
        .await;
        Self { _process: process, dir }
    }

    /// The requests since the last call, sorted. Asserts that they had `key` over TLS, and none without.
    fn take_requests(&self, key: &str) -> Vec<String> {
        let path = self.dir.path().join("seen");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, "").unwrap();
        let without_key = |line: &str| {
            let (scheme, rest) = line.split_once(' ').unwrap();
            let (sent, rest) = rest.split_once(' ').unwrap();
            assert_eq!(sent, if scheme == "https" { key } else { "-" }, "{line}");
            format!("{scheme} {rest}")
        };
        let mut requests: Vec<_> = text.lines().map(without_key).collect();
        assert!(!requests.is_empty());
        requests.sort();
        requests
    }
}

async fn create_client(rig: &Rig, name: &str, flags: &str) {
    create(rig, name, flags).await;
    rig.cli(&format!("cp {SCRIPTS} {name}:/tmp/parity")).await;
}

/// What the clients saw of a function of `clients.py`.
async fn run(rig: &Rig, name: &str, function: &str) -> Vec<String> {
    let output = rig.cli(&format!("exec {name} -- python3 /tmp/parity/clients.py {function}")).await;
    let unexpected: Vec<_> = output.lines().filter(|line| line.starts_with("UNEXPECTED")).collect();
    assert!(!output.is_empty() && unexpected.is_empty(), "{function} in {name}:\n{}", unexpected.join("\n"));
    output.lines().map(str::to_owned).collect()
}

#[track_caller]
fn assert_same(what: &str, direct: &[String], proxied: &[String]) {
    let only = |these: &[String], others: &[String]| {
        these.iter().filter(|line| !others.contains(line)).cloned().collect::<Vec<_>>().join("\n")
    };
    assert!(
        direct == proxied,
        "{what}:\n{}\nbut directly:\n{}",
        only(proxied, direct),
        only(direct, proxied)
    );
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl, Python, Node.js and nginx"]
fn both_ends_see_the_same_directly_under_a_name_rule_and_under_a_header_rule() {
    alone(async || {
        let rig = Rig::start(&TOOLS).await;
        let trust = "-e NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt";
        create_client(&rig, "direct", trust).await;
        create_client(&rig, "name", &format!("{ALLOW} {trust}")).await;
        create_client(&rig, "header", &format!("{ALLOW} {HEADER}")).await;
        for kind in ["http1", "http2", "nginx"] {
            let server = Server::start(kind).await;
            let (responses, requests) = (run(&rig, "direct", kind).await, server.take_requests("-"));
            for (name, key) in [("name", "-"), ("header", KEY)] {
                assert_same(
                    &format!("under a {name} rule, the clients of {kind} saw"),
                    &responses,
                    &run(&rig, name, kind).await,
                );
                assert_same(
                    &format!("under a {name} rule, {kind} saw"),
                    &requests,
                    &server.take_requests(key),
                );
            }
        }
        for (name, reason) in [
            ("name", "no complete response: the connection was closed"),
            ("name", "no complete response: Connection reset"),
            ("header", "reset the request with HTTP/2 error 11"),
        ] {
            let entries = rig.egress_log(name).await.entries;
            let mut failures = entries.iter().filter(|entry| entry.outcome() == EgressOutcome::Failed);
            assert!(failures.any(|entry| entry.reason.contains(reason)), "{reason}: {entries:#?}");
        }
    });
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl, Python and Node.js"]
fn ambiguous_and_forbidden_requests_get_a_response_and_reach_no_server() {
    alone(async || {
        let rig = Rig::start(&TOOLS).await;
        let untrusted = format!("{ALLOW} {HEADER}").replace("api", "untrusted");
        create_client(&rig, "box", &format!("{ALLOW} {HEADER} {untrusted}")).await;
        // This client offers only HTTP/2, as those of gRPC do.
        let script = r#"node -e 'http2.connect("https://untrusted.test").request().pipe(process.stdout)'"#;
        let output = exec(&rig, "box", script).await;
        assert!(output.contains("TLS with the server failed"), "{output}");
        for kind in ["http1", "http2"] {
            let server = Server::start(kind).await;
            run(&rig, "box", &format!("{kind}_guards")).await;
            for request in server.take_requests(KEY) {
                let is_clean = !request.contains("forbidden") && !request.contains("X-Key");
                assert!(is_clean && request.contains("api.test"), "{request}");
            }
        }
    });
}
