//! Combines the flags of `dev` with --agent-config, where `dev` itself must know the result.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use sandkeeper_agent::host::{Blockage, Firewall};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_daemons::agent::ExtraSettings;
use sandkeeper_daemons::machine;

use super::overcommit::Overcommit;
use super::{DevArgs, MAX_SLOTS};

/// The least default for each agent. The demo, which fills all slots, has this many.
const MIN_SLOTS: u64 = 4;
/// Most sandboxes of a developer are idle, so a machine with few CPUs still gets a slot for this much memory.
const MEMORY_PER_SLOT: u64 = 512 << 20;
const DEFAULT_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 213, 0, 0), 16);

impl DevArgs {
    /// The slots of each agent.
    pub(super) fn slots(&self) -> u64 {
        self.slots.or(self.default_slots).unwrap_or(MIN_SLOTS)
    }

    /// A copy whose default slots suffice for these ratios.
    pub(super) fn with_slots_for(&self, ratios: Overcommit) -> Self {
        Self {
            default_slots: self.default_slots.map(|slots| ratios.scale(slots).min(MAX_SLOTS)),
            ..self.clone()
        }
    }

    /// The subnet that the agents share.
    pub(super) fn subnet(&self) -> Ipv4Net {
        self.agent.network_subnet.unwrap_or(DEFAULT_SUBNET)
    }

    /// Whether --agent-config has this setting, which the settings of `dev` would override.
    pub(super) fn file_sets(&self, key: &str) -> bool {
        self.site.agent.contains_key(key)
    }

    /// Reads the files that the flags name. Blocks.
    pub(super) fn read_site(&mut self) -> Result<(), CliError> {
        let extra = self.site_flags.agent_settings()?;
        self.site_flags.apply(extra.as_ref(), &mut self.site)?;
        self.slots = self.slots.or(extra.as_ref().and_then(|extra| extra.args.slots));
        if self.slots.is_none() && !self.demo {
            let total = machine::slots().max(machine::memory_bytes().unwrap_or_default() / MEMORY_PER_SLOT);
            self.default_slots = Some((total / u64::from(self.agents.max(1))).clamp(MIN_SLOTS, MAX_SLOTS));
        }
        if !self.site.proxy.is_empty() {
            self.agent.network_proxy.get_or_insert_with(|| self.site.proxy.clone());
        }
        let Some(ExtraSettings { path, args, .. }) = extra else { return Ok(()) };
        if self.agents > 1 && self.file_sets("listen_http") {
            return Err(CliError::Usage(
                "agents cannot share `listen_http` of --agent-config; add --agents 1".to_owned(),
            ));
        }
        self.agent_file = Some(path);
        // The agents read the file themselves. `dev` needs these settings for its checks, and to divide the subnet.
        self.runtime = self.runtime.or(args.runtime);
        self.agent.network_nat |= args.network_nat.unwrap_or_default();
        self.agent.network_subnet = self.agent.network_subnet.or(args.network_subnet);
        self.agent.containerd_address = self.agent.containerd_address.take().or(args.containerd_address);
        if self.agent.runtime_classes.is_empty() {
            self.agent.runtime_classes.extend(args.runtime_classes.into_iter().flatten());
        }
        if self.agent.device_kinds.is_empty() {
            self.agent.device_kinds.extend(args.device_kinds.into_iter().flatten());
        }
        let machines = &mut self.virtual_machines;
        machines.qemu = machines.qemu.take().or(args.virtual_machines.qemu);
        machines.vm_kernel = machines.vm_kernel.take().or(args.virtual_machines.vm_kernel);
        Ok(())
    }

    /// Prints the remedy if sandboxes will not get the egress that --network-nat asks for. Blocks.
    pub(super) fn warn_of_blocked_egress(&self) {
        if !self.agent.network_nat {
            return;
        }
        if self.agent.network_proxy.is_none() {
            self.site.warn_of_unused_proxy();
        }
        // Without root, no packet is forwarded.
        if !nix::unistd::geteuid().is_root() || self.site.agent_flag("network_open_firewall") == Some(true) {
            return;
        }
        for Blockage { by, command, .. } in
            Firewall::read().iter().flat_map(|rules| rules.blocking_egress(self.subnet()))
        {
            warning(&format!(
                "sandboxes have no egress, because {by} drops forwarded packets; as root, run `{command}`"
            ));
        }
    }
}
