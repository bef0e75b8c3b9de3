//! The server responds to every request, and reports the progress of slow ones.

use cluster_tests::{Cluster, ClusterOptions};
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::session::Session;

#[tokio::test(flavor = "multi_thread")]
async fn every_request_gets_a_response_and_a_slow_one_gets_progress() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let token = cluster.create_token("model", v1::Role::User, "team").await;
    cluster.cli("create work -n team --mode strong -- exec sleep 600").await;
    let mut session = Session::start(&cluster, &token, "mcp --allow-host").await;
    unreadable_requests_are_refused(&mut session).await;
    errors_do_not_repeat_values(&mut session).await;

    let arguments = json!({ "sandbox": "work", "command": "sleep 600", "stdin": null, "env": null });
    let params = json!({ "name": "run_command", "arguments": arguments, "_meta": { "progressToken": "p" } });
    session.send(json!({ "id": "slow", "method": "tools/call", "params": params })).await;
    let progress = session.receive().await;
    assert_eq!(progress["method"], "notifications/progress", "{progress}");
    assert_eq!(progress["params"]["progressToken"], "p");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_from_an_image_gets_a_command_that_all_agents_have() {
    for (version, expected) in [(10, "sleep"), (11, ":pause")] {
        let server_flags = vec![format!("--max-cluster-version={version}")];
        let agent_flags = vec!["--runtime=simulated".to_owned()];
        let options = ClusterOptions { nodes: 1, agents: 1, server_flags, agent_flags, ..Default::default() };
        let cluster = Cluster::start_with(options).await;
        let token = cluster.create_token("model", v1::Role::User, "team").await;
        let mut session = Session::start(&cluster, &token, "mcp --allow-host").await;
        session.call("create_sandbox", json!({ "image": "busybox" })).await;
        let listed =
            cluster.client_with_token(&token).list_all(v1::ListSandboxesRequest::default()).await.unwrap();
        assert_eq!(listed.sandboxes[0].command[0], expected);
    }
}

async fn unreadable_requests_are_refused(session: &mut Session) {
    let call = |value: &str| {
        format!(r#"{{"jsonrpc":"2.0","method":"tools/call","params":{{"id":1,"a":{value}}},"id":7}}"#)
    };
    let unknown = json!({ "jsonrpc": "2.0", "id": 7, "method": "m".repeat(100_000) });
    for (line, id, code, expected) in [
        (call(&format!("{}{}", "[".repeat(200), "]".repeat(200))), json!(7), -32700, "recursion limit"),
        (call(&format!(r#""\"}}{}""#, "a".repeat(16 << 20))), json!(7), -32600, "16 MiB"),
        (call(r#""\ud83d""#), json!(7), -32700, "JSON"),
        (call("1"), json!(7), -32602, "tools/call"),
        (unknown.to_string(), json!(7), -32601, "mmm"),
        (r#"{"id":"x","method":"ping"}"#.to_owned(), json!("x"), -32600, "`jsonrpc`"),
        (r#"{"jsonrpc":"2.0","id":1.5,"method":"ping"}"#.to_owned(), Value::Null, -32600, "`id`"),
        (format!("[{}]", call("1")), Value::Null, -32600, "Batches"),
        ("hello".to_owned(), Value::Null, -32700, "JSON"),
    ] {
        // Neither of these needs a response.
        session.send_line(r#"{"method":"notifications/x","params":{"a":"\ud83d"}}"#).await;
        session.send_line(" \r").await;
        session.send_line(&line).await;
        let response = session.receive().await;
        assert_eq!((&response["id"], &response["error"]["code"]), (&id, &json!(code)), "{response}");
        let message = response["error"]["message"].as_str().unwrap();
        assert!(message.contains(expected) && message.len() < 2_000, "{message}");
    }
}

async fn errors_do_not_repeat_values(session: &mut Session) {
    // Models sometimes send the arguments as a string.
    let params = json!({ "name": "create_sandbox", "arguments": r#"{"env":{"PIN":"31337"}}"# });
    session.send(json!({ "id": "text", "method": "tools/call", "params": params })).await;
    let error = session.receive().await["error"].to_string();
    assert!(error.contains("expected a map") && !error.contains("31337"), "{error}");

    for (arguments, expected) in [
        (json!({ "env": "KEY=31337" }), "`env` must be an object of strings"),
        (json!({ "env": { "PIN": 31_337 } }), "`env` must be an object of strings"),
        (json!({ "a".repeat(100_000): 1 }), "unknown field"),
    ] {
        let error = session.try_call("create_sandbox", arguments).await.unwrap_err();
        assert!(error.contains(expected) && !error.contains("31337") && error.len() < 2_000, "{error}");
    }
}
