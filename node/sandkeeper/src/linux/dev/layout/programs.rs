//! The settings and command lines of a `dev` cluster's control nodes and agents.
//!
//! A process's name and data directory are flags, so that `ps` shows them. `dev` finds its processes by them too.

use anyhow::Result;
use sandkeeper_daemons::logging::filter;
use sandkeeper_daemons::machine;

use super::{Layout, NodeLayout, TRUSTED};
use crate::linux::dev::devices;
use crate::linux::dev::program::{Program, Secret};

impl Layout {
    /// The process of a control node.
    pub fn server_program(&self, node: &NodeLayout) -> Program {
        let peers: Vec<_> = self.nodes.iter().map(|node| node.peer.to_string()).collect();
        let mut program = Program::new(&self.root, &node.name, "server");
        program.arg("--name", &node.name);
        program.arg("--data-dir", node.data_dir.display());
        program.pass_settings_with("--config");
        program.set("listen_api", node.api);
        program.set("listen_peer", node.peer);
        program.set("listen_http", node.http);
        program.set("join", peers.join(","));
        program.set("bootstrap_expect", self.nodes.len());
        program.set("secrets_key_file", self.security.secrets_key().display());
        program.set("volume_store", &self.store);
        program.set("index_agents", "*");
        self.args.volumes.configure_server(&mut program);
        self.with_common_settings(program)
    }

    /// The process of a node or an agent, by its name.
    pub fn program(&self, name: &str) -> Result<Program> {
        match self.nodes.iter().find(|node| node.name == name) {
            Some(node) => Ok(self.server_program(node)),
            None => self.agent_program(name),
        }
    }

    /// The process of an agent.
    pub fn agent_program(&self, agent_id: &str) -> Result<Program> {
        let mut program = Program::new(&self.root, agent_id, "agent");
        program.arg("--agent-id", agent_id);
        program.arg("--data-dir", self.root.join(agent_id).display());
        // A flag, because the shell in which a user restarts it may have another cluster's SANDKEEPER_SERVERS.
        program.arg("--servers", self.servers().join(","));
        // The user's file stays a file of its own, so that errors name its lines and SIGHUP reads it again.
        program.pass_settings_with("--dev-config");
        if let Some(file) = &self.args.agent_file {
            program.arg("--config", file.display());
        }
        if self.agents_per_process > 1 {
            program.arg("--count", self.agents_per_process);
        }
        program.settings.extend(self.args.agent.settings()?);
        program
            .settings
            .extend(self.args.site.agent_settings(&self.root.join(TRUSTED), self.args.agent.network_nat));
        program.set_all(self.args.virtual_machines.settings());
        program.set("runtime", self.isolation.runtime());
        if self.isolation.is_mixed() && !self.args.file_sets("host_programs") {
            program.set("host_programs", true);
        }
        if agent_id != devices::AGENT && !self.args.agent.device_kinds.is_empty() {
            // Unlike a missing key, an empty text also overrides --agent-config.
            program.set("device_kinds", "");
        }
        self.add_capacity(&mut program);
        self.add_network(&mut program);
        Ok(self.with_common_settings(program))
    }

    /// Divides the machine's CPU and memory among the agents.
    fn add_capacity(&self, agent: &mut Program) {
        let agents = self.agent_count() as u64;
        agent.set("slots", self.args.slots());
        if !self.args.file_sets("cpu") {
            agent.set("cpu", format!("{}m", machine::cpu_millis() / agents));
        }
        if let Some(memory) = machine::memory_bytes().filter(|_| !self.args.file_sets("memory")) {
            agent.set("memory", memory / agents);
        }
        self.args.volumes.configure_agent(agent);
    }

    /// Adds the agent's share of the subnet, and the proxy.
    fn add_network(&self, agent: &mut Program) {
        let index = self.agents.iter().position(|name| *name == agent.name);
        let Some(subnet) = index.and_then(|index| self.networks.get(index)) else { return };
        agent.set("network_subnet", subnet);
        match self.args.agent.network_proxy.clone() {
            Some(value) if value.contains('@') => {
                agent.add_secret(Secret {
                    flag: "--network-proxy",
                    variable: "SANDKEEPER_NETWORK_PROXY",
                    value,
                });
            }
            Some(url) => agent.set("network_proxy", url),
            None => {}
        }
    }

    fn with_common_settings(&self, mut program: Program) -> Program {
        program.variables = self.args.site.variables(&self.root.join(TRUSTED));
        if let Some(dir) = self.security.tls_dir(&program.name) {
            program.set("tls_dir", dir.display());
        }
        self.with_logs_and_traces(program)
    }

    /// Adds the settings that every process has.
    pub fn with_logs_and_traces(&self, mut program: Program) -> Program {
        program.set_all(self.traces.settings());
        let has_own_level = self.agents.contains(&program.name) && self.args.file_sets("log_level");
        if !has_own_level || self.args.log_level != filter::DEFAULT {
            program.arg("--log-level", &self.args.log_level);
        }
        program
    }
}
