//! The command lines of a `dev` cluster's control nodes and agents.

use sandkeeper_daemons::agent::{QemuArgs, Runtime};
use sandkeeper_daemons::logging::filter;
use sandkeeper_daemons::machine;
use sandkeeper_setup::site::AUTHORITIES;

use super::{Layout, NodeLayout, TRUSTED};
use crate::cmd::dev::launcher::{EXIT_WITH_PARENT, Program};

impl Layout {
    /// The process of a control node.
    pub fn server_program(&self, node: &NodeLayout) -> Program {
        let peers: Vec<_> = self.nodes.iter().map(|node| node.peer.to_string()).collect();
        let mut program = Program::new(&node.name, "server");
        program.arg("--name", &node.name).arg("--data-dir", node.data_dir.display());
        program.arg("--listen-api", node.api).arg("--listen-peer", node.peer).arg("--listen-http", node.http);
        program.arg("--join", peers.join(",")).arg("--bootstrap-expect", self.nodes.len());
        program.arg("--secrets-key-file", self.security.secrets_key().display());
        self.args.volumes.configure_server(program.arg("--volume-store", &self.store));
        self.common(program)
    }

    /// The process of a node or an agent, by its name.
    pub fn program(&self, name: &str) -> Program {
        match self.nodes.iter().find(|node| node.name == name) {
            Some(node) => self.server_program(node),
            None => self.agent_program(name),
        }
    }

    /// The process of an agent. The machine's CPU and memory are divided among the agents.
    pub fn agent_program(&self, agent_id: &str) -> Program {
        let agents = self.agent_count() as u64;
        let runtime = match self.isolation.runtime() {
            Runtime::Oci => "oci",
            Runtime::Process => "process",
            Runtime::Containerd => "containerd",
            Runtime::Qemu => "qemu",
            Runtime::Simulated => "simulated",
        };
        let mut program = Program::new(agent_id, "agent");
        program.arg("--agent-id", agent_id).arg("--data-dir", self.root.join(agent_id).display());
        program
            .arg("--servers", self.servers().join(","))
            .arg("--runtime", runtime)
            .arg("--slots", self.args.slots());
        if let Some(address) = &self.args.containerd_address {
            program.arg("--containerd-address", address.display());
        }
        let QemuArgs { qemu, vm_kernel, vm_cpu_level, vm_accel } = &self.args.virtual_machines;
        if let Some(choice) = vm_accel {
            program.arg("--vm-accel", choice);
        }
        if let Some(level) = vm_cpu_level {
            program.arg("--vm-cpu-level", level);
        }
        for (flag, path) in [("--qemu", qemu), ("--vm-kernel", vm_kernel)] {
            if let Some(path) = path {
                program.arg(flag, path.display());
            }
        }
        if self.isolation.is_mixed() && !self.args.file_sets("host_programs") {
            program.flag("--host-programs");
        }
        for (class, runtime) in &self.args.runtime_classes {
            program.arg("--runtime-class", format!("{class}={runtime}"));
        }
        for dir in &self.args.host_dirs {
            program.arg("--host-dir", dir);
        }
        if self.args.allow_save_memory {
            program.flag("--allow-save-memory");
        }
        if self.args.allow_nesting {
            program.flag("--allow-nesting");
        }
        if self.args.userns {
            program.flag("--userns");
        }
        let number = self.agents.iter().position(|agent| agent == agent_id);
        if let Some(network) = number.and_then(|number| self.networks.get(number)) {
            program.flag("--network-nat");
            program.arg("--network-subnet", network);
            for server in &self.args.network_dns {
                program.arg("--network-dns", server);
            }
            for network in &self.args.network_allow {
                program.arg("--network-allow", network);
            }
            match &self.args.network_proxy {
                Some(url) if url.contains('@') => {
                    program.secret("--network-proxy", "SANDKEEPER_NETWORK_PROXY", url)
                }
                Some(url) => _ = program.arg("--network-proxy", url),
                None => {}
            }
        }
        self.args.volumes.configure_agent(&mut program);
        if self.played > 1 {
            program.arg("--count", self.played);
        }
        self.add_site(&mut program);
        if !self.args.file_sets("cpu") {
            program.arg("--cpu", format!("{}m", machine::cpu_millis() / agents));
        }
        if let Some(memory) = machine::memory_bytes().filter(|_| !self.args.file_sets("memory")) {
            program.arg("--memory", memory / agents);
        }
        self.common(program)
    }

    fn add_site(&self, agent: &mut Program) {
        let site = &self.args.site;
        if let Some(file) = &self.args.agent_file {
            agent.arg("--config", file.display());
        }
        if !site.proxy.is_empty() && !self.args.file_sets("network_proxy_all") {
            agent.flag("--network-proxy-all");
        }
        if !site.authorities.is_empty() {
            agent.arg("--network-ca", self.root.join(TRUSTED).join(AUTHORITIES).display());
        }
        if !site.registry_mirrors.is_empty() {
            agent.arg("--registry-mirror", &site.registry_mirrors);
        }
    }

    fn common(&self, mut program: Program) -> Program {
        program.variables = self.args.site.variables(&self.root.join(TRUSTED));
        if let Some(dir) = self.security.tls_dir(&program.name) {
            program.arg("--tls-dir", dir.display());
        }
        self.with_logs_and_traces(program)
    }

    /// Adds the last flags of every process.
    pub fn with_logs_and_traces(&self, mut program: Program) -> Program {
        for flag in self.traces.flags() {
            program.flag(&flag);
        }
        let has_own_level = self.agents.contains(&program.name) && self.args.file_sets("log_level");
        if !has_own_level || self.args.log_level != filter::DEFAULT {
            program.arg("--log-level", &self.args.log_level);
        }
        program.arg(EXIT_WITH_PARENT, std::process::id());
        program
    }
}
