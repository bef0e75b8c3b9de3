//! Starts and restarts the processes of a cluster.

use std::path::PathBuf;
use std::process::Command;

use test_ports::Ports;

use super::{Cluster, NodeProcess};
use crate::{Party, Process, command_of, faketime};

/// The name of an agent's log file.
pub(crate) fn log_of_agent(index: usize) -> String {
    format!("a{index}.log")
}

impl Cluster {
    /// Starts or restarts a control node. Every node gets the same `--bootstrap-expect`, and the first nodes in `--join`.
    pub fn start_node(&mut self, index: usize) {
        self.start_node_with(index, &[]);
    }

    /// Starts or restarts a control node with extra environment variables.
    pub fn start_node_with(&mut self, index: usize, environment: &[(&str, &str)]) {
        let peers: Vec<_> =
            self.nodes.iter().take(self.options.nodes).map(NodeProcess::advertised_peer).collect();
        let mut command = self.server_command(index);
        command.args(["--join", &peers.join(","), "--bootstrap-expect", &self.options.nodes.to_string()]);
        if self.options.proxies {
            // Agents would bypass their proxies with the real address. Nothing listens on this one.
            command.args(["--advertise-api", &format!("127.0.0.1:{}", index + 1)]);
        }
        command.args(&self.options.server_flags).envs(environment.iter().copied());
        self.run_node(index, command);
    }

    fn run_node(&mut self, index: usize, command: Command) {
        let log = self.folder().join(format!("{}.log", self.nodes[index].name));
        let process = Process::start(command, &log);
        if let Some(links) = &self.links {
            links.introduce(process.pid(), Party::Node(index));
        }
        self.nodes[index].process = Some(process);
    }

    /// Starts or restarts an agent.
    pub fn start_agent(&mut self, index: usize) {
        let agent = &self.agents[index];
        let servers = match &agent.proxy {
            Some(proxy) => proxy.addresses.clone(),
            None => self.nodes.iter().map(|node| node.advertised_api().to_owned()).collect(),
        };
        let log = self.folder().join(log_of_agent(index));
        let mut command = command_of(self.binary());
        command.arg("agent").args(["--agent-id", &agent.name]).arg("--data-dir").arg(&agent.data_dir);
        command.args(["--servers", &servers.join(",")]).args(&agent.flags).env("RUST_BACKTRACE", "1");
        if agent.tls {
            command.arg("--tls-dir").arg(self.tls_dir_of_agent(index));
        }
        command.envs(agent.environment.iter().cloned());
        let process = Process::start(command, &log);
        if let Some(links) = &self.links {
            links.introduce(process.pid(), Party::Agent(index));
        }
        self.agents[index].process = Some(process);
    }

    /// Starts an additional control node with an empty data directory. It joins the cluster.
    pub async fn add_node(&mut self) {
        let index = self.prepare_node().await;
        self.join_node(index);
    }

    /// Assigns a directory and ports to an additional control node, but does not start it. Returns its index.
    pub async fn prepare_node(&mut self) -> usize {
        let ports = Ports::take(3);
        let addresses = [0, 1, 2].map(|index| ports.addresses()[index].clone());
        self.ports.push(ports);
        let index = self.nodes.len();
        let data_dirs = self.options.data_dirs.as_deref().unwrap_or(self.folder()).to_owned();
        let tls = self.nodes.iter().all(|node| node.tls);
        let node = NodeProcess::new(index, addresses, &data_dirs, self.links.as_mut(), tls).await;
        if let Some(certificates) = &self.certificates {
            certificates.write_for_node(&node.name);
        }
        self.nodes.push(node);
        index
    }

    /// Starts a control node with an empty data directory, and tells it to join the others.
    pub fn join_node(&mut self, index: usize) {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != index);
        let joins: Vec<_> = others.map(|(_, node)| node.advertised_peer().to_owned()).collect();
        let mut command = self.server_command(index);
        command.args(["--join", &joins.join(",")]).args(&self.options.server_flags);
        self.run_node(index, command);
    }

    /// Offsets a node's wall clock from the true time. Needs `ClusterOptions::clocks`.
    pub fn set_clock(&self, index: usize, seconds: i64) {
        assert!(self.options.clocks, "the options ask for clocks that can be set");
        faketime::set(&self.clock_of(index), seconds);
    }

    /// The file that holds the offset of a node's wall clock.
    pub fn clock_of(&self, index: usize) -> PathBuf {
        self.folder().join(format!("{}.clock", self.nodes[index].name))
    }

    fn server_command(&self, index: usize) -> Command {
        let node = &self.nodes[index];
        let mut command = command_of(self.binary());
        command.arg("server").args(["--name", &node.name]).arg("--data-dir").arg(&node.data_dir);
        command.args(["--listen-api", &node.api, "--listen-peer", &node.peer, "--listen-http", &node.http]);
        if let Some((api, peer)) = &node.doors {
            command.args(["--advertise-api", api, "--advertise-peer", peer]);
        }
        if node.tls {
            command.arg("--tls-dir").arg(self.tls_dir_of_node(index));
        }
        if self.options.clocks {
            faketime::prepare(&mut command, &self.clock_of(index));
        }
        if let Some(election_ms) = self.options.election_ms {
            command.env("SANDKEEPER_ELECTION_MS", election_ms.to_string());
            // The default ratio. Heartbeats are most of an idle cluster's CPU time.
            command.env("SANDKEEPER_HEARTBEAT_MS", (election_ms / 10).to_string());
        }
        command.args(self.volume_flags());
        command.env("RUST_BACKTRACE", "1").envs(self.options.environment.iter().cloned());
        command
    }
}
