//! Gateway processes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use cluster_tests::{Cluster, Process, command_of, eventually};
use sandkeeper_client::v1;
use test_ports::Ports;

use super::http::Http;

/// The gateways of a cluster. Dropping this kills them.
pub struct Gateways {
    /// The token `tester`: a user of the namespace `default`, with the grant `process`.
    pub token: String,
    /// The token `gateway`, which all gateways share.
    pub own_token: String,
    /// Extra flags of each gateway. Changes apply to later starts.
    pub flags: Vec<Vec<String>>,
    /// The `--servers` of all gateways. Changes apply to later starts.
    pub servers: String,
    /// `None` while it is not running.
    pub processes: Vec<Option<Process>>,
    ports: Ports,
    folder: PathBuf,
    binary: PathBuf,
    ca_file: Option<PathBuf>,
}

impl Gateways {
    /// Starts gateways and waits until they serve.
    pub async fn start(cluster: &Cluster, count: usize) -> Self {
        let mut gateways = Self::prepare(cluster, count).await;
        for index in 0..count {
            gateways.spawn(index);
        }
        for index in 0..count {
            gateways.wait_ready(index).await;
        }
        gateways
    }

    /// Creates the tokens and assigns ports, but starts no process.
    pub async fn prepare(cluster: &Cluster, count: usize) -> Self {
        let own_token = cluster.create_token("gateway", v1::Role::Gateway, "").await;
        let token = cluster.create_token("tester", v1::Role::User, "default").await;
        let ports = Ports::take(3 * count);
        let domain = |index| vec![format!("--domain=localhost:{}", ports.socket(index).port())];
        Self {
            token,
            own_token,
            flags: (0..count).map(domain).collect(),
            processes: (0..count).map(|_| None).collect(),
            folder: cluster.folder().to_owned(),
            binary: cluster.binary().to_owned(),
            servers: cluster.nodes.iter().map(|node| node.api.as_str()).collect::<Vec<_>>().join(","),
            ca_file: cluster.nodes[0].tls.then(|| cluster.ca_file()),
            ports,
        }
    }

    /// The command that runs a gateway. Its token is in `SANDKEEPER_TOKEN`.
    pub fn command(&self, index: usize) -> Command {
        let mut command = command_of(&self.binary);
        command.args(["gateway", "--servers", &self.servers, "--listen", &self.address(index).to_string()]);
        command.args(&self.flags[index]).env("SANDKEEPER_TOKEN", &self.own_token);
        command.env("SANDKEEPER_DNS_LISTEN", "off");
        command.envs(self.ca_file.iter().map(|file| ("SANDKEEPER_CA_FILE", file)));
        command
    }

    /// Writes a gateway's token file, and makes later starts use it.
    pub fn write_token_file(&mut self, index: usize, secret: &str) {
        let file = self.folder.join(format!("g{index}.token"));
        std::fs::write(&file, format!("{secret}\n")).unwrap();
        self.flags[index].retain(|flag| !flag.starts_with("--token-file"));
        self.flags[index].push(format!("--token-file={}", file.display()));
    }

    /// Gives a running gateway a new secret through its token file.
    pub async fn reload_token(&mut self, index: usize, secret: &str) {
        let reloads = |log: &str| log.matches("reloaded the token file").count();
        let before = reloads(&self.log(index));
        self.write_token_file(index, secret);
        eventually("the gateway reloads its token", || async {
            let log = self.log(index);
            if reloads(&log) > before { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Starts a gateway without waiting for it.
    pub fn spawn(&mut self, index: usize) {
        self.kill(index);
        self.processes[index] = Some(Process::start(self.command(index), &self.log_file(index)));
    }

    /// Starts or restarts a gateway, and waits until it serves.
    pub async fn restart(&mut self, index: usize) {
        self.spawn(index);
        self.wait_ready(index).await;
    }

    /// Waits until a gateway serves plain HTTP.
    pub async fn wait_ready(&self, index: usize) {
        let http = self.http(index);
        eventually("the gateway serves", || async {
            let pid = self.pid(index).cast_signed();
            assert!(cluster_tests::alive(pid), "the gateway has exited: {}", self.log(index));
            http.request("GET", "/healthz").send().await.map(drop).map_err(|error| error.to_string())
        })
        .await;
    }

    /// Kills a gateway with SIGKILL.
    pub fn kill(&mut self, index: usize) {
        self.processes[index] = None;
    }

    pub fn pid(&self, index: usize) -> u32 {
        self.processes[index].as_ref().expect("the gateway is running").pid()
    }

    pub fn address(&self, index: usize) -> SocketAddr {
        self.ports.socket(index)
    }

    /// A second reserved port, for `--dns-listen`.
    pub fn dns_address(&self, index: usize) -> SocketAddr {
        self.ports.socket(self.processes.len() + index)
    }

    /// A third reserved port, for `--ssh-listen`.
    pub fn ssh_address(&self, index: usize) -> SocketAddr {
        self.ports.socket(2 * self.processes.len() + index)
    }

    /// Starts or restarts all gateways with SSH and these further flags, which are split at whitespace.
    pub async fn serve_ssh(&mut self, flags: &str) {
        for index in 0..self.processes.len() {
            let listen = format!("--ssh-listen={}", self.ssh_address(index));
            self.flags[index].extend(flags.split_whitespace().map(str::to_owned).chain([listen]));
            self.spawn(index);
        }
        for index in 0..self.processes.len() {
            self.wait_ready(index).await;
        }
    }

    /// `http://127.0.0.1:PORT`.
    pub fn url(&self, index: usize) -> String {
        format!("http://{}", self.address(index))
    }

    /// `localhost:PORT`, the default `--domain`.
    pub fn domain(&self, index: usize) -> String {
        format!("localhost:{}", self.address(index).port())
    }

    /// A client of one gateway, with [`Self::token`].
    pub fn http(&self, index: usize) -> Http {
        Http::new(&self.url(index)).with_token(&self.token)
    }

    /// The log of a gateway, across all its starts.
    pub fn log(&self, index: usize) -> String {
        std::fs::read_to_string(self.log_file(index)).unwrap_or_default()
    }

    fn log_file(&self, index: usize) -> PathBuf {
        self.folder.join(format!("g{index}.log"))
    }
}
