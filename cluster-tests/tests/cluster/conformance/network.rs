//! Ports and egress of the sandbox `web`. The host and the world are network namespaces of the test.

use std::io;
use std::process::Stdio;

use cluster_tests::{LONG, eventually};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::subject::Subject;

/// The address of the world that `web` may reach.
pub const ALLOWED: &str = "203.0.113.2";
/// Another address of the world.
pub const FORBIDDEN: &str = "203.0.113.3";

/// A namespace beside the host, with a web server on port 80.
pub struct World {
    _server: Child,
    pages: tempfile::TempDir,
}

impl World {
    pub fn start() -> Self {
        let script = format!(
            "ip netns add world
             ip link add world type veth peer name eth0 netns world
             ip address add 203.0.113.1/24 dev world
             ip link set world up
             ip -n world address add {ALLOWED}/24 dev eth0
             ip -n world address add {FORBIDDEN}/24 dev eth0
             ip -n world link set eth0 up"
        );
        assert!(std::process::Command::new("sh").args(["-ec", &script]).status().unwrap().success());
        let pages = tempfile::tempdir().unwrap();
        std::fs::write(pages.path().join("index.html"), "world").unwrap();
        let mut server = Command::new("nsenter");
        server.args(["--net=/run/netns/world", "busybox", "httpd", "-f"]).current_dir(pages.path());
        Self { _server: server.kill_on_drop(true).spawn().unwrap(), pages }
    }

    /// The directory that the server serves.
    pub fn pages(&self) -> &std::path::Path {
        self.pages.path()
    }

    /// The flags that give an agent's sandboxes egress.
    pub fn agent_flags() -> [String; 2] {
        ["--network-nat".to_owned(), format!("--network-dns={ALLOWED}")]
    }
}

/// The body of a page.
pub async fn page(address: &str, path: &str) -> io::Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    timeout(LONG, connection.read_to_string(&mut response)).await??;
    Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
}

pub async fn ports_are_published_and_forwarded(subject: &Subject<'_>) {
    assert_eq!(page(&subject.get("web").await.endpoints[0], "/ready").await.unwrap(), "ready\n");

    // This server listens only on the sandbox's loopback interface.
    let mut command = Command::from(subject.command("port-forward web :8081"));
    let mut forwarder = command.kill_on_drop(true).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(forwarder.stdout.take().unwrap()).lines();
    let line = timeout(LONG, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert_eq!(page(line.split(' ').nth(1).unwrap(), "/ready").await.unwrap(), "ready\n");
    let refused = subject.client().forward_port(cluster_tests::by_name("web"), 8082).await.unwrap_err();
    assert_eq!(refused.reason(), Some("CONNECTION_REFUSED"), "{refused}");
}

pub async fn egress_rules_hold(subject: &Subject<'_>) {
    eventually("the world's server responds", || async {
        page(&format!("{FORBIDDEN}:80"), "/").await.map_err(|error| error.to_string())
    })
    .await;
    let fetch = |address| format!("busybox wget -Y off -qO- http://{address}/");
    assert_eq!(subject.exec("web", &fetch(ALLOWED)).await, "world");
    let forbidden = subject.try_cli(&format!("exec web -- {}", fetch(FORBIDDEN))).await;
    assert!(forbidden.code == Some(1) && forbidden.stderr.contains("Connection refused"), "{forbidden:#?}");
    assert_eq!(subject.exec("web", "cat /etc/resolv.conf").await, format!("nameserver {ALLOWED}"));
}
