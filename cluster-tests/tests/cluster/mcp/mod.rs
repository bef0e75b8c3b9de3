//! `sandkeeper mcp` as a real process, with the `process` runtime.

mod protocol;
pub mod session;

use cluster_tests::{Cluster, ClusterOptions, eventually, get, shell};
use sandkeeper_client::v1;
use serde_json::json;

use self::session::Session;

#[tokio::test(flavor = "multi_thread")]
async fn a_model_works_within_its_namespace() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let token = cluster.create_token("model", v1::Role::User, "team").await;
    cluster.cli("template create base -n team -- exec sleep 600").await;
    Box::pin(risky_credentials_are_rejected(&cluster, &token)).await;

    let mut session = Session::start(&cluster, &token, "mcp --allow-host --template base").await;
    tools_are_described(&mut session).await;
    let created = session.call("create_sandbox", json!({ "name": "work", "env": { "A": "a" } })).await;
    assert_eq!((&created["phase"], &created["template"]), (&json!("running"), &json!("base")));
    assert!((3_000..=3_600).contains(&created["expires_in_seconds"].as_i64().unwrap()), "{created}");
    commands_are_bounded(&mut session).await;
    files_keep_their_bytes(&mut session).await;
    Box::pin(a_cancelled_command_is_stopped(&cluster, &mut session)).await;
    bad_arguments_are_named(&mut session).await;
    Box::pin(other_namespaces_are_out_of_reach(&cluster, &mut session)).await;

    session.call("terminate_sandbox", json!({ "sandbox": "work" })).await;
    let error = session.try_call("run_command", json!({ "sandbox": "work", "command": "true" })).await;
    assert!(error.unwrap_err().contains("create_sandbox"));
    session.close().await;
    Box::pin(host_programs_need_the_grant(&cluster)).await;
}

async fn risky_credentials_are_rejected(cluster: &Cluster, with_grant: &str) {
    let admin = cluster.create_token("admin", v1::Role::Admin, "").await;
    let viewer = cluster.create_token("viewer", v1::Role::Viewer, "team").await;
    for (ended, expected) in [
        (cluster.try_cli("mcp").await, "--allow-host"),
        (cluster.try_cli_with_token(&admin, "mcp").await, "--allow-host"),
        (cluster.try_cli_with_token(with_grant, "mcp").await, "--allow-host"),
        (cluster.try_cli_with_token(&viewer, "mcp").await, "cannot run commands"),
        (cluster.try_cli_with_token(with_grant, "mcp --allow-host -n other").await, "namespace team"),
        (cluster.try_cli_with_token(with_grant, "mcp --allow-host --template x").await, "TEMPLATE_NOT_FOUND"),
    ] {
        assert!(ended.code != Some(0) && ended.stdout.is_empty(), "{ended:?}");
        assert!(ended.stderr.contains(expected), "{ended:?}");
    }
}

async fn tools_are_described(session: &mut Session) {
    let listed = session.request("tools/list", json!({})).await;
    let tools = listed["tools"].as_array().unwrap();
    let with = |hint: &str| -> Vec<_> {
        let hinted = tools.iter().filter(|tool| tool["annotations"][hint] == true);
        hinted.map(|tool| tool["name"].as_str().unwrap()).collect()
    };
    assert_eq!(
        with("readOnlyHint"),
        ["list_sandboxes", "list_secrets", "list_templates", "read_egress_log", "read_file"]
    );
    assert_eq!(
        with("destructiveHint"),
        ["run_code", "run_command", "set_egress", "terminate_sandbox", "write_file"]
    );
    for tool in tools {
        assert!(tool["description"].is_string() && tool["outputSchema"].is_object(), "{tool}");
        let arguments = tool["inputSchema"]["properties"].as_object().unwrap();
        assert!(arguments.values().all(|argument| argument["description"].is_string()), "{tool}");
        assert!(arguments.values().all(|argument| argument["type"].is_string()), "{tool}");
    }
    let templates = session.call("list_templates", json!({})).await;
    assert_eq!(templates, json!({ "templates": [{ "name": "base", "ready": 0 }], "default": "base" }));
}

async fn commands_are_bounded(session: &mut Session) {
    let command = "cat; echo $A$B >&2; exit 3";
    let run = json!({ "sandbox": "work", "command": command, "stdin": "in", "env": { "B": "b" } });
    assert_eq!(
        session.call("run_command", run).await,
        json!({ "exit_code": 3, "stdout": "in", "stderr": "ab\n" })
    );

    let long = session.call("run_command", json!({ "sandbox": "work", "command": "seq 100000" })).await;
    let stdout = long["stdout"].as_str().unwrap();
    assert!(stdout.starts_with("1\n") && stdout.ends_with("100000\n") && stdout.len() < 25_000);
    assert!(stdout.contains("bytes omitted") && long["notes"].to_string().contains("truncated"));

    let slow = json!({ "sandbox": "work", "command": "sleep 600", "timeout_seconds": 1 });
    assert!(session.call("run_command", slow).await["notes"].to_string().contains("timeout of 1 s"));
}

async fn files_keep_their_bytes(session: &mut Session) {
    let binary = json!({ "sandbox": "work", "path": "a/b", "content": "AP+A\n", "encoding": "base64" });
    assert_eq!(session.call("write_file", binary).await["size_bytes"], 3);
    let read = session.call("read_file", json!({ "sandbox": "work", "path": "a/b" })).await;
    assert_eq!(read, json!({ "content": "AP+A", "encoding": "base64", "size_bytes": 3 }));

    for content in ["a€", "b"] {
        let append = json!({ "sandbox": "work", "path": "text", "content": content, "append": true });
        session.call("write_file", append).await;
    }
    // A part ends before a character that it would split.
    let first = session.call("read_file", json!({ "sandbox": "work", "path": "text", "max_bytes": 3 })).await;
    assert_eq!(first, json!({ "content": "a", "encoding": "utf8", "size_bytes": 5, "next_offset": 1 }));
    let rest = session.call("read_file", json!({ "sandbox": "work", "path": "text", "offset": 1 })).await;
    assert_eq!(rest, json!({ "content": "€b", "encoding": "utf8", "size_bytes": 5 }));
}

async fn a_cancelled_command_is_stopped(cluster: &Cluster, session: &mut Session) {
    let background = json!({ "sandbox": "work", "command": "sleep 601", "background": true });
    assert!(session.call("run_command", background).await["exit_code"].is_null());
    let arguments = json!({ "sandbox": "work", "command": "sleep 600", "timeout_seconds": 600 });
    let params = json!({ "name": "run_command", "arguments": arguments });
    session.send(json!({ "id": "slow", "method": "tools/call", "params": params })).await;
    wait_processes(cluster, 2).await;
    session.send(json!({ "method": "notifications/cancelled", "params": { "requestId": "slow" } })).await;
    wait_processes(cluster, 1).await;

    // The long timeout has postponed the expiry.
    let listed = session.call("list_sandboxes", json!({})).await;
    assert!(listed["sandboxes"][0]["expires_in_seconds"].as_i64().unwrap() > 3_600, "{listed}");
}

async fn wait_processes(cluster: &Cluster, count: usize) {
    eventually("the number of processes is as expected", || async {
        let target = v1::SandboxRef { namespace: "team".into(), name: "work".into(), ..Default::default() };
        let processes = cluster.client().list_processes(target).await.unwrap().processes;
        if processes.len() == count { Ok(()) } else { Err(format!("{processes:?}")) }
    })
    .await;
}

async fn bad_arguments_are_named(session: &mut Session) {
    for (tool, arguments, expected) in [
        ("create_sandbox", json!({ "namespace": "other" }), "`namespace`"),
        ("create_sandbox", json!({ "template": "missing" }), "list_templates"),
        ("create_sandbox", json!({ "name": "work" }), "omit `name`"),
        ("run_command", json!({ "sandbox": "work" }), "`command`"),
        ("run_command", json!({ "sandbox": "work", "command": ":", "timeout_seconds": 3_601 }), "3600"),
        ("read_file", json!({ "sandbox": "work", "path": "missing" }), "missing"),
        ("read_file", json!({ "sandbox": "work", "path": "text", "max_bytes": 1_048_577 }), "1048576"),
        (
            "write_file",
            json!({ "sandbox": "work", "path": "a", "content": "!", "encoding": "base64" }),
            "base64",
        ),
    ] {
        let error = session.try_call(tool, arguments).await.unwrap_err();
        assert!(error.contains(expected), "{tool}: {error}");
    }
}

async fn other_namespaces_are_out_of_reach(cluster: &Cluster, user: &mut Session) {
    let id = cluster.client().create(shell("theirs", "sleep 600")).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, v1::Phase::Running).await;
    // The server confines even a token that the cluster does not confine.
    let token = cluster.create_token("operator", v1::Role::Operator, "").await;
    let mut operator = Session::start(cluster, &token, "mcp --allow-host -n team").await;
    for session in [user, &mut operator] {
        assert!(!session.call("list_sandboxes", json!({})).await.to_string().contains("theirs"));
        for sandbox in ["theirs", "default/theirs", id.as_str()] {
            for (tool, arguments) in [
                ("run_command", json!({ "sandbox": sandbox, "command": "true" })),
                ("write_file", json!({ "sandbox": sandbox, "path": "a", "content": "" })),
                ("terminate_sandbox", json!({ "sandbox": sandbox })),
            ] {
                let error = session.try_call(tool, arguments).await.unwrap_err();
                assert!(error.contains("SANDBOX_NOT_FOUND") || error.contains("INVALID_ARGUMENT"), "{error}");
            }
        }
    }
    assert_eq!(get(&cluster.client(), &id).await.unwrap().unwrap().phase(), v1::Phase::Running);
}

async fn host_programs_need_the_grant(cluster: &Cluster) {
    let token = cluster.cli("token create plain --role user -n team").await;
    let mut session = Session::start(cluster, token.trim(), "mcp --template base").await;
    let error = session.try_call("create_sandbox", json!({})).await.unwrap_err();
    assert!(error.contains("`process`"), "{error}");
}
