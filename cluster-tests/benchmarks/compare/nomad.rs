//! The Nomad cluster under test: three servers with mutual TLS, and no client nodes.

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, ensure};
use cluster_tests::Process;
use reqwest::{Certificate, Client, Identity, RequestBuilder};
use sandkeeper_load::{Found, Load};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_ports::Ports;
use tokio::time::sleep;
use uuid::Uuid;

use super::args::warm_up;
use super::certificates::Certificates;
use super::system::{ATTEMPT, NODES, System, retry};

/// The timeout for an election, and for a request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The Nomad binary: `$NOMAD`, or `nomad` in `PATH`.
pub fn program() -> String {
    env::var("NOMAD").unwrap_or_else(|_| "nomad".to_owned())
}

/// The ports of a server.
#[derive(Clone, Copy)]
enum Port {
    Http,
    Rpc,
    Serf,
}

/// A Nomad cluster. Dropping it kills the servers.
pub struct Nomad {
    servers: [Option<Process>; NODES],
    ports: Ports,
    certificates: Certificates,
    folder: TempDir,
}

impl Nomad {
    /// Starts a new cluster, and waits until it has a leader.
    pub async fn start() -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let certificates = Certificates::generate(folder.path())?;
        let mut nomad =
            Self { servers: Default::default(), ports: Ports::take(3 * NODES), certificates, folder };
        for node in 0..NODES {
            fs::write(nomad.folder.path().join(format!("s{node}.json")), nomad.settings(node).to_string())?;
            nomad.launch(node);
        }
        nomad.leader().await?;
        Ok(nomad)
    }

    fn port(&self, node: usize, port: Port) -> u16 {
        self.ports.socket(3 * node + port as usize).port()
    }

    fn address(&self, node: usize, port: Port) -> String {
        format!("127.0.0.1:{}", self.port(node, port))
    }

    fn settings(&self, node: usize) -> Value {
        let [http, rpc, serf] = [Port::Http, Port::Rpc, Port::Serf].map(|port| self.port(node, port));
        let others = (0..NODES).filter(|other| *other != node);
        let join: Vec<_> = others.map(|other| self.address(other, Port::Serf)).collect();
        let [ca, certificate, key] = self.certificates.server_files();
        json!({
            "name": format!("s{node}"),
            "data_dir": self.folder.path().join(format!("s{node}")),
            "log_level": "error",
            "bind_addr": "127.0.0.1",
            "ports": { "http": http, "rpc": rpc, "serf": serf },
            "advertise": { "http": "127.0.0.1", "rpc": "127.0.0.1", "serf": "127.0.0.1" },
            "server": {
                "enabled": true,
                "bootstrap_expect": NODES,
                "server_join": { "retry_join": join, "retry_interval": "200ms" },
            },
            "tls": {
                "http": true,
                "rpc": true,
                "verify_server_hostname": true,
                "verify_https_client": true,
                "ca_file": ca,
                "cert_file": certificate,
                "key_file": key,
            },
            // A killed server must still be a voter when it returns.
            "autopilot": { "cleanup_dead_servers": false },
            // All callers have the same address.
            "limits": { "http_max_conns_per_client": 0 },
            // The servers contact nobody but each other. This socket does not exist.
            "disable_update_check": true,
            "consul": {
                "address": format!("unix://{}/no-consul", self.folder.path().display()),
                "auto_advertise": false,
                "server_auto_join": false,
                "client_auto_join": false,
            },
        })
    }

    async fn agreed_leader(&self, apis: &[Api]) -> anyhow::Result<usize> {
        let mut leaders = Vec::new();
        for api in apis {
            let leader = send(api.get("status/leader?stale").timeout(4 * ATTEMPT)).await?;
            leaders.push(serde_json::from_slice::<String>(&leader)?);
        }
        let leads = |node: &usize| leaders.iter().all(|leader| *leader == self.address(*node, Port::Rpc));
        (0..NODES).find(leads).with_context(|| format!("the servers follow {leaders:?}"))
    }

    async fn apis(&self) -> anyhow::Result<Vec<Api>> {
        futures::future::try_join_all((0..NODES).map(|node| self.connect(node))).await
    }
}

impl System for Nomad {
    type Client = Api;

    fn process(&mut self, node: usize) -> &mut Option<Process> {
        &mut self.servers[node]
    }

    fn launch(&mut self, node: usize) {
        let file = |extension| self.folder.path().join(format!("s{node}.{extension}"));
        let mut command = Command::new(program());
        // Nomad takes the addresses of Consul, Vault and proxies from its environment.
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(["agent", "-config"]).arg(file("json"));
        self.servers[node] = Some(Process::start(command, &file("log")));
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        let (apis, began) = (self.apis().await?, Instant::now());
        loop {
            match self.agreed_leader(&apis).await {
                Ok(leader) => return Ok(leader),
                Err(error) => {
                    ensure!(began.elapsed() < TIMEOUT, "Nomad has no leader after {TIMEOUT:?}: {error:#}")
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Api> {
        let Certificates { ca, client, .. } = &self.certificates;
        let http = Client::builder()
            .no_proxy()
            .http1_only()
            .timeout(TIMEOUT)
            .tls_certs_only([Certificate::from_pem(ca.as_bytes())?])
            .identity(Identity::from_pem(format!("{}{}", client.certificate, client.key).as_bytes())?);
        Ok(Api { http: http.build()?, url: format!("https://{}/v1", self.address(node, Port::Http)) })
    }

    async fn write(api: &Api, name: &str) -> anyhow::Result<()> {
        let task = json!({ "Name": "main", "Driver": "exec", "Config": { "command": "sleep", "args": ["infinity"] } });
        let group = json!({ "Name": "main", "Count": 1, "Tasks": [task] });
        let job = json!({ "Job": { "ID": name, "Name": name, "Type": "service", "TaskGroups": [group] } });
        send(api.http.put(format!("{}/jobs", api.url)).body(job.to_string())).await.map(drop)
    }

    async fn read(api: &Api, name: &str) -> anyhow::Result<()> {
        send(api.get(&format!("job/{name}"))).await.map(drop)
    }
}

/// One server's HTTP API, with a pool of connections.
#[derive(Clone)]
pub struct Api {
    http: Client,
    url: String,
}

impl Api {
    fn get(&self, path: &str) -> RequestBuilder {
        self.http.get(format!("{}/{path}", self.url))
    }
}

/// Returns the body of a successful response.
async fn send(request: RequestBuilder) -> anyhow::Result<Vec<u8>> {
    Ok(request.send().await?.error_for_status()?.bytes().await?.into())
}

/// A Nomad workload.
#[derive(Clone, Copy, Debug)]
pub enum NomadWork {
    /// Registers jobs of one task each.
    Register,
    /// Reads one job.
    Get,
}

impl NomadWork {
    /// Runs one round, after a warm-up.
    pub async fn run(self, nomad: &Nomad, load: Load) -> anyhow::Result<Found> {
        let apis = nomad.apis().await?;
        retry(ATTEMPT, async || Nomad::write(&apis[0], "web").await).await?;
        self.send(apis.clone(), warm_up(load)).await?;
        self.send(apis, load).await
    }

    async fn send(self, apis: Vec<Api>, load: Load) -> anyhow::Result<Found> {
        let (run, names) = (Uuid::new_v4().simple().to_string(), AtomicU64::new(0));
        let found = load.run(move |caller, _| {
            let api = apis[usize::from(caller) % apis.len()].clone();
            let name = format!("{}-web-{}", &run[..8], names.fetch_add(1, Ordering::Relaxed));
            async move {
                let done = match self {
                    Self::Register => Nomad::write(&api, &name).await,
                    Self::Get => Nomad::read(&api, "web").await,
                };
                done.map(|()| 1).map_err(|error| error.to_string())
            }
        });
        Ok(found.await?)
    }
}
