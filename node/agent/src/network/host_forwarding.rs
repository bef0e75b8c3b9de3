//! Turns on IP forwarding in the host's network for sandboxes only.
//!
//! The kernel's setting applies to all interfaces, and would make the host a router. If an agent is the one to turn it
//! on, it first adds a table that drops all other forwarded packets. All agents of the host share that table, and the
//! last one to leave turns forwarding off again. Each also keeps a marker file, because a firewall reload removes the
//! table. Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{nat, plan};
use crate::files::{self, Durability};
use crate::netns;

const SETTING: &str = "/proc/sys/net/ipv4/ip_forward";
const TABLE: &str = "sandkeeper_forwarding";
/// With `br_netfilter`, the hook also sees packets that stay on one bridge. They do not depend on the setting.
const RULES: &str = "chain forward {
    type filter hook forward priority filter;
    meta iifkind \"bridge\" fib daddr . iif oif exists accept
    meta nfproto ipv4 iifname != \"sk*\" oifname != \"sk*\" drop
}";

/// One agent's share in the host's forwarding.
#[derive(Clone, Debug)]
pub(super) struct HostForwarding {
    /// Contains the id of the boot in which an agent turned forwarding on.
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
        let is_on = fs::read_to_string(SETTING)?.trim() == "1";
        if is_on && !self.is_ours()? {
            return Ok(());
        }
        files::replace(&self.marker, self.boot_id.as_bytes(), Durability::UntilReboot)
            .map_err(io::Error::other)?;
        nat::replace(TABLE, RULES)?;
        if is_on { Ok(()) } else { fs::write(SETTING, "1") }
    }

    /// Undoes [`Self::enable`], unless another agent still has an uplink. The agent's own must be gone.
    pub(super) fn disable(&self) -> io::Result<()> {
        let _lock = lock()?;
        if self.is_ours()? && !has_uplinks()? {
            fs::write(SETTING, "0")?;
            nat::delete(TABLE)?;
        }
        files::remove(&self.marker).map_err(io::Error::other)
    }

    /// Whether the table is in place, if one is needed.
    pub(super) fn is_whole(&self) -> io::Result<bool> {
        Ok(!self.is_marked() || nat::exists(TABLE)?)
    }

    /// Whether this agent or another one turned forwarding on.
    fn is_ours(&self) -> io::Result<bool> {
        Ok(self.is_marked() || nat::exists(TABLE)?)
    }

    fn is_marked(&self) -> bool {
        fs::read_to_string(&self.marker).is_ok_and(|boot_id| boot_id == self.boot_id)
    }
}

/// Excludes the host's other agents until the file is closed.
fn lock() -> io::Result<File> {
    let directory = File::open(netns::DIRECTORY)?;
    directory.lock()?;
    Ok(directory)
}

fn has_uplinks() -> io::Result<bool> {
    let interfaces = fs::read_to_string("/proc/thread-self/net/dev")?;
    Ok(interfaces
        .lines()
        .filter_map(|line| line.split_once(':'))
        .any(|(name, _)| plan::is_uplink(name.trim())))
}
