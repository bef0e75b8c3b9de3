//! The directories and ports of a `dev` cluster.

mod programs;

use std::fs::{self, DirBuilder, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use ipnet::Ipv4Net;
use sandkeeper_agent::{images, rootless};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human::count;
use sandkeeper_daemons::agent::Runtime;
use sandkeeper_daemons::settings::Origins;
use sandkeeper_daemons::traces::Traces;
use sandkeeper_setup::site::AUTHORITIES;
use sandkeeper_store::StoreUrl;
use sandkeeper_system::Replacement;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::DevArgs;
use super::isolation::{self, Isolation};
use super::overcommit::Overcommit;
use super::ports::{DEFAULT_BASE_PORT, PORTS_A_NODE, Ports, find_ports};
use super::security::SecurityFiles;
use super::volumes;

/// The largest network of one agent: a thousand addresses, more than a bridge has ports.
const AGENTS_PREFIX: u8 = 22;
/// The directory for --trust-ca.
const TRUSTED: &str = "trusted";
/// The file that holds the [`SavedLayout`] of a data directory.
const SAVED_LAYOUT: &str = "dev.json";

/// A control node's addresses and data directory.
#[derive(Clone, Debug)]
pub struct NodeLayout {
    /// `node-1`, `node-2` …
    pub name: String,
    /// The address for clients and agents.
    pub api: SocketAddr,
    /// The address for other nodes.
    pub peer: SocketAddr,
    /// The address for health checks and metrics.
    pub http: SocketAddr,
    /// Its data directory.
    pub data_dir: PathBuf,
}

/// The layout of the whole cluster.
#[derive(Debug)]
pub struct Layout {
    /// The flags of `dev`.
    pub args: Box<DevArgs>,
    /// The control nodes.
    pub nodes: Vec<NodeLayout>,
    /// The names of the agents' processes.
    pub agents: Vec<String>,
    /// Simulated agents share one process.
    agents_per_process: u16,
    isolation: Isolation,
    /// Each agent's sandbox subnet; empty without NAT.
    networks: Vec<Ipv4Net>,
    /// The volume store.
    pub store: StoreUrl,
    /// The keys, certificates and client settings.
    pub security: SecurityFiles,
    root: PathBuf,
    /// Removes the directory when it is dropped.
    temporary: Option<TempDir>,
    /// See [`Self::keep`].
    is_kept: bool,
    /// Set if the default ports were taken.
    moved_to: Option<u16>,
    /// Keeps other `dev` clusters away from these ports.
    _guard: TcpListener,
    /// The trace settings of every process.
    traces: Traces,
}

/// The settings that are kept between runs in one directory. The ports and the number of nodes must not change, because
/// the nodes store each other's addresses.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedLayout {
    base_port: u16,
    nodes: u16,
    /// The value of `--volume-store`, if it was ever set. Without it, a later run would lose the checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume_store: Option<String>,
    /// Whether the cluster was created with `--secure`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    secure: bool,
    /// The last ratios that were given. The default quota keeps them, so a later run needs their slots too.
    #[serde(default, skip_serializing_if = "Overcommit::is_unset")]
    overcommit: Overcommit,
}

impl Layout {
    /// Chooses directories and ports, and creates the directories.
    pub fn new(args: &DevArgs) -> Result<Self, CliError> {
        let (root, temporary) = if let Some(root) = &args.data_dir {
            (root.clone(), None)
        } else {
            let private = Permissions::from_mode(0o700);
            let dir = tempfile::Builder::new().prefix("sandkeeper-dev-").permissions(private).tempdir()?;
            (dir.path().to_owned(), Some(dir))
        };

        root.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(root.join("logs")))
            .with_context(|| format!("cannot create the directory {}", root.display()))?;
        let root = fs::canonicalize(&root)?;
        let before = saved_layout(&root)?;
        if before.as_ref().is_some_and(|before| before.secure != args.secure) {
            let (how, fix) = if args.secure { ("without", "remove") } else { ("with", "add") };
            return Err(CliError::Usage(format!(
                "the cluster in {} was created {how} --secure; {fix} that flag, or use another --data-dir",
                root.display()
            )));
        }
        let chosen = args.base_port.or(before.as_ref().map(|before| before.base_port));
        let Ports { base: base_port, moved, guard } = find_ports(chosen, args.nodes)?;
        let volume_store =
            args.volumes.volume_store.clone().or_else(|| before.as_ref()?.volume_store.clone());
        let store = volumes::store(volume_store.as_deref(), &root)?;
        let overcommit = args.overcommit.or(before.as_ref().map_or_default(|before| before.overcommit));
        let now = SavedLayout { base_port, nodes: args.nodes, volume_store, secure: args.secure, overcommit };
        let has_changed = before.as_ref() != Some(&now);
        if let Some(before) =
            before.filter(|before| (before.base_port, before.nodes) != (base_port, args.nodes))
        {
            return Err(CliError::Usage(format!(
                "the cluster in {} was created with --nodes {} --base-port {}; use the same values, or another --data-dir",
                root.display(),
                before.nodes,
                before.base_port
            )));
        }
        if has_changed {
            let text = serde_json::to_string(&now).map_err(anyhow::Error::from)?;
            // Write atomically: without the ports, the nodes could not find each other.
            let path = root.join(SAVED_LAYOUT);
            let written = Replacement::begin(&path).and_then(|file| file.commit(text.as_bytes()));
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        if !args.site.authorities.is_empty() {
            let dir = root.join(TRUSTED);
            let written = fs::create_dir_all(&dir)
                .and_then(|()| fs::write(dir.join(AUTHORITIES), &args.site.authorities));
            written.with_context(|| format!("cannot write to {}", dir.display()))?;
        }
        let nodes = (0..args.nodes).map(|index| node(&root, base_port, index)).collect();
        let simulated = args.runtime == Some(Runtime::Simulated) && args.agents > 0;
        let processes = if simulated { 1 } else { args.agents };
        let agents_per_process = if simulated { args.agents } else { 1 };
        let name =
            |number| if agents_per_process > 1 { "agent".to_owned() } else { format!("agent-{number}") };
        Ok(Self {
            args: Box::new(args.with_slots_for(overcommit)),
            nodes,
            agents: (1..=processes).map(name).collect(),
            agents_per_process,
            isolation: Isolation::new(args.runtime),
            networks: if args.agent.network_nat {
                divide_subnet(args.subnet(), processes)?
            } else {
                Vec::new()
            },
            store,
            security: SecurityFiles::new(&root, args.secure),
            root,
            temporary,
            is_kept: false,
            moved_to: moved.then_some(base_port),
            _guard: guard,
            traces: args.traces.resolve(&Origins::default())?,
        })
    }

    /// Whether sandboxes are containers or virtual machines, which only their agents can remove completely.
    pub fn has_images(&self) -> bool {
        matches!(self.isolation.runtime(), Runtime::Oci | Runtime::Containerd | Runtime::Qemu)
    }

    /// Whether an agent may have something that only it can remove: a container, a virtual machine or their network.
    pub fn needs_cleanup_by(&self, agent: &str) -> bool {
        // The first container creates this directory.
        self.has_images()
            && (!self.isolation.is_mixed() || self.root.join(agent).join("supervisors").exists())
    }

    /// Checks whether the host can run containers, and gives the agents one image store. Blocks.
    pub fn prepare_containers(&mut self, required: bool) -> Result<(), CliError> {
        let required = required || self.args.agent.need_containers();
        self.isolation.check(&self.root, &self.args.agent.runtime_classes, required)?;
        let has_store = self.root.join(images::DIRECTORY).exists();
        let is_new = || !self.agents.iter().any(|agent| self.root.join(agent).exists());
        let has_containerd =
            || self.args.agent.containerd_address.is_some() || Path::new(images::DEFAULT_SOCKET).exists();
        let runtime = self.isolation.runtime();
        // An agent of virtual machines that has used containerd's images must keep them.
        if runtime == Runtime::Oci
            || (runtime == Runtime::Qemu && is_new() && (has_store || !has_containerd()))
        {
            isolation::share_images(&self.root, &self.agents).context("cannot create the image store")?;
        }
        Ok(())
    }

    /// What is isolated, for the banner.
    pub fn isolation_banner(&self) -> String {
        self.isolation.banner(!self.networks.is_empty())
            + &super::host_dirs::banner(&self.args.agent.host_dirs)
    }

    /// All data of this cluster is below this directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The log directory.
    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// Whether the data is removed at the end.
    pub fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Keeps a temporary directory for debugging.
    pub fn keep(&mut self) {
        if let Some(dir) = &mut self.temporary {
            dir.disable_cleanup(true);
            self.is_kept = true;
        }
    }

    /// The API addresses of all nodes.
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.api.to_string()).collect()
    }

    /// The number of agents.
    pub fn agent_count(&self) -> usize {
        self.agents.len() * usize::from(self.agents_per_process)
    }

    /// The name of each process, and the identity in its certificate.
    pub fn identities(&self) -> impl Iterator<Item = (&str, String)> {
        let nodes = self.nodes.iter().map(|node| (node.name.as_str(), format!("node/{}", node.name)));
        let suffix = if self.agents_per_process > 1 { "-*" } else { "" };
        nodes.chain(self.agents.iter().map(move |name| (name.as_str(), format!("agent/{name}{suffix}"))))
    }

    /// The total slots of all agents.
    pub fn total_slots(&self) -> u64 {
        self.args.slots() * self.agent_count() as u64
    }

    /// A description of what is about to start.
    pub fn announcement(&self) -> String {
        let nodes = count(self.nodes.len(), "control node");
        let moved = self.moved_to.map_or_else(String::new, |port| {
            format!(
                "\nThe default ports from {DEFAULT_BASE_PORT} are in use; using ports from {port} instead."
            )
        });
        format!("Starting {nodes} and {} on this machine.{moved}", self.agents())
    }

    /// `2 agents with 4 slots each`.
    pub fn agents(&self) -> String {
        format!(
            "{} with {} each",
            count(self.agent_count(), "agent"),
            count(self.args.slots() as usize, "slot")
        )
    }

    /// A line with an example container, if the other examples are processes.
    pub fn container_example(&self, program: &str) -> String {
        if self.isolation.is_mixed() {
            format!("  {program} run --image python:3 -- python3 -c 'print(6 * 7)'\n")
        } else {
            String::new()
        }
    }

    /// The extra arguments that an example create needs.
    pub fn example_image(&self) -> &'static str {
        if self.has_images() && !self.isolation.is_mixed() { " --image busybox" } else { "" }
    }
}

impl Drop for Layout {
    /// Removes a temporary directory even if it has the files of containers, which belong to the user's subordinate ids.
    fn drop(&mut self) {
        let is_removed = self.temporary.take().is_some() && !self.is_kept;
        if is_removed
            && self.isolation.runtime() == Runtime::Oci
            && !nix::unistd::geteuid().is_root()
            && self.root.exists()
            && let Err(error) = rootless::remove_dir(&self.root)
        {
            sandkeeper_cli_base::output::note(format!("cannot remove {}: {error}", self.root.display()));
        }
    }
}

fn node(root: &Path, base_port: u16, index: u16) -> NodeLayout {
    let name = format!("node-{}", index + 1);
    let address = |offset| SocketAddr::from((Ipv4Addr::LOCALHOST, base_port + PORTS_A_NODE * index + offset));
    NodeLayout { api: address(0), peer: address(1), http: address(2), data_dir: root.join(&name), name }
}

fn saved_layout(root: &Path) -> Result<Option<SavedLayout>, CliError> {
    let path = root.join(SAVED_LAYOUT);
    match fs::read_to_string(&path) {
        Ok(text) => {
            Ok(Some(serde_json::from_str(&text).with_context(|| format!("{} is corrupt", path.display()))?))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(CliError::Failed(anyhow!(error).context(format!("cannot read {}", path.display()))))
        }
    }
}

/// Divides a subnet among the agents, so that the host can route each sandbox address to one bridge.
fn divide_subnet(all: Ipv4Net, agents: u16) -> Result<Vec<Ipv4Net>, CliError> {
    let bits = u32::from(agents).next_power_of_two().trailing_zeros() as u8;
    let each = all.subnets((all.prefix_len() + bits).max(AGENTS_PREFIX));
    each.map(|each| each.take(agents.into()).collect()).map_err(|_| {
        CliError::Usage(format!("--network-subnet {all} is too small to divide among {agents} agents"))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use test_wait::blocking::eventually;

    use super::*;
    use crate::cli::{self, Cli};
    use crate::linux::Command;

    fn layout(line: &[&str]) -> Result<Layout, CliError> {
        let cli = Cli::try_parse_from([&["sandkeeper", "dev"], line].concat()).unwrap();
        let cli::Command::Server(Command::Dev(mut args)) = cli.command else { panic!("not dev") };
        args.read_site()?;
        Layout::new(&args)
    }

    /// Like [`layout`], for ports that were just released. A process that another test is starting holds copies of our
    /// sockets until it calls `exec`.
    fn once_ports_are_free(line: &[&str]) -> Result<Layout, CliError> {
        eventually("the ports are free", || match layout(line) {
            Err(error @ CliError::Failed(_)) => Err(format!("{error:?}")),
            result => Ok(result),
        })
    }

    #[test]
    fn ports_follow_the_base_port_and_are_kept_with_the_data() {
        let dir = tempfile::tempdir().unwrap();
        // Below the ephemeral ports, and above the ports of the cluster tests.
        let data = dir.path().to_str().unwrap();
        let base = 32_560;
        let made = layout(&["--data-dir", data, "--base-port", &base.to_string(), "--nodes", "2"]).unwrap();
        let ports: Vec<_> =
            made.nodes.iter().map(|node| [node.api, node.peer, node.http].map(|a| a.port())).collect();
        assert_eq!(ports, [[base, base + 1, base + 2], [base + 10, base + 11, base + 12]]);
        drop(made);
        let again = once_ports_are_free(&["--data-dir", data, "--nodes", "2"]).unwrap();
        assert_eq!(again.nodes[0].api.port(), base);
        assert!(!again.is_temporary());
        drop(again);
        let other = once_ports_are_free(&["--data-dir", data, "--nodes", "3"]);
        assert!(matches!(other, Err(CliError::Usage(message)) if message.contains("--nodes 2")));
    }

    #[test]
    fn an_explicit_port_that_is_in_use_is_rejected() {
        // Not an ephemeral port: a client could hold its guard port, which would look like another `dev`.
        let port: u16 = 32_620;
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        let error = layout(&["--base-port", &port.to_string()]).unwrap_err();
        let named = format!("but {port} is in use");
        assert!(matches!(&error, CliError::Failed(error) if error.to_string().contains(&named)), "{error:?}");
    }

    #[test]
    fn two_clusters_that_start_at_once_get_different_ports() {
        let one = layout(&[]).unwrap();
        let two = layout(&[]).unwrap();
        assert_ne!(one.nodes[0].api, two.nodes[0].api);
    }

    #[test]
    fn printed_arguments_allow_a_manual_restart() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("my cluster");
        let made = layout(&["--data-dir", data.to_str().unwrap(), "--nodes", "1", "--agents", "1"]).unwrap();
        let node = made.program("node-1").unwrap().arguments();
        assert!(node.starts_with("server --name node-1 --data-dir '") && !node.contains("parent"), "{node}");
        assert!(made.program("agent-1").unwrap().arguments().starts_with("agent --agent-id agent-1"));
    }

    #[test]
    fn network_settings_are_passed_on_without_printing_or_storing_a_password() {
        let agent = |proxy| {
            let line = ["--network-nat", "--network-allow", "10.1.2.0/24", "--network-proxy", proxy];
            layout(&line).unwrap().program("agent-2").unwrap()
        };
        let plain = agent("http://a.test:3128").settings;
        assert_eq!(plain["network_allow"][0].as_str(), Some("10.1.2.0/24"));
        assert_eq!(plain["network_subnet"].as_str(), Some("10.213.4.0/22"));
        assert_eq!(plain["network_proxy"].as_str(), Some("http://a.test:3128"));
        let hidden = agent("http://me:hunter2@a.test:3128");
        assert!(hidden.arguments().ends_with("--network-proxy \"$SANDKEEPER_NETWORK_PROXY\""));
        assert!(!format!("{}{}", hidden.arguments(), hidden.settings).contains("hunter2"));
    }

    #[test]
    fn an_agent_accepts_the_settings_of_every_flag() {
        let dir = tempfile::tempdir().unwrap();
        let line = format!(
            "--runtime oci --runtime-class gvisor=runsc --containerd-address socket --userns --allow-nesting \
             --allow-save-memory --host-dir src={} --network-nat --network-subnet 10.9.0.0/16 --network-dns 10.0.0.53 \
             --network-allow 10.1.2.0/24 --qemu qemu --vm-kernel kernel --vm-cpu-level x86-64-v2 --vm-accel tcg \
             --otlp-endpoint http://127.0.0.1:4317 --trace-sample-ratio 0.5 --disk 1GiB --device-kind a.test/gpu --cdi-dir cdi",
            dir.path().display()
        );
        let made = layout(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let settings = made.program("agent-1").unwrap().settings;
        let file = dir.path().join("agent.toml");
        fs::write(&file, settings.to_string()).unwrap();
        let read = sandkeeper_daemons::agent::ExtraSettings::read(&file).unwrap().args;
        assert_eq!(read.runtime, Some(Runtime::Oci));
        assert_eq!(read.runtime_classes, [Some(("gvisor".to_owned(), "runsc".to_owned()))]);
        assert_eq!(read.host_dirs.len(), 1);
        assert_eq!(read.virtual_machines.qemu, Some(std::path::absolute("qemu").unwrap()));
        // A flag that is not given must not override --agent-config.
        assert!(!layout(&[]).unwrap().program("agent-1").unwrap().settings.contains_key("userns"));
    }

    #[test]
    fn volume_settings_are_passed_on_and_the_store_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let setting = |line: &[&str], name: &str, key: &str| {
            let line = [&["--data-dir", dir.path().to_str().unwrap(), "--base-port", "32660"], line].concat();
            let program = once_ports_are_free(&line).unwrap().program(name).unwrap();
            program.settings[key].as_str().unwrap().to_owned()
        };
        assert!(setting(&[], "node-1", "volume_store").starts_with("file://"));
        assert_eq!(setting(&["--checkpoint-interval", "5s"], "node-1", "checkpoint_interval"), "5s");
        assert_eq!(setting(&["--disk", "1KiB", "--volume-store", "s3://b/p"], "agent-1", "disk"), "1024B");
        assert!(setting(&[], "node-1", "volume_store").starts_with("s3://b/p"));
    }

    #[test]
    fn the_default_slots_follow_the_last_ratios_of_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let slots = |flags: &[&str]| {
            let line = ["--data-dir", dir.path().to_str().unwrap(), "--base-port", "32700", "--agents", "64"];
            once_ports_are_free(&[&line[..], flags].concat()).unwrap().args.slots()
        };
        let plain = slots(&[]);
        assert_eq!(slots(&["--cpu-overcommit", "3", "--memory-overcommit", "2"]), 3 * plain);
        assert_eq!(slots(&[]), 3 * plain);
        assert_eq!(slots(&["--slots", "5"]), 5);
        assert_eq!(slots(&["--cpu-overcommit", "1"]), 2 * plain);
        assert_eq!(slots(&["--memory-overcommit", "1000"]), (1000 * plain).min(4096));
    }

    #[test]
    fn only_the_first_agent_offers_devices() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent.toml");
        fs::write(&file, "device_kinds = ['a.test/gpu']").unwrap();
        for flags in [["--device-kind", "a.test/gpu"], ["--agent-config", file.to_str().unwrap()]] {
            let made = layout(&[&flags[..], &["--cdi-dir", "cdi"]].concat()).unwrap();
            let first = made.program("agent-1").unwrap().settings;
            assert_eq!(first["device_kinds"][0].as_str(), Some("a.test/gpu"));
            assert_eq!(first["cdi_dirs"][0].as_str(), std::path::absolute("cdi").unwrap().to_str());
            assert_eq!(made.program("agent-2").unwrap().settings["device_kinds"].as_str(), Some(""));
        }
    }

    #[test]
    fn a_directory_keeps_its_mode() {
        let secure: &[&str] = &["--secure"];
        for (first, second, advice) in
            [(secure, &[][..], "add that flag"), (&[][..], secure, "remove that flag")]
        {
            let dir = tempfile::tempdir().unwrap();
            let data = ["--data-dir", dir.path().to_str().unwrap()];
            drop(layout(&[&data[..], first].concat()).unwrap());
            let other = layout(&[&data[..], second].concat());
            assert!(matches!(other, Err(CliError::Usage(message)) if message.contains(advice)));
        }
    }

    #[test]
    fn the_default_data_directory_is_temporary() {
        let made = layout(&["--agents", "1", "--slots", "1"]).unwrap();
        let root = made.root().to_owned();
        assert!(made.is_temporary() && root.is_dir());
        assert_eq!(made.agents(), "1 agent with 1 slot each");
        drop(made);
        assert!(!root.exists());
    }
}
