//! Turns on IP forwarding in the host's network for sandboxes only.
//!
//! The kernel's setting applies to all interfaces, and would make the host a router. If an agent is the one to turn it
//! on, it first adds a table that drops all other forwarded packets. All agents of the host share that table, and the
//! last one to leave turns forwarding off again. Each also keeps a marker file, because a firewall reload removes the
//! table. Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use procfs::KernelVersion;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_base::netns;

use super::{links, nat, plan};

const SETTING: &str = "/proc/sys/net/ipv4/ip_forward";
const TABLE: &str = "sandkeeper_forwarding";
/// The settings of each interface.
const INTERFACES: &str = "/proc/sys/net/ipv4/conf";
/// The default bridges of programs that need forwarding.
const OTHER_BRIDGES: [&str; 7] = ["cni0", "docker0", "incusbr0", "lxcbr0", "lxdbr0", "podman0", "virbr0"];

/// One agent's share in the host's forwarding.
#[derive(Clone, Debug)]
pub(super) struct HostForwarding {
    /// Contains the id of the boot in which an agent turned forwarding on, and then the interfaces that forwarded
    /// before. Each is on its own line.
    marker: PathBuf,
    boot_id: String,
}

impl HostForwarding {
    pub(super) fn new(data_dir: &Path, boot_id: &str) -> Self {
        Self { marker: data_dir.join("forwarding"), boot_id: boot_id.to_owned() }
    }

    /// Makes the host forward the sandboxes' packets. The agent's uplink must exist.
    pub(super) fn enable(&self) -> io::Result<()> {
        let _lock = lock()?;
        let is_on = is_set(Path::new(SETTING));
        let kept =
            if is_on { self.kept()? } else { Some([forwarding_interfaces()?, engine_marks()?].concat()) };
        let Some(kept) = kept else { return Ok(()) };
        let marker = [std::slice::from_ref(&self.boot_id), &kept].concat().join("\n");
        files::replace(&self.marker, marker.as_bytes(), Durability::UntilReboot).map_err(io::Error::other)?;
        // Older kernels do not tell the hook `postrouting` where a packet has come from.
        let passes_bridges = KernelVersion::current().is_ok_and(|own| own >= KernelVersion::new(5, 5, 0));
        nat::replace(TABLE, &rules(&kept, passes_bridges))
            .or_else(|_| nat::replace(TABLE, &rules(&kept, false)))?;
        tracing::warn!(
            "the host forwards only for sandboxes and for bridges with NAT, and the nftables table {TABLE} drops all \
             other packets; if it must also route, as for a VPN, turn net.ipv4.ip_forward on before the agent starts"
        );
        if is_on { Ok(()) } else { fs::write(SETTING, "1") }
    }

    /// Undoes [`Self::enable`], unless another agent or a container engine needs it. The agent's uplink must be gone.
    pub(super) fn disable(&self) -> io::Result<()> {
        let _lock = lock()?;
        if let Some(kept) = self.kept()?
            && !is_needed(&kept)?
        {
            // This resets the setting of every interface.
            fs::write(SETTING, "0")?;
            for name in kept {
                // The interface may be gone.
                let _ = fs::write(Path::new(INTERFACES).join(name).join("forwarding"), "1");
            }
            nat::delete(TABLE)?;
        }
        files::remove(&self.marker).map_err(io::Error::other)
    }

    /// Whether the table is in place, if one is needed.
    pub(super) fn is_intact(&self) -> io::Result<bool> {
        Ok(self.read_marker().is_none() || nat::exists(TABLE)?)
    }

    /// The interfaces that forwarded before an agent turned forwarding on. `None`: no agent did.
    fn kept(&self) -> io::Result<Option<Vec<String>>> {
        match self.read_marker() {
            None if nat::exists(TABLE)? => nat::interface_set(TABLE, "kept").map(Some),
            marked => Ok(marked),
        }
    }

    fn read_marker(&self) -> Option<Vec<String>> {
        let marker = fs::read_to_string(&self.marker).ok()?;
        let mut lines = marker.lines();
        (lines.next()? == self.boot_id).then(|| lines.map(str::to_owned).collect())
    }
}

/// Docker and its like may be installed later, and then find forwarding on. With `passes_bridges`, what they translate to or
/// from a bridge passes. So do packets that stay on a bridge, which `postrouting` sees without an input interface.
fn rules(kept: &[String], passes_bridges: bool) -> String {
    let for_bridges = |rules| if passes_bridges { rules } else { "" };
    let bridged =
        for_bridges("meta iifkind \"bridge\" accept; meta oifkind \"bridge\" ct status snat,dnat accept");
    let untranslated = for_bridges(
        "meta nfproto ipv4 meta iifkind \"bridge\" iifname != @kept oifname != \"sk*\" goto only_translated",
    );
    let elements =
        if kept.is_empty() { String::new() } else { format!("elements = {{ \"{}\" }}", kept.join("\", \"")) };
    format!(
        "set kept {{
            type ifname
            {elements}
        }}
        chain forward {{
            type filter hook forward priority filter;
            iifname @kept accept
            {bridged}
            meta nfproto ipv4 iifname != \"sk*\" oifname != \"sk*\" drop
        }}
        chain only_translated {{
            ct status snat,dnat accept
            drop
        }}
        chain postrouting {{
            type filter hook postrouting priority srcnat + 10;
            {untranslated}
        }}"
    )
}

fn is_set(setting: &Path) -> bool {
    fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}

/// The interfaces whose own setting forwards the packets that they receive.
fn forwarding_interfaces() -> io::Result<Vec<String>> {
    let entries =
        fs::read_dir(INTERFACES)?.flatten().filter(|entry| is_set(&entry.path().join("forwarding")));
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| name != "default" && !name.contains('"') && !plan::is_uplink(name)).collect())
}

/// Excludes the host's other agents until the file is closed.
fn lock() -> io::Result<File> {
    let directory = File::open(netns::DIRECTORY)?;
    directory.lock()?;
    Ok(directory)
}

/// An entry for each of [`OTHER_BRIDGES`] that exists. They are stored with the kept interfaces, and match none.
fn engine_marks() -> io::Result<Vec<String>> {
    let bridges = links::names()?.into_iter().filter(|name| OTHER_BRIDGES.contains(&name.as_str()));
    Ok(bridges.map(|name| format!("had:{name}")).collect())
}

/// A bridge that existed while forwarding was off does not need it.
fn is_needed(kept: &[String]) -> io::Result<bool> {
    let has_new_engine = engine_marks()?.iter().any(|mark| !kept.contains(mark));
    Ok(has_new_engine || links::names()?.iter().any(|name| plan::is_uplink(name)))
}
