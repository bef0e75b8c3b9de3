//! The REST API under `/v1`.

mod cluster;
mod commands;
mod events;
mod images;
mod objects;
mod openapi;
mod pages;
mod quotas;
mod untrusted_text;

use std::collections::BTreeMap;

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, eventually};
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

use super::harness::{Http, Reply};

/// A cluster whose agents run nothing.
async fn simulated(nodes: usize, slots: u64) -> Cluster {
    let (agent_flags, volumes) = (vec!["--runtime=simulated".to_owned()], Some(VolumeOptions::default()));
    Cluster::start_with(ClusterOptions {
        nodes,
        agents: 1,
        slots,
        agent_flags,
        volumes,
        ..Default::default()
    })
    .await
}

/// Creates a running sandbox.
async fn create(http: &Http, name: &str) -> Value {
    http.post("/v1/sandboxes", &json!({"name": name, "command": ["sleep", "600"], "mode": "strong"}))
        .await
        .json(201)
}

async fn wait_phase(http: &Http, name: &str, phase: &str) -> Value {
    eventually(&format!("{name} is {phase}"), || async {
        let sandbox = http.get(&format!("/v1/sandboxes/{name}")).await.json(200);
        if sandbox["phase"] == phase { Ok(sandbox) } else { Err(sandbox.to_string()) }
    })
    .await
}

async fn with_key(http: &Http, key: &str, method: &str, path: &str, body: &Value) -> Reply {
    Reply::to(http.json_request(method, path, body).header("Idempotency-Key", key)).await
}

/// One field of each element of a list.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|element| element[field].as_str().unwrap()).collect()
}

/// A streamed response.
struct Stream {
    response: Response,
    buffer: Vec<u8>,
}

/// A server-sent event. Absent fields are empty or null.
#[derive(Debug)]
struct Message {
    id: String,
    event: String,
    data: Value,
}

impl Stream {
    async fn open(request: RequestBuilder) -> Self {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200, "{:?}", response.text().await);
        Self { response, buffer: Vec::new() }
    }

    /// The text before the next `end`, or None at the end of the stream.
    async fn until(&mut self, end: &str) -> Option<String> {
        loop {
            if let Some(at) = self.buffer.windows(end.len()).position(|window| window == end.as_bytes()) {
                let rest = self.buffer.split_off(at + end.len());
                self.buffer.truncate(at);
                return Some(String::from_utf8(std::mem::replace(&mut self.buffer, rest)).unwrap());
            }
            self.buffer.extend_from_slice(&self.response.chunk().await.unwrap()?);
        }
    }

    async fn message(&mut self) -> Option<Message> {
        let block = self.until("\n\n").await?;
        let fields: BTreeMap<_, _> = block.lines().filter_map(|line| line.split_once(": ")).collect();
        let text = |name: &str| fields.get(name).copied().unwrap_or_default().to_owned();
        let data = fields.get("data").map_or(Value::Null, |data| serde_json::from_str(data).unwrap());
        Some(Message { id: text("id"), event: text("event"), data })
    }

    /// The next message that has data.
    async fn event(&mut self) -> Message {
        loop {
            let message = self.message().await.expect("the stream continues");
            if !message.data.is_null() {
                return message;
            }
        }
    }
}
