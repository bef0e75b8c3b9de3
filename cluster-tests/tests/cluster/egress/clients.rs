//! Real programs with their default settings, passed through and with a header rule.

use std::time::{Duration, Instant};

use test_networks::alone;

use super::rig::{HEADER, KEY, REACHED, Rig, create, exec, expect};

const PIP: &str =
    "pip install --no-cache-dir --disable-pip-version-check --retries 0 -I greeting --index-url";
const NODE: &str = "node --no-warnings --experimental-websocket -e";
const WEBSOCKET: &str = r#"'const socket = new WebSocket("wss://api.test/socket");
    socket.onopen = () => socket.send("echoed");
    socket.onmessage = ({ data }) => { console.log("got", data); process.exit(); }'"#;

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl, Python and Node.js"]
fn pip_git_curl_python_and_node_work_with_and_without_a_header() {
    alone(async || {
        let rig = Rig::start(&["curl", "git", "python", "pip", "node"]).await;
        let allow = "--egress-allow api.test";
        // Node.js has its own list of public authorities, and the world's is not among them.
        let trust = "-e NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt";
        create(&rig, "passed", &format!("{allow} {trust}")).await;
        create(&rig, "decrypted", &format!("{allow} {HEADER}")).await;
        for (name, key) in [("passed", None), ("decrypted", Some(KEY))] {
            let known = rig.world.records("request").len();
            allowed_hosts_work(&rig, name).await;
            for request in &rig.world.records("request")[known..] {
                assert_eq!(request.headers.get("x-key").map(String::as_str), key, "{request:?}");
            }
        }
        other_hosts_fail_at_once(&rig).await;
        rig.world.assert_nothing_forbidden_arrived();
    });
}

async fn allowed_hosts_work(rig: &Rig, name: &str) {
    let python = r#"python3 -c 'import urllib.request as r; print(r.urlopen("https://api.test").read())'"#;
    let fetch =
        format!(r#"{NODE} 'fetch("https://api.test").then((page) => page.text()).then(console.log)'"#);
    // The stream has no end, so curl is stopped once the events are there.
    let events = "-sN https://api.test/events >/tmp/events & until grep second /tmp/events; do sleep 0.05; done; kill $!";
    let cases = [
        ("env | grep -i proxy || echo no settings", "no settings"),
        (&format!("{PIP} https://api.test/simple && python3 -m greeting"), "greeting from pip"),
        (
            "git clone -q https://api.test/repository.git /tmp/clone && cat /tmp/clone/README",
            "greeting from git",
        ),
        (python, REACHED),
        (&fetch, REACHED),
        (&format!("{NODE} {WEBSOCKET}"), "got echoed"),
        ("curl -sS -w %{http_version} https://api.test", &format!("{REACHED}\n2")),
        ("curl -sS -w %{http_version} --http1.1 https://api.test", &format!("{REACHED}\n1.1")),
        ("curl -sS https://api.test/mebibytes/8 | wc -c", "8388608"),
        (&format!("curl --http2 {events}; rm /tmp/events"), "data: second"),
        (&format!("curl --http1.1 {events}"), "data: second"),
    ];
    expect(rig, name, "", &cases).await;
    let requests = rig.world.records("request");
    let versions: Vec<_> = requests.iter().rev().take(2).map(|request| request.version.as_str()).collect();
    assert_eq!(versions, ["1.1", "2.0"]);
}

async fn other_hosts_fail_at_once(rig: &Rig) {
    let start = Instant::now();
    let cases = [
        (&*format!("{PIP} https://forbidden.test/simple"), "No matching distribution"),
        ("git clone https://forbidden.test/repository.git /tmp/other", "Could not resolve host"),
    ];
    expect(rig, "passed", "", &cases).await;
    // pip waits 15 seconds for a server that does not respond.
    assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
    let plain = WEBSOCKET.replace("wss:", "ws:");
    assert_eq!(exec(rig, "passed", &format!("{NODE} {plain}")).await, "got echoed\n");
}
