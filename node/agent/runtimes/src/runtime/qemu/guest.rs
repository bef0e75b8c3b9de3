//! Describes a sandbox to its guest. This module does no I/O.

use std::collections::BTreeMap;

use oci_spec::image::ImageConfiguration;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_agent_network::GuestNetwork;
use sandkeeper_agent_settings::QemuConfig;
use sandkeeper_supervisor::PAUSE;
use sandkeeper_supervisor::trust::Trust;
use sandkeeper_vm::protocol::{Identity, Network, Spec, Volume};

use crate::runtime::images;

/// The RAM of a sandbox that has no memory limit.
const DEFAULT_RAM_BYTES: u64 = 512 << 20;
/// The least RAM with which the kernel and the supervisor leave enough for a workload.
pub(super) const MIN_RAM_BYTES: u64 = 128 << 20;

pub(super) fn ram_bytes(sandbox: &SandboxSpec) -> u64 {
    if sandbox.memory_bytes == 0 { DEFAULT_RAM_BYTES } else { sandbox.memory_bytes }
}

/// The host's limit for the guest, QEMU and the runner together.
pub(super) fn host_memory_bytes(sandbox: &SandboxSpec) -> u64 {
    let ram = ram_bytes(sandbox);
    ram.saturating_add(sandkeeper_vm::qemu::overhead_bytes(ram))
}

/// The volumes that the guest mounts, in the order of their devices. It depends only on their paths, because a restored
/// guest expects each where it was.
pub(super) fn volumes(sandbox: &SandboxSpec) -> Vec<Volume> {
    let mut mounted: Vec<_> = sandbox
        .volumes
        .iter()
        .filter(|volume| matches!(volume.kind, VolumeKind::Named | VolumeKind::Home))
        .collect();
    mounted.sort_by_key(|volume| std::path::Path::new(&volume.path));
    let numbered = mounted.into_iter().enumerate().map(|(index, volume)| Volume {
        serial: format!("volume{index}"),
        path: volume.path.clone().into(),
        read_only: volume.read_only,
        home: volume.kind == VolumeKind::Home,
    });
    numbered.collect()
}

/// Everything that a guest needs. A restored one takes only the identity.
pub(super) fn spec(
    sandbox: &SandboxSpec,
    image: &ImageConfiguration,
    network: Option<GuestNetwork>,
    trust: Option<Trust>,
    config: &QemuConfig,
) -> Result<Spec, SpecRefusal> {
    let command = images::command_line(sandbox, image)?;
    // The guest sets the variables of `trust` itself. One that an older version saved lacks the files that they name.
    let variables = images::environment(&SandboxSpec { authority: None, ..sandbox.clone() }, image, None);
    let pairs = variables.iter().filter_map(|variable| variable.split_once('='));
    let envs: BTreeMap<_, _> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let name_servers = network.iter().flat_map(|network| &network.name_servers);
    let resolv_conf: Vec<_> = name_servers.map(|server| format!("nameserver {server}\n")).collect();
    let identity = Identity {
        hostname: sandbox.name.clone(),
        envs,
        hosts: images::hosts(&sandbox.name),
        resolv_conf: resolv_conf.concat(),
        network: network.map(|GuestNetwork { mac, address, gateway, routes, .. }| Network {
            mac,
            address,
            gateway,
            routes,
        }),
        trust,
    };
    Ok(Spec {
        no_init: command != [PAUSE] && (sandbox.no_init || images::has_own_init(&command, &variables)),
        command,
        working_dir: images::working_dir(sandbox, image),
        user: images::user_name(image),
        protected_envs: Vec::new(),
        disk_image: None,
        identity,
        volumes: volumes(sandbox),
        read_only_root: sandbox.read_only_root,
        scratch_paths: images::image_volumes(sandbox, image),
        allow_setuid: sandbox.allow_setuid,
        nesting: sandbox.nesting(),
        stop_signal: Some(images::stop_signal(sandbox, image)),
        open_files: Some(config.open_files),
        processes: Some(config.processes),
    })
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::spec::VolumeSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_guest_gets_the_defaults_of_its_image() {
        let image = json!({
            "architecture": "amd64", "os": "linux", "rootfs": { "type": "layers", "diff_ids": [] },
            "config": { "Cmd": ["/sbin/init"], "Env": ["A=b=c"], "User": "app", "StopSignal": "SIGQUIT" },
        });
        let image = serde_json::from_value(image).unwrap();
        let config = QemuConfig::default();
        let guest = spec(&SandboxSpec::default(), &image, None, None, &config).unwrap();
        assert_eq!((guest.user.as_str(), guest.stop_signal, guest.no_init), ("app", Some(3), true));
        assert_eq!(guest.identity.envs["A"], "b=c");
        assert!(!guest.identity.envs.contains_key("HOME"), "the guest looks it up");
        let paused = SandboxSpec { command: vec![PAUSE.to_owned()], no_init: true, ..SandboxSpec::default() };
        let guest = spec(&paused, &image, None, None, &config).unwrap();
        assert_eq!((guest.stop_signal, guest.no_init), (Some(15), false));
    }

    #[test]
    fn devices_are_ordered_by_path_with_parents_first() {
        let volume = |kind, path: &str| VolumeSpec {
            volume_id: path.to_owned(),
            attachment: 1,
            kind,
            path: path.to_owned(),
            read_only: false,
        };
        let mut sandbox = SandboxSpec::default();
        sandbox.volumes.extend(["/b", "/a/x", "/a"].map(|path| volume(VolumeKind::Named, path)));
        sandbox.volumes.extend([VolumeKind::Disk, VolumeKind::Machine].map(|kind| volume(kind, "")));
        let first = volumes(&sandbox);
        assert!(first.iter().map(|volume| volume.path.to_str().unwrap()).eq(["/a", "/a/x", "/b"]));
        sandbox.volumes.reverse();
        assert_eq!(volumes(&sandbox), first);
    }
}
