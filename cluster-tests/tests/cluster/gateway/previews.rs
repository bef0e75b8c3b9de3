//! Previews: with raw sockets on both sides, and with real HTTP and WebSocket clients (`gateway/python/test_previews.py`).

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Cut, LONG, eventually};
use sandkeeper_client::v1;
use serde_json::json;
use test_ports::Ports;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::harness::{Gateways, Reply, Scripts};
use super::server::{head, rest, send, status};
use crate::restore::{back_up, lose_everything_and_restore};

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";

/// A sandbox on the host's network, for whose server the test stands in.
struct Site {
    cluster: Cluster,
    gateways: Gateways,
    server: TcpListener,
    host: String,
    token: String,
    _ports: Ports,
}

impl Site {
    async fn start(gateway_flags: &[&str], sandbox_flags: &str) -> Self {
        let options = ClusterOptions { nodes: 1, agents: 1, proxies: true, ..ClusterOptions::default() };
        let cluster = Cluster::start_with(options).await;
        let mut gateways = Gateways::prepare(&cluster, 1).await;
        gateways.flags[0].extend(gateway_flags.iter().map(ToString::to_string));
        gateways.restart(0).await;
        let ports = Ports::take(1);
        let port = ports.socket(0).port();
        cluster
            .cli(&format!(
                "create web --mode strong --grace 0s --port {port} {sandbox_flags} -- exec sleep 600"
            ))
            .await;
        let preview =
            gateways.http(0).post("/v1/sandboxes/web/preview", &json!({ "port": port })).await.json(200);
        let host = preview["url"].as_str().unwrap().split('/').nth(2).unwrap().to_owned();
        let token = preview["token"].as_str().unwrap().to_owned();
        let server = TcpListener::bind(ports.socket(0)).await.unwrap();
        Self { cluster, gateways, server, host, token, _ports: ports }
    }

    async fn accept(&self) -> TcpStream {
        timeout(LONG, self.server.accept()).await.unwrap().unwrap().0
    }

    async fn request(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> Reply {
        let request = self.gateways.http(0).without_token().request(method, path).header("host", &self.host);
        Reply::to(headers.iter().fold(request, |request, (name, value)| request.header(*name, *value))).await
    }

    /// Sends a GET that must reach the server. That sends `response` as soon as it has accepted.
    async fn exchange(&self, path: &str, headers: &[(&str, &str)], response: &str) -> Reply {
        let serve = async {
            let mut socket = self.accept().await;
            // The gateway stops reading a response that it rejects.
            let _ = socket.write_all(response.as_bytes()).await;
            head(&mut socket).await;
        };
        tokio::join!(self.request("GET", path, headers), serve).0
    }

    /// Returns both ends of a new WebSocket, and the request that the server got.
    async fn websocket(&self, headers: &str) -> (TcpStream, TcpStream, String) {
        const UPGRADE: &str = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n";
        let Self { host, token, .. } = self;
        let request =
            format!("GET /?sandkeeper_token={token} HTTP/1.1\r\nHost: {host}\r\n{UPGRADE}{headers}\r\n");
        let mut client = send(self.gateways.address(0), &request).await;
        let mut server = self.accept().await;
        let request = head(&mut server).await;
        server
            .write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n").as_bytes())
            .await
            .unwrap();
        assert_eq!(status(&mut client).await, "101");
        (client, server, request)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_accepts_what_ordinary_servers_and_clients_send() {
    let site = Site::start(&[], "--label a=b").await;
    let token = [("e2b-traffic-access-token", site.token.as_str())];
    let with = |lines: &str| OK.replacen("\r\n", &format!("\r\n{lines}\r\n"), 1);
    for response in [
        OK.to_owned(),
        "HTTP/1.0 200 OK\n\nok".to_owned(),
        OK.replace("200 OK", "200"),
        OK.replace("Length: 2", "Length: 2, 2"),
        format!("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n{OK}"),
        with("Spaced : 1"),
        with("Folded: a\r\n b"),
        with("a line without a colon"),
        with(&format!("Content-Security-Policy: {}", "a".repeat(200_000))),
    ] {
        let reply = site.exchange("/", &token, &response).await;
        assert_eq!((reply.status, reply.text.as_str()), (200, "ok"), "{response:.200}");
    }
    let too_many = site.exchange("/", &token, &with("A: 1\r\n".repeat(1_100).trim_end())).await;
    assert!(too_many.status == 502 && too_many.text.contains("1024 lines"), "{too_many:?}");

    let own = site.exchange("/", &token, "HTTP/1.1 431 Too Large\r\nContent-Length: 0\r\n\r\n").await;
    assert_eq!((own.status, own.text.as_str()), (431, ""));

    let many = "Set-Cookie: a=1\r\n".repeat(500);
    let request =
        format!("GET /?a=[1]|b HTTP/1.0\r\nHost: {}\r\nX-API-KEY: {}\r\n\r\n", site.host, site.token);
    let mut client = send(site.gateways.address(0), &request).await;
    let mut server = site.accept().await;
    assert!(head(&mut server).await.starts_with("GET /?a=[1]|b HTTP/1.1\r\n"));
    server.write_all(with(many.trim_end()).as_bytes()).await.unwrap();
    assert_eq!(head(&mut client).await.matches("Set-Cookie: a=1").count(), 500);

    let (.., request) =
        site.websocket(&format!("Sec-WebSocket-Key: k\r\n{}", "X-Many: 1\r\n".repeat(500))).await;
    assert!(
        request.contains("\r\nSec-WebSocket-Key: k\r\n") && request.contains("\r\nConnection: Upgrade\r\n")
    );
    assert_eq!(request.matches("X-Many").count(), 500);
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_preview_names_its_limit_and_still_serves_operators() {
    let site = Site::start(&["--preview-connections=4"], "--label a=b").await;
    let _open = [site.websocket("").await, site.websocket("").await, site.websocket("").await];
    let reply = site.request("GET", "/", &[("x-api-key", &site.token)]).await;
    assert_eq!(reply.json(429)["reason"], "TOO_MANY_CONNECTIONS");
    assert!(
        reply.text.contains("sandbox has reached its limit of 3")
            && reply.text.contains("preview_connections")
    );

    let port = site.server.local_addr().unwrap().port();
    site.cluster.cli(&format!("update web --public-port {port}")).await;
    eventually("the port is public", || async {
        let reply = site.request("GET", "/", &[]).await;
        if reply.status == 429 { Ok(()) } else { Err(reply.text) }
    })
    .await;
    let operator = site.cluster.create_token("operator", v1::Role::Operator, "").await;
    assert_eq!(site.exchange("/", &[("x-api-key", &operator)], OK).await.text, "ok");
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_and_abandoned_connections_free_their_slots() {
    let site = Site::start(&["--preview-connections=1"], "--label a=b").await;
    let begin = async |token: &str, response: &str| {
        let request = format!("GET / HTTP/1.1\r\nHost: {}\r\nX-API-KEY: {token}\r\n\r\n", site.host);
        let mut client = send(site.gateways.address(0), &request).await;
        let mut server = site.accept().await;
        head(&mut server).await;
        server.write_all(response.as_bytes()).await.unwrap();
        assert_eq!(status(&mut client).await, "200");
        (client, server)
    };
    let (_client, mut unused) = begin(&site.token, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
    // Another token cannot reuse that connection.
    let (client, mut quiet) = begin(&site.gateways.token, "HTTP/1.1 200 OK\r\n\r\n").await;
    assert_eq!(rest(&mut unused).await, "");
    drop(client);
    assert_eq!(rest(&mut quiet).await, "");
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_preview_outlasts_a_brief_network_outage_of_its_agent() {
    let site = Site::start(&[], "--label a=b").await;
    let (mut client, mut server, _) = site.websocket("").await;
    site.cluster.cut(0, Cut::Both);
    // The agent gives up its session after at most 6 s.
    sleep(Duration::from_millis(6_500)).await;
    site.cluster.cut(0, Cut::Nothing);
    server.write_all(b"still open").await.unwrap();
    drop(server);
    assert_eq!(rest(&mut client).await, "still open");
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_origins_embed_and_call_a_private_preview() {
    const LISTED: &str = "https://app.example.com";
    let site = Site::start(&[], &format!("--preview-origin {LISTED}:443 --label team=a")).await;
    let (link, cookie) =
        (format!("/?sandkeeper_token={}", site.token), format!("sandkeeper_preview={}", site.token));
    let call = |origin| [("origin", origin), ("sec-fetch-site", "cross-site"), ("cookie", cookie.as_str())];
    let frame = |page| {
        [
            ("referer", page),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-dest", "iframe"),
            ("cookie", cookie.as_str()),
        ]
    };
    let preflight = async |origin| {
        let asked =
            [("access-control-request-method", "PUT"), ("access-control-request-headers", "x-api-key")];
        site.request("OPTIONS", "/", &[("origin", origin), asked[0], asked[1]]).await
    };

    let allowed = preflight(LISTED).await;
    let allow = |what| allowed.header(&format!("access-control-allow-{what}"));
    assert_eq!(allowed.status, 204);
    assert_eq!(
        ["origin", "methods", "headers", "credentials"].map(allow),
        [LISTED, "PUT", "x-api-key", "true"]
    );
    for (path, headers) in [("/", &call(LISTED)[..]), (link.as_str(), &call(LISTED)[..2])] {
        let reply = site.exchange(path, headers, OK).await;
        assert_eq!(
            [&reply.text, reply.header("access-control-allow-origin"), reply.header("vary")],
            ["ok", LISTED, "Origin"]
        );
    }
    // The list is no credential.
    assert_eq!(site.request("GET", "/", &call(LISTED)[..2]).await.json(403)["reason"], "PREVIEW_PRIVATE");

    let page = frame("https://app.example.com/editor");
    let redirect = site.request("GET", &link, &page[..3]).await;
    assert!(redirect.header("set-cookie").ends_with("SameSite=None; Secure; Partitioned"), "{redirect:?}");
    assert_eq!(site.exchange("/", &page, OK).await.text, "ok");

    for other in ["https://app.example.com.example.net", "http://app.example.com", "null"] {
        let called = site.request("GET", "/", &call(other)).await;
        for reply in [called, site.request("GET", "/", &frame(other)).await, preflight(other).await] {
            assert_eq!((reply.status, reply.header("access-control-allow-origin")), (403, ""), "{other}");
        }
    }

    site.cluster.cli("update web --no-preview-origins").await;
    eventually("the origin is no longer listed", || async {
        let reply = preflight(LISTED).await;
        if reply.status == 403 { Ok(()) } else { Err(reply.text) }
    })
    .await;
    assert_eq!(
        site.gateways.http(0).get("/v1/sandboxes/web").await.json(200)["labels"],
        json!({"team": "a"})
    );
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_presents_a_local_host_only_on_request() {
    let site = Site::start(&[], "--label team=a").await;
    let own = format!("http://{}", site.host);
    let local = format!("localhost:{}", site.server.local_addr().unwrap().port());
    let sees = async |origin: &str, expected: [&str; 3]| {
        eventually("the server sees the headers", || async {
            let request = site.websocket(&format!("origin: {origin}\r\n")).await.2.to_lowercase();
            let value = |name| request.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            let seen = ["host: ", "origin: ", "x-forwarded-host: "].map(value);
            if seen == expected { Ok(()) } else { Err(request.clone()) }
        })
        .await;
    };
    sees(&own, [&site.host, &own, &site.host]).await;

    site.cluster.cli("update web --preview-host localhost:${PORT}").await;
    sees(&own, [&local, &format!("http://{local}"), &local]).await;
    sees("http://other.test", [&local, "http://other.test", &site.host]).await;
    sees(&format!("http://{local}"), [&local, "null", &site.host]).await;
    let created = format!("HTTP/1.1 201 Created\r\nLocation: http://{local}/a\r\nConnection: close\r\n\r\n");
    let reply = site.exchange("/", &[("x-api-key", &site.gateways.token)], &created).await;
    assert_eq!(reply.header("location"), format!("{own}/a"));

    assert_eq!(site.cluster.try_cli("update web --preview-host http://localhost").await.code, Some(2));
    let http = site.gateways.http(0);
    site.cluster.cli("update web --no-preview-host").await;
    sees(&own, [&site.host, &own, &site.host]).await;
    assert_eq!(http.get("/v1/sandboxes/web").await.json(200)["labels"], json!({"team": "a"}));
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_template_or_e2bs_option_sets_the_host_of_previews() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    cluster.cli("template create dev --grace 0s --preview-host localhost -- exec sleep 600").await;
    let http = gateways.http(0);
    let create = async |mask: Option<&str>| {
        http.post("/sandboxes", &json!({"templateID": "dev", "network": {"maskRequestHost": mask}})).await
    };
    for (mask, expected) in [(None, "localhost"), (Some("app.test:${PORT}"), "app.test:${PORT}")] {
        let created = create(mask).await.json(201);
        let found = http.get(&format!("/sandboxes/{}", created["sandboxID"].as_str().unwrap())).await;
        assert_eq!(found.json(200)["network"]["maskRequestHost"], expected);
    }
    let refused = create(Some("http://localhost")).await;
    assert!(refused.status == 400 && refused.text.contains("maskRequestHost"), "{refused:?}");
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_prints_the_link() {
    let mut site = Site::start(&[], "--label a=b").await;
    let port = site.server.local_addr().unwrap().port();
    let line = format!("preview web {port} --gateway {}", site.gateways.url(0));
    let token = site.gateways.token.clone();
    let link = site.cluster.cli_with_token(&token, &line).await;
    assert_eq!(link, format!("http://{}/?sandkeeper_token={}\n", site.host, site.token));

    let viewer = site.cluster.create_token("viewer", v1::Role::Viewer, "default").await;
    site.cluster.try_cli_with_token(&viewer, &line).await.failed_saying(&["do not allow it to enter"]);
    site.gateways.flags[0].clear();
    site.gateways.restart(0).await;
    site.cluster.try_cli_with_token(&token, &line).await.failed_saying(&["--domain"]);
    site.gateways.kill(0);
    site.cluster.try_cli_with_token(&token, &line).await.failed_saying(&["cannot get the link"]);
    site.cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js, and Python with the pinned packages"]
async fn vite_and_jupyterlab_work_with_their_default_settings() {
    const DOMAIN: &str = "previews.test";
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0] = vec![format!("--domain={DOMAIN}:{}", gateways.address(0).port())];
    gateways.restart(0).await;
    let ports = Ports::take(2);
    Scripts::new(&cluster, &gateways)
        .env("SANDKEEPER_TEST_DOMAIN", DOMAIN)
        .env("SANDKEEPER_TEST_PORTS", format!("{},{}", ports.socket(0).port(), ports.socket(1).port()))
        .pytest(&["test_dev_servers.py"])
        .await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the pinned packages"]
async fn previews_proxy_authorize_and_wake() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 2).await;
    for index in 0..2 {
        gateways.flags[index].push("--preview-connections=4".to_owned());
        gateways.restart(index).await;
    }
    let ports = Ports::take(5);
    let numbers: Vec<_> = (0..5).map(|index| ports.socket(index).port().to_string()).collect();
    let scripts = Scripts::new(&cluster, &gateways).env("SANDKEEPER_TEST_PORTS", numbers.join(","));
    scripts.pytest(&["test_previews.py"]).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_public_ports_of_a_backup_are_listed_and_stay_private_until_it_is_confirmed() {
    let mut site = Site::start(&[], "").await;
    let port = site.server.local_addr().unwrap().port();
    site.cluster.cli(&format!("update web --public-port {port}")).await;
    let file = back_up(&site.cluster).await;
    lose_everything_and_restore(&mut site.cluster, &file).await;
    site.cluster.cli("agents rehome").await;
    site.cluster.wait_ready().await;
    // The backup's token is disabled, unlike a new one or a certificate.
    let new = site.cluster.create_token("new", v1::Role::Gateway, "").await;
    let old = std::mem::replace(&mut site.gateways.own_token, new);
    site.gateways.restart(0).await;
    assert_eq!(site.request("GET", "/", &[]).await.status, 403);

    site.gateways.own_token = old;
    let listed = site.cluster.cli("cluster confirm-restore").await;
    assert!(listed.contains(&format!("public-ports {port}")), "{listed}");
    site.gateways.restart(0).await;
    assert_eq!(site.exchange("/", &[], OK).await.status, 200);

    lose_everything_and_restore(&mut site.cluster, &file).await;
    site.cluster.cli("cluster confirm-restore --close-unverified").await;
    site.gateways.restart(0).await;
    assert_eq!(site.request("GET", "/", &[]).await.status, 403);
}
