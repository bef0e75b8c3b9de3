//! An MCP client that speaks JSON-RPC over the pipes of `sandkeeper mcp`.

use std::process::Stdio;

use cluster_tests::{Cluster, LONG};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

pub struct Session {
    child: Child,
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
    last_id: u64,
}

impl Session {
    /// Starts a server with these arguments, and completes the handshake.
    pub async fn start(cluster: &Cluster, token: &str, line: &str) -> Self {
        let mut command = cluster.command(line);
        command.env("SANDKEEPER_TOKEN", token).env("RUST_LOG", "trace");
        Self::with_command(command).await
    }

    /// Starts a server, and completes the handshake.
    pub async fn with_command(command: std::process::Command) -> Self {
        let mut command = Command::from(command);
        command.kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut session = Self { child, stdin, stdout: BufReader::new(stdout).lines(), last_id: 0 };
        let client = json!({ "name": "test", "version": "1" });
        let hello = json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client });
        assert_eq!(session.request("initialize", hello).await["serverInfo"]["name"], "sandkeeper");
        session.send(json!({ "method": "notifications/initialized" })).await;
        session
    }

    pub async fn send(&mut self, mut message: Value) {
        message["jsonrpc"] = "2.0".into();
        self.send_line(&message.to_string()).await;
    }

    pub async fn send_line(&mut self, line: &str) {
        self.stdin.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    /// Returns the next message. Every line of standard output must be JSON.
    pub async fn receive(&mut self) -> Value {
        let line = timeout(LONG, self.stdout.next_line()).await.unwrap().unwrap().expect("a message");
        serde_json::from_str(&line).unwrap()
    }

    /// Returns the result of a request.
    pub async fn request(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        self.send(json!({ "id": self.last_id, "method": method, "params": params })).await;
        loop {
            let mut response = self.receive().await;
            if response["id"] == self.last_id {
                assert!(response["error"].is_null(), "{response}");
                return response["result"].take();
            }
        }
    }

    /// Returns the structured result of a tool, or the text of its error.
    pub async fn try_call(&mut self, tool: &str, arguments: Value) -> Result<Value, String> {
        let mut result = self.request("tools/call", json!({ "name": tool, "arguments": arguments })).await;
        if result["isError"] == true {
            return Err(result["content"][0]["text"].as_str().unwrap().to_owned());
        }
        Ok(result["structuredContent"].take())
    }

    pub async fn call(&mut self, tool: &str, arguments: Value) -> Value {
        self.try_call(tool, arguments).await.unwrap()
    }

    /// Closes standard input, and asserts that the server exits with 0.
    pub async fn close(mut self) {
        drop(self.stdin);
        assert!(timeout(LONG, self.child.wait()).await.unwrap().unwrap().success());
    }
}
