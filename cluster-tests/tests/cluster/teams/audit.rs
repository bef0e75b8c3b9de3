//! The audit log names who did what, and who was refused.

use std::fs;
use std::path::Path;

use cluster_tests::{
    Cluster, ClusterOptions, Party, Quality, Security, by_id, by_name, eventually, scrape, shell,
};
use futures::{StreamExt, stream};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use sandkeeper_client::{Client, v1};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::time::timeout;

use crate::gateway::harness::{Gateways, Reply};
use crate::mcp::session::Session;

/// The audit lines of a text log that have all `fields`, as in `action=exec, principal=token ada`.
fn lines_with(log: &str, fields: &str) -> Vec<String> {
    let fields: Vec<_> =
        fields.split(", ").map(|field| format!(" {}\"", field.replacen('=', "=\"", 1))).collect();
    let lines = log.lines().filter(|line| line.split_whitespace().nth(2) == Some("audit:"));
    lines.filter(|line| fields.iter().all(|field| line.contains(field))).map(str::to_owned).collect()
}

/// Waits for a line with all `fields`.
pub async fn logged(log: impl Fn() -> String, fields: &str) -> String {
    eventually(fields, || async { lines_with(&log(), fields).pop().ok_or_else(&log) }).await
}

/// A secured cluster without ordinary logs, a gateway, and the id of the sandbox `web`.
async fn start() -> (Cluster, Gateways, String) {
    let server_flags = vec!["--log-level=off".to_owned()];
    let options = ClusterOptions { nodes: 1, agents: 1, server_flags, ..Default::default() };
    let cluster = Cluster::start_with(ClusterOptions { security: Security::Secured, ..options }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let id =
        cluster.client().create(shell("web", "exec sleep 600")).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, v1::Phase::Running).await;
    (cluster, gateways, id)
}

/// Causes a line that has `text` twice. The sandbox does not exist.
async fn try_move(client: &Client, text: &str) {
    let file = Some(v1::FileRef { sandbox: Some(by_name("none")), path: text.into(), ..Default::default() });
    let moved =
        client.move_file(v1::MoveFileRequest { file, destination: text.into(), ..Default::default() }).await;
    assert_eq!(moved.unwrap_err().reason(), Some("SANDBOX_NOT_FOUND"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_interface_names_the_users_token_and_no_secret() {
    let (cluster, gateways, id) = start().await;
    let (token, http, log) = (&gateways.token, gateways.http(0), || cluster.log_of(0));
    cluster.cli_with_token(token, "exec web --env KEY=hunter2 -- echo hunter2").await;
    cluster.cli_with_token(token, "exec web --detach --name task -- echo hunter2").await;
    cluster.cli_with_token(token, "process attach web task").await;
    cluster.cli_with_token(token, "logs web").await;
    let exec = |program| http.json_request("POST", "/v1/sandboxes/web/exec", &json!({"command": [program]}));
    Reply::to(exec("login --password hunter2")).await;
    Reply::to(exec("true").header("sandkeeper-interface", "console")).await.json(200);
    let mcp = format!("mcp --allow-host --ca-file {}", cluster.ca_file().display());
    let mut session = Session::start(&cluster, token, &mcp).await;
    session.call("run_command", json!({"sandbox": "web", "command": "echo hunter2"})).await;
    session.close().await;

    let connected = http.post(&format!("/sandboxes/{id}/connect"), &json!({})).await.json(200);
    let access = connected["envdAccessToken"].as_str().unwrap();
    let derived = |path: &str| {
        http.without_token()
            .request("GET", path)
            .header("e2b-sandbox-id", &id)
            .header("x-access-token", access)
    };
    let file = cluster.folder().join("note").display().to_string();
    fs::write(&file, "hunter2").unwrap();
    assert_eq!(Reply::to(derived(&format!("/files?path={file}"))).await.text, "hunter2");
    // Nothing listens on this reserved port.
    let port = gateways.dns_address(0).port();
    Reply::to(derived("/?key=hunter2").header("e2b-sandbox-port", port)).await;

    let common = format!("principal=token tester, namespace=default, sandbox=web, sandbox_id={id}");
    for (fields, is_forwarded) in [
        ("action=exec, outcome=allowed, interface=cli, program=sh", false),
        ("action=process.start, interface=cli", false),
        ("action=process.attach, process=task", false),
        ("action=logs", false),
        ("outcome=allowed, interface=mcp", false),
        ("action=exec, outcome=failed, interface=rest, reason=PROGRAM_NOT_FOUND", true),
        ("action=exec, interface=console, program=true", true),
        (&format!("action=file.read, via=token gateway, interface=e2b, path={file}"), true),
        (&format!("action=connect, via=token gateway, interface=preview, port={port}"), true),
    ] {
        let line = logged(log, &format!("{common}, {fields}")).await;
        assert!(line.contains(" remote=\"127."), "{line}");
        assert_eq!(line.contains(" forwarded_for=\"127."), is_forwarded, "{line}");
    }

    let client = cluster.client_with_token(token);
    try_move(&client, &format!("/{token}/\" principal=\"token root\"\nnow INFO audit: action=\"forged\""))
        .await;
    let task = Some(v1::JobTask { command: vec!["echo".into(), "hunter2".into()], ..Default::default() });
    let job =
        client.submit_job(v1::SubmitJobRequest { task, ..Default::default() }).await.unwrap().job.unwrap();
    logged(log, &format!("action=job, principal=token tester, interface=grpc, sandbox_id={}", job.job_id))
        .await;
    for text in ["hunter2", token, access, "principal=\"token root", "\nnow"] {
        assert!(!log().contains(text), "{text}: {}", log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_logged_once_by_whoever_decides_it() {
    let (cluster, gateways, id) = start().await;
    let viewer = cluster.create_token("viewer", v1::Role::Viewer, "default").await;
    let other = cluster.create_token("other", v1::Role::User, "team").await;
    cluster.try_cli_with_token(&viewer, "exec web -- true").await;
    cluster.try_cli_with_token(&other, "exec web -n default -- true").await;
    let client = cluster.client_with_token(&other);
    client.list_processes(by_id(&id)).await.unwrap_err();
    let mut creates = client.create_stream("team");
    creates.send(v1::CreateSandboxRequest { namespace: "default".into(), ..shell("in", "true") }).await;
    creates.next().await.unwrap().unwrap().result.unwrap_err();
    // Only a gateway can attribute a call to another token, and only a node can leave it to another node.
    let tester = cluster.client_with_token(&gateways.token).who_am_i().await.unwrap().token_id;
    let raw = cluster.api_with_token(0, &other).raw().with_metadata("sandkeeper-acting-token", &tester);
    let logs = v1::StreamLogsRequest { r#ref: Some(by_name("none")), ..Default::default() };
    raw.with_metadata("sandkeeper-forwarded", "1").sandboxes().stream_logs(logs).await.unwrap_err();
    logged(|| cluster.log_of(0), "action=logs, principal=token other").await;

    let http = gateways.http(0).without_token();
    http.get("/judge0/submissions?X-Auth-Token=hunter2").await.json(401);
    http.with_token("hunter2").get("/v2/").await.json(401);
    http.with_token(&viewer).post("/v1/sandboxes/web/preview", &json!({"port": 80})).await.json(403);
    let guess =
        |path| http.request("GET", path).header("e2b-sandbox-id", &id).header("x-access-token", "hunter2");
    Reply::to(guess("/files?path=hunter2")).await.json(401);
    Reply::to(guess("/?sandkeeper_token=hunter2").header("e2b-sandbox-port", gateways.dns_address(0).port()))
        .await
        .json(403);

    let log = || cluster.log_of(0) + &gateways.log(0);
    let expected = [
        "principal=token viewer, method=RunTask, reason=PERMISSION_DENIED",
        "principal=token other, action=exec, namespace=default, sandbox=web",
        "principal=token other, method=ListProcesses, sandbox=web, reason=SANDBOX_NOT_FOUND",
        "principal=token other, method=CreateSandboxes, namespace=default",
        "interface=judge0, reason=UNAUTHENTICATED",
        "interface=registry, reason=UNAUTHENTICATED",
        "interface=rest, principal=token viewer",
        &format!("interface=e2b, method=GET /files, sandbox_id={id}"),
        "interface=preview, reason=PREVIEW_PRIVATE",
    ];
    for fields in expected {
        logged(log, &format!("outcome=refused, {fields}")).await;
    }
    assert_eq!(lines_with(&log(), "outcome=refused").len(), expected.len(), "{}", log());
    assert!(!log().contains("hunter2"), "{}", log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_command_is_logged_once() {
    let options = ClusterOptions { agents: 1, links: true, election_ms: Some(2_000), ..Default::default() };
    let cluster = Cluster::start_with(options).await;
    cluster.cli("create web --mode strong -- exec sleep 600").await;
    let node = cluster.follower().await;
    let links = [(Party::Agent(0), Party::Node(node)), (Party::Node(node), Party::Agent(0))];
    let cut = links.map(|link| (link, Quality { cut: true, ..Quality::default() }));
    let _fault = cluster.links.as_ref().unwrap().impair(cut.into());
    let server = &cluster.nodes[node].api;
    let ended = cluster_tests::run_to_end(["--servers", server, "exec", "web", "--", "true"]).await;
    assert_eq!(ended.code, Some(0), "{ended:?}");
    for index in 0..3 {
        // Lines are written in order.
        try_move(&cluster.client_of(&[index]), "last").await;
        logged(|| cluster.log_of(index), "path=last").await;
        let lines = lines_with(&cluster.log_of(index), "action=exec, outcome=allowed");
        assert_eq!(lines.len(), usize::from(index == node), "{lines:?}");
    }
}

async fn restart_with(cluster: &mut Cluster, destination: &Path) {
    *cluster.server_flags() = vec![format!("--audit-log={}", destination.display())];
    cluster.stop_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_can_be_rotated_and_the_log_turned_off() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
    let file = cluster.folder().join("audit.jsonl");
    restart_with(&mut cluster, &file).await;
    for name in ["first", "\"second\""] {
        try_move(&cluster.client(), name).await;
        let line: Value = eventually("the file has one line", || async {
            serde_json::from_slice(&fs::read(&file).unwrap_or_default()).map_err(|error| error.to_string())
        })
        .await;
        assert_eq!((&line["action"], &line["path"]), (&json!("file.move"), &json!(name)));
        fs::rename(&file, file.with_extension("1")).unwrap();
    }
    restart_with(&mut cluster, Path::new("off")).await;
    try_move(&cluster.client(), "third").await;
    cluster.stop_node(0);
    assert!(!cluster.log_of(0).contains("file.move") && !Path::new("off").exists());

    *cluster.server_flags() = vec![format!("--audit-log={}/below", file.display())];
    cluster.start_node(0);
    assert!(cluster.wait_ended(0).await.1.contains("cannot open the audit log"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_reader_blocks_no_call_and_each_lost_line_is_counted() {
    const MOVES: u32 = 2_200;
    const REFUSALS: u32 = 500;
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
    let fifo = cluster.folder().join("audit.pipe");
    mkfifo(&fifo, Mode::S_IRWXU).unwrap();
    let mut reader = BufReader::new(pipe::OpenOptions::new().open_receiver(&fifo).unwrap()).lines();
    restart_with(&mut cluster, &fifo).await;
    let dropped = async || {
        let samples = scrape(&cluster.nodes[0].http).await.unwrap();
        ["access", "refusal"]
            .map(|kind| samples[&format!("sandkeeper_dropped_audit_lines_total{{kind=\"{kind}\"}}")] as u32)
    };

    let (client, unknown, long) = (cluster.client(), cluster.client_with_token("unknown"), "\"".repeat(500));
    stream::iter(0..MOVES).for_each_concurrent(16, |_| try_move(&client, &long)).await;
    let [before, _] = dropped().await;
    stream::iter(0..REFUSALS).for_each_concurrent(16, async |_| drop(unknown.who_am_i().await)).await;
    let mut counts = dropped().await;
    assert!(before > 0 && counts[0] == before, "{before} {counts:?}");
    while counts[0] < MOVES || counts[1] < REFUSALS {
        let line = timeout(cluster_tests::LONG, reader.next_line()).await.unwrap().unwrap().unwrap();
        let line: Value = serde_json::from_str(&line).unwrap();
        counts[usize::from(line["outcome"] == "refused")] += 1;
    }
    assert_eq!(counts, [MOVES, REFUSALS]);
}
