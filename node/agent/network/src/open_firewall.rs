//! `--network-open-firewall`: runs the remedies that [`super::firewall`] finds. Everything here blocks.

use std::collections::BTreeSet;
use std::io;

use ipnet::Ipv4Net;
use parking_lot::Mutex;

use super::firewall::{Blockage, Firewall, output};
use super::{links, plan};

/// How long a firewall's command may take, in seconds.
const TIMEOUT: &str = "60";

/// The commands that have succeeded without effect. Repeating them would only pile up rules.
static INEFFECTIVE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Lets the packets of sandboxes through the firewalls of the calling thread's network, and logs each change.
pub(super) fn keep_open(subnet: Ipv4Net) {
    if let Err(error) = open(subnet) {
        tracing::error!(%error, "cannot open the firewall, so sandboxes may have no egress");
    }
}

fn open(subnet: Ipv4Net) -> io::Result<()> {
    let mut ineffective = INEFFECTIVE.lock();
    let blockages = || Firewall::read().map(|rules| rules.blocking_egress(subnet));
    for Blockage { by, command } in blockages()? {
        if ineffective.contains(&command) {
            continue;
        }
        if let Some(other) =
            links::names()?.iter().find(|name| name.starts_with("sk") && !plan::is_uplink(name))
        {
            return Err(io::Error::other(format!(
                "`{command}` would also cover the interface {other}; let {by} forward the packets of {subnet}"
            )));
        }
        output("timeout", &[TIMEOUT, "sh", "-c", &command])?;
        if blockages()?.iter().any(|left| left.command == command) {
            tracing::warn!("{by} may still drop the packets of sandboxes after `{command}`");
            ineffective.insert(command);
        } else {
            tracing::info!("opened {by} for the packets of sandboxes with `{command}`");
        }
    }
    Ok(())
}
