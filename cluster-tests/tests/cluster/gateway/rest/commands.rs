//! What happens inside a sandbox: logs, commands, processes and files.

use cluster_tests::{Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use super::super::harness::{Gateways, Http, Reply};
use super::{Stream, column, create, wait_phase};

const EXEC: &str = "/v1/sandboxes/web/exec";
const PROCESSES: &str = "/v1/sandboxes/web/processes";

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_files_work_inside_a_sandbox() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    create(&http, "web").await;
    logs_and_exits(&http).await;
    commands(&http).await;
    processes(&http).await;
    files(&http).await;
    assert!(http.get("/v1/sandboxes/web/stats").await.json(200)["time"].is_string());
    preview(&http, &gateways.domain(0)).await;
}

fn shell(script: &str) -> Value {
    json!(["sh", "-c", script])
}

async fn logs_and_exits(http: &Http) {
    let script = "echo one; until [ -e go ]; do sleep 0.05; done; echo two";
    for (name, script) in [("done", script), ("broken", "exit 3")] {
        http.post("/v1/sandboxes", &json!({"name": name, "command": shell(script)})).await.json(201);
    }
    wait_phase(http, "done", "running").await;
    let mut log = Stream::open(http.request("GET", "/v1/sandboxes/done/logs?follow=true")).await;
    assert_eq!(log.until("\n").await.unwrap(), "one");
    // The sandbox may exit before it confirms the write.
    Reply::to(http.request("PUT", "/v1/sandboxes/done/files?path=go")).await;
    assert_eq!(log.until("\n").await.unwrap(), "two");
    assert_eq!(log.until("\n").await, None);
    for (name, phase, code) in [("done", "exited", 0), ("broken", "failed", 3)] {
        assert_eq!(wait_phase(http, name, phase).await["exit_code"], code);
        let list = http.get(&format!("/v1/sandboxes?phase={phase}")).await.json(200);
        assert_eq!(column(&list["sandboxes"], "name"), [name]);
    }
    let tail = http.get("/v1/sandboxes/done/logs?tail_lines=1").await;
    assert_eq!((tail.text.as_str(), tail.header("content-type")), ("two\n", "text/plain; charset=utf-8"));
}

async fn commands(http: &Http) {
    let request = json!({"command": shell("cat; echo $A >&2; exit 7"), "stdin": "é", "envs": {"A": "b"}});
    let result = http.post(EXEC, &request).await.json(200);
    assert_eq!(json!([result["exit_code"], result["stdout"], result["stderr"]]), json!([7, "é", "b\n"]));
    let request = json!({"command": ["cat"], "stdin": "AP8=", "encoding": "base64"});
    assert_eq!(http.post(EXEC, &request).await.json(200)["stdout"], "AP8=");
    // The input exceeds the window, so it has to be written while the output is read.
    let request = json!({"command": ["cat"], "stdin": "x".repeat(3 << 19), "output_limit": 3});
    let result = http.post(EXEC, &request).await.json(200);
    assert_eq!(
        json!([result["exit_code"], result["stdout"], result["stdout_truncated"]]),
        json!([0, "xxx", true])
    );
    let result = http.post(EXEC, &json!({"command": ["sleep", "600"], "timeout": 0.1})).await.json(200);
    assert_eq!(result["usage"]["limit"], "timeout");
    assert_eq!(http.post(EXEC, &json!({"command": []})).await.json(400)["field"], "command");
    assert_eq!(
        http.post(EXEC, &json!({"command": ["no-such"]})).await.json(409)["reason"],
        "PROGRAM_NOT_FOUND"
    );

    let stream = |script| {
        Stream::open(http.json_request(
            "POST",
            "/v1/sandboxes/web/exec/stream",
            &json!({"command": shell(script)}),
        ))
    };
    let mut short = stream("echo a >&2; exit 2").await;
    let (output, exit) = (short.event().await, short.event().await);
    assert_eq!(
        json!([output.event, output.data, exit.event, exit.data["exit_code"]]),
        json!(["stderr", {"data": "a\n"}, "exit", 2])
    );
    let mut endless = stream("echo a; exec sleep 600").await;
    assert_eq!(endless.event().await.event, "stdout");
    drop(endless);
    eventually("the command has ended with its request", || async {
        let list = http.get(PROCESSES).await.json(200);
        if list["processes"] == json!([]) { Ok(()) } else { Err(list.to_string()) }
    })
    .await;
}

async fn processes(http: &Http) {
    let request = json!({"name": "server", "command": shell("echo hello; exec sleep 600")});
    let id = http.post(PROCESSES, &request).await.json(201)["id"].clone();
    assert_eq!(http.post(PROCESSES, &request).await.json(409)["reason"], "EXISTS_IN_SANDBOX");
    let output = || http.request("GET", "/v1/sandboxes/web/processes/server/output");
    let first = Stream::open(output()).await.event().await;
    assert_eq!(first.data["data"], "hello\n");
    let mut resumed = Stream::open(output().header("Last-Event-ID", first.id)).await;
    let list = http.get(PROCESSES).await.json(200);
    assert_eq!(json!([list["processes"][0]["id"], list["processes"][0]["exit_code"]]), json!([id, null]));
    http.post(&format!("{PROCESSES}/{id}/signal"), &json!({"signal": 9})).await.json(200);
    assert_eq!(resumed.event().await.data["exit_code"], 137);

    let size = |rows| json!({"rows": rows, "columns": 80});
    let script = r#"read code; [ "$(stty size)" = "30 80" ] && exit $code"#;
    http.post(PROCESSES, &json!({"name": "tty", "command": shell(script), "terminal": size(24)}))
        .await
        .json(201);
    let (input, body) = (format!("{PROCESSES}/tty/input"), json!({"data": "7\n", "terminal": size(30)}));
    http.post(&input, &body).await.json(204);
    let output = http.get(&format!("{PROCESSES}/tty/output")).await.text;
    assert!(output.contains(r#""exit_code":7"#), "{output}");
    assert_eq!(http.post(&input, &body).await.json(409)["reason"], "INVALID_OPERATION");
}

async fn files(http: &Http) {
    let files = |rest: &str| format!("/v1/sandboxes/web/files{rest}");
    let put =
        |query: &str, content: &str| Reply::to(http.request("PUT", &files(query)).body(content.to_owned()));
    let content = "0123456789".repeat(300_000);
    assert_eq!(put("?path=a/big", &content).await.json(404)["reason"], "NOT_FOUND_IN_SANDBOX");
    assert_eq!(put("?path=a/big&parents=true&mode=600", &content).await.json(200)["mode"], "0600");
    assert_eq!(put("?path=a/big&append=true", "!").await.json(200)["size_bytes"], 3_000_001);
    assert_eq!(put("?path=a/big&mode=rw", "").await.json(400)["field"], "mode");
    assert!(http.get(&files("?path=a/big")).await.text == content + "!");
    assert_eq!(http.post(&files("/mkdir"), &json!({"path": "a/b"})).await.json(200)["type"], "directory");
    http.post(&files("/move"), &json!({"path": "a/big", "destination": "a/b/moved"})).await.json(200);
    assert_eq!(http.get(&files("/stat?path=a/b/moved")).await.json(200)["type"], "file");
    assert_eq!(
        column(&http.get(&files("/list?path=a&depth=2")).await.json(200)["files"], "name"),
        ["b", "moved"]
    );
    http.delete(&files("?path=a")).await.json(409);
    http.delete(&files("?path=a&recursive=true")).await.json(204);
    http.get(&files("/stat?path=a")).await.json(404);
}

async fn preview(http: &Http, domain: &str) {
    let id = http.get("/v1/sandboxes/web").await.json(200)["id"].as_str().unwrap().to_owned();
    let preview = http.post("/v1/sandboxes/web/preview", &json!({"port": 8000})).await.json(200);
    let token = preview["token"].as_str().unwrap();
    assert_eq!(preview["url"], format!("http://8000-{id}.{domain}/?sandkeeper_token={token}"));
    let reason = async |without: &str| {
        let headers = preview["headers"].as_object().unwrap().iter().filter(|(name, _)| *name != without);
        let request = http.without_token().request("GET", "/");
        let request =
            headers.fold(request, |request, (name, value)| request.header(name, value.as_str().unwrap()));
        Reply::to(request).await.text
    };
    // The token is accepted, but the sandbox has no such port.
    assert!(reason("e2b-traffic-access-token").await.contains("PREVIEW_PRIVATE"));
    assert!(reason("").await.contains("DENIED_IN_SANDBOX"));
    assert_eq!(
        http.post("/v1/sandboxes/web/preview", &json!({"port": 49983})).await.json(400)["field"],
        "port"
    );
}
