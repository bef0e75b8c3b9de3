//! What a gateway issues ends with the cluster token that obtained it.

use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, run_command};
use reqwest::RequestBuilder;
use sandkeeper_client::{Code, v1};
use sandkeeper_statemachine::TokenProof;
use serde_json::json;
use test_ports::Ports;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::harness::{Gateways, Http, Reply};

const ENVD_PORT: u16 = 49983;

/// Responds to each request with a body that never ends, or to an upgrade with an echo.
async fn serve_endless_responses(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await?);
            }
            if String::from_utf8_lossy(&head).contains("websocket") {
                stream
                    .write_all(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
                    .await?;
                let (mut reader, mut writer) = stream.split();
                return copy(&mut reader, &mut writer).await;
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n").await?;
            copy(&mut stream, &mut sink()).await
        });
    }
}

/// The signature of a download URL, as E2B's SDKs compute it.
pub async fn signature(path: &str, token: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-c", "printf %s \"$0\" | sha256sum", &format!("{path}:read::{token}")]);
    let hex = run_command(command).await.stdout;
    let digest: Vec<_> = (0..32).map(|at| u8::from_str_radix(&hex[2 * at..][..2], 16).unwrap()).collect();
    format!("v1_{}", STANDARD_NO_PAD.encode(digest).replace('+', "%2B"))
}

/// A sandbox with a server and a file, and a volume.
pub struct Targets {
    pub gateways: Gateways,
    id: String,
    pub port: u16,
    file: String,
    volume: String,
    _ports: Ports,
}

/// A request with an issued credential, and its status while that is valid and afterwards.
pub struct Use {
    pub what: &'static str,
    pub request: RequestBuilder,
    pub valid: u16,
    pub revoked: u16,
}

impl Use {
    pub async fn status(&self) -> u16 {
        self.request.try_clone().unwrap().send().await.unwrap().status().as_u16()
    }
}

impl Targets {
    pub async fn create(cluster: &Cluster, gateways: Gateways) -> Self {
        let ports = Ports::take(1);
        let port = ports.socket(0).port();
        cluster.cli(&format!("create web --port {port} --mode strong -- exec sleep 600")).await;
        tokio::spawn(serve_endless_responses(TcpListener::bind(ports.socket(0)).await.unwrap()));
        let http = gateways.http(0);
        let id = http.get("/v1/sandboxes/web").await.json(200)["id"].as_str().unwrap().to_owned();
        let volume = http.post("/volumes", &json!({"name": "data"})).await.json(201);
        let volume = volume["volumeID"].as_str().unwrap().to_owned();
        let file = cluster.folder().join("note").display().to_string();
        std::fs::write(&file, "note").unwrap();
        Self { gateways, id, port, file, volume, _ports: ports }
    }

    pub fn request(&self, method: &str, port: u16, path: &str) -> RequestBuilder {
        let host = format!("{port}-{}.{}", self.id, self.gateways.domain(1));
        Http::new(&self.gateways.url(1)).request(method, path).header("host", host)
    }

    /// Obtains each kind of credential from the first gateway, for use at the second. The first two uses are endless.
    pub async fn obtain(&self, token: &str) -> Vec<Use> {
        let (http, Self { port, file, volume, .. }) = (self.gateways.http(0).with_token(token), self);
        let sandbox = http.post(&format!("/sandboxes/{}/connect", self.id), &json!({})).await.json(200);
        let [access, traffic] =
            ["envdAccessToken", "trafficAccessToken"].map(|name| sandbox[name].as_str().unwrap());
        let preview = http.post("/v1/sandboxes/web/preview", &json!({"port": port})).await.json(200);
        let link = format!("/?sandkeeper_token={}", preview["token"].as_str().unwrap());
        let exchanged = Reply::to(self.request("GET", *port, &link)).await;
        let cookie = exchanged.header("set-cookie").split(';').next().unwrap();
        let volume_token = http.get(&format!("/volumes/{volume}")).await.json(200)["token"].take();
        let volumes = self.gateways.http(1).with_token(volume_token.as_str().unwrap());

        let start = json!({"process": {"cmd": "sleep", "args": ["600"]}}).to_string();
        let start = [&[0][..], &u32::try_from(start.len()).unwrap().to_be_bytes(), start.as_bytes()].concat();
        let envd =
            |method, path: &str| self.request(method, ENVD_PORT, path).header("x-access-token", access);
        let command =
            envd("POST", "/process.Process/Start").header("content-type", "application/connect+json");
        let signed = format!("/files?path={file}&signature={}", signature(file, access).await);
        let page = || self.request("GET", *port, "/");
        [
            // A Connect stream has its error in the body.
            ("command", command.body(start), 200, 200),
            ("traffic token", page().header("e2b-traffic-access-token", traffic), 200, 403),
            ("access token at a preview", page().header("x-access-token", access), 200, 403),
            ("cookie", page().header("cookie", cookie), 200, 403),
            ("link", self.request("GET", *port, &link), 303, 403),
            ("file", envd("GET", &format!("/files?path={file}")), 200, 401),
            ("signed URL", self.request("GET", ENVD_PORT, &signed), 200, 401),
            // The cluster has no template that could mount the volume.
            ("volume", volumes.request("GET", &format!("/volumecontent/{volume}/dir?path=/")), 409, 401),
        ]
        .map(|(what, request, valid, revoked)| Use { what, request, valid, revoked })
        .into()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn issued_credentials_and_their_streams_end_with_the_token_that_obtained_them() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let targets = Targets::create(&cluster, Gateways::start(&cluster, 2).await).await;
    let port = targets.port;

    let ended = targets.obtain(&cluster.create_token("leaver", v1::Role::User, "default").await).await;
    let kept = targets.obtain(&cluster.create_token("operator", v1::Role::Operator, "").await).await;
    for one in &ended {
        assert_eq!(one.status().await, one.valid, "{}", one.what);
    }
    let mut streams = Vec::new();
    for one in &ended[..2] {
        let mut response = one.request.try_clone().unwrap().timeout(2 * LONG).send().await.unwrap();
        assert!(response.chunk().await.unwrap().is_some(), "{}", one.what);
        streams.push((one.what, response));
    }

    cluster.revoke_token("leaver").await;
    // A new token of the same name revives nothing.
    cluster.create_token("leaver", v1::Role::User, "default").await;
    for (what, response) in streams {
        assert!(timeout(LONG, response.bytes()).await.is_ok(), "the stream of the {what} is still open");
    }
    let command = Reply::to(ended[0].request.try_clone().unwrap()).await;
    assert!(command.text.contains("unauthenticated"), "{command:?}");
    for one in &ended {
        eventually(&format!("the {} is rejected", one.what), || async {
            let status = one.status().await;
            if status == one.revoked { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
    for one in &kept {
        assert_eq!(one.status().await, one.valid, "{}", one.what);
    }

    // A stale cookie does not close a public port.
    cluster.cli(&format!("update web --public-port {port}")).await;
    let cookie = ended.iter().find(|one| one.what == "cookie").unwrap();
    eventually("the port is public", || async {
        let status = cookie.status().await;
        if status == 200 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_depends_on_a_token_fails_once_that_has_expired() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
    let gateway = cluster.client_with_token(&cluster.create_token("edge", v1::Role::Gateway, "").await);
    for (name, ttl, code) in
        [("long", LONG * 60, None), ("brief", Duration::from_nanos(1), Some(Code::Unauthenticated))]
    {
        let (role, ttl) = (v1::Role::Operator.into(), ttl.try_into().ok());
        let request = v1::CreateTokenRequest { name: name.to_owned(), role, ttl, ..Default::default() };
        let id = TokenProof::of(&cluster.client().create_token(request).await.unwrap().token).token_id();
        let result = gateway.with_acting_token(&id.to_string()).unwrap().who_am_i().await;
        assert_eq!(result.err().and_then(|error| error.code()), code, "{name}");
    }
}
