//! The process service of E2B's SDKs, where the SDKs cannot provoke or observe the case.

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually};
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

use super::harness::{Gateways, Http, Reply};

/// The process service of one sandbox, at one gateway.
#[derive(Clone)]
pub struct Envd {
    http: Http,
    pub sandbox_id: String,
    token: String,
}

impl Envd {
    /// Creates a sandbox from a template.
    pub async fn create(http: Http, template: &str) -> Self {
        let created = http.post("/v2/sandboxes", &json!({ "templateID": template, "timeout": 600 })).await;
        let text = |field| created.json(201)[field].as_str().unwrap().to_owned();
        Self { http: http.without_token(), sandbox_id: text("sandboxID"), token: text("envdAccessToken") }
    }

    fn request(&self, method: &str, content_type: &str) -> RequestBuilder {
        let request = self.http.request("POST", &format!("/process.Process/{method}"));
        // The SDKs ask for 50 s. Only streams of Connect are checked for keepalives.
        let seconds = if method == "Connect" { "1" } else { "50" };
        let request = request.header("content-type", content_type).header("keepalive-ping-interval", seconds);
        request.header("e2b-sandbox-id", &self.sandbox_id).header("x-access-token", &self.token)
    }

    pub async fn unary(&self, method: &str, message: &Value) -> Reply {
        Reply::to(self.request(method, "application/json").body(message.to_string())).await
    }

    pub async fn stream(&self, method: &str, messages: &[Value]) -> Messages {
        let mut body = Vec::new();
        for text in messages.iter().map(Value::to_string) {
            body.extend([&[0][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat());
        }
        // The timeout covers the whole stream, which may stay open while a thousand others start.
        let request = self.request(method, "application/connect+json").timeout(10 * LONG);
        let response = request.body(body).send().await.unwrap();
        assert_eq!(response.status(), 200);
        Messages { response, buffer: Vec::new() }
    }

    /// Starts a script, and returns its selector and its further events.
    pub async fn start(&self, script: &str) -> (Value, Messages) {
        let request = json!({ "process": { "cmd": "sh", "args": ["-c", script] } });
        let mut events = self.stream("Start", &[request]).await;
        (events.event().await["start"].take(), events)
    }

    async fn connect(&self, process: &Value) -> Messages {
        let mut events = self.stream("Connect", &[json!({ "process": process })]).await;
        assert_eq!(events.event().await["start"], *process);
        events
    }

    async fn send(&self, process: &Value, base64: &str) -> Reply {
        self.unary("SendInput", &json!({ "process": process, "input": { "stdin": base64 } })).await
    }
}

/// The messages of a streamed response.
pub struct Messages {
    response: Response,
    buffer: Vec<u8>,
}

impl Messages {
    async fn message(&mut self) -> Value {
        loop {
            if let Some(&[_, length @ ..]) = self.buffer.first_chunk::<5>()
                && let Some(text) = self.buffer[5..].get(..u32::from_be_bytes(length) as usize)
            {
                let (message, end) = (serde_json::from_slice(text).unwrap(), 5 + text.len());
                self.buffer.drain(..end);
                return message;
            }
            self.buffer.extend(self.response.chunk().await.unwrap().expect("the stream has a last message"));
        }
    }

    /// The next event that is not a keepalive.
    pub async fn event(&mut self) -> Value {
        loop {
            let mut message = self.message().await;
            assert!(message["event"].is_object(), "{message}");
            if message["event"]["keepalive"].is_null() {
                return message["event"].take();
            }
        }
    }

    /// Skips all events, and returns the error that ends the stream, or null.
    pub async fn error(mut self) -> Value {
        loop {
            let mut message = self.message().await;
            if message["event"].is_null() {
                return message["error"].take();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_survive_failures_and_never_lose_output_silently() {
    let options = ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    cluster.cli("template create plain -- exec sleep 600").await;
    let mut gateways = Gateways::start(&cluster, 2).await;
    let first = Envd::create(gateways.http(0), "plain").await;
    let second = Envd { http: gateways.http(1).without_token(), ..first.clone() };

    let (cat, _started) = first.start("cat").await;
    gateways.kill(0);
    let mut events = second.connect(&cat).await;
    assert_eq!(events.message().await, json!({ "event": { "keepalive": {} } }));
    second.send(&cat, "b25l").await.json(200);
    assert_eq!(events.event().await, json!({ "data": { "stdout": "b25l" } }));

    cluster.kill_agent(0);
    cluster.start_agent(0);
    wait_for_commands(&second, 1).await;
    let input = [json!({ "start": { "process": cat } }), json!({ "data": { "input": { "stdin": "dHdv" } } })];
    assert_eq!(second.stream("StreamInput", &input[1..]).await.error().await["code"], "invalid_argument");
    assert_eq!(second.stream("StreamInput", &input).await.message().await, json!({}));
    assert_eq!(events.event().await, json!({ "data": { "stdout": "dHdv" } }), "no gap and no repetition");

    let stranger = Envd { token: Envd::create(gateways.http(1), "plain").await.token, ..second.clone() };
    assert_eq!(stranger.send(&cat, "").await.json(401)["code"], "unauthenticated");
    assert!(second.send(&cat, "?").await.json(400)["message"].as_str().unwrap().starts_with("input.stdin"));
    second.unary("SendSignal", &json!({ "process": cat, "signal": "SIGNAL_SIGTERM" })).await.json(200);
    assert_eq!(events.event().await["end"]["exitCode"], -1);
    assert_eq!(events.error().await, Value::Null);

    let (flood, started) = second.start("read go; head -c 100000000 /dev/zero").await;
    drop(started);
    let stalled = second.connect(&flood).await;
    second.send(&flood, "Cg==").await.json(200);
    wait_for_commands(&second, 0).await;
    assert_eq!(stalled.error().await["code"], "data_loss");
}

async fn wait_for_commands(envd: &Envd, count: usize) {
    eventually("the commands are listed", || async {
        let reply = envd.unary("List", &json!({})).await;
        let is_right = reply.status == 200 && reply.json(200)["processes"].as_array().unwrap().len() == count;
        is_right.then_some(()).ok_or(reply.text)
    })
    .await;
}
