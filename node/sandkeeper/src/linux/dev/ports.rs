//! Finds and reserves the ports of a `dev` cluster.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context, anyhow};
use sandkeeper_cli_base::error::CliError;

/// The first node's default port.
pub(super) const DEFAULT_BASE_PORT: u16 = 7600;
/// The distance between the first ports of consecutive nodes.
pub(super) const PORTS_A_NODE: u16 = 10;
/// The port blocks to try if the default ports are in use. They are below the kernel's ephemeral ports.
const OTHER_BASE_PORTS: std::ops::Range<u16> = 17_600..32_000;

/// The cluster's ports.
pub(super) struct Ports {
    pub(super) base: u16,
    /// Whether the default ports were in use.
    pub(super) moved: bool,
    /// See [`reserve`].
    pub(super) guard: TcpListener,
}

/// Reserves the ports from `chosen`, or else a free block.
pub(super) fn find_ports(chosen: Option<u16>, nodes: u16) -> Result<Ports, CliError> {
    if let Some(base) = chosen {
        return match reserve(base, nodes) {
            Ok(guard) => Ok(Ports { base, moved: false, guard }),
            // Only `dev` listens on the guard port.
            Err(taken) if taken == base + PORTS_A_NODE - 1 && !is_free(base) => {
                Err(CliError::Failed(anyhow!(
                    "another `sandkeeper dev` is using --base-port {base}; connect to it with \
                     SANDKEEPER_SERVERS=127.0.0.1:{base}, stop it, or choose another --base-port"
                )))
            }
            Err(taken) => Err(CliError::Failed(anyhow!(
                "--base-port {base} needs the ports {base} to {}, but {taken} is in use; stop the process that \
                 listens on it, or choose another --base-port",
                last_port(base, nodes)
            ))),
        };
    }
    // Start at an offset based on the PID, so that clusters that start concurrently rarely pick the same ports.
    let blocks: Vec<u16> = OTHER_BASE_PORTS.step_by(100).collect();
    let first = std::process::id() as usize % blocks.len();
    let others = blocks.iter().copied().cycle().skip(first).take(blocks.len());
    let ports = std::iter::once(DEFAULT_BASE_PORT).chain(others).find_map(|base| {
        let guard = reserve(base, nodes).ok()?;
        Some(Ports { base, moved: base != DEFAULT_BASE_PORT, guard })
    });
    Ok(ports.context("cannot find free ports; set --base-port")?)
}

/// Reserves a block of ports by listening on a guard port that no node uses, so that no other `dev` takes the block
/// before the nodes start. The error is the first port that is in use.
fn reserve(base: u16, nodes: u16) -> Result<TcpListener, u16> {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|_| port);
    let guard = listen(base + PORTS_A_NODE - 1)?;
    let ports = (0..nodes).flat_map(|index| (0..3).map(move |offset| base + PORTS_A_NODE * index + offset));
    for port in ports {
        listen(port)?;
    }
    Ok(guard)
}

pub(super) fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// The last port that [`reserve`] checks.
fn last_port(base: u16, nodes: u16) -> u16 {
    base + (PORTS_A_NODE * (nodes - 1) + 2).max(PORTS_A_NODE - 1)
}
