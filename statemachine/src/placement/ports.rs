//! Checks that an agent can provide a sandbox's network, and assigns host ports.

use crate::access::Isolation;
use crate::spec::network::{Connection, Network, NetworkMode, PublishedPort};
use crate::spec::shared_spec::Shape;
use crate::state::Agent;

/// Why an agent cannot provide a sandbox's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It does not support the network mode.
    Mode,
    /// A requested port is taken, or too few are left.
    Ports,
}

/// The network mode that `agent` would give a sandbox of this shape.
pub(crate) fn network_on(agent: &Agent, shape: &Shape) -> Option<NetworkMode> {
    const OF_CONTAINERS: &[NetworkMode] = &[NetworkMode::Bridge, NetworkMode::Host, NetworkMode::None];
    let is_container = agent.spec.effective_capabilities().adds_container(shape);
    let offered = if is_container { OF_CONTAINERS } else { &agent.spec.networks[..] };
    let nests = shape.needs.is_some_and(|needs| needs.nesting.is_some());
    match shape.network.mode {
        Some(mode) => offered.iter().copied().find(|offer| *offer == mode),
        None if nests || shape.isolation == Some(Isolation::RuntimeAndNetwork) => {
            offered.iter().copied().find(|offer| *offer != NetworkMode::Host)
        }
        None => offered.first().copied(),
    }
}

/// Like [`network_on`], if the agent also has the ports.
pub(crate) fn connectable(agent: &Agent, shape: &Shape) -> Result<NetworkMode, Obstacle> {
    let wanted = &shape.network;
    let mode = network_on(agent, shape).ok_or(Obstacle::Mode)?;
    let (is_possible, are_ports_free) = match mode {
        NetworkMode::None => (shape.ports.is_empty(), true),
        NetworkMode::Host => {
            let same = wanted.host_ports.iter().all(|(port, host_port)| port == host_port);
            (same, !shape.ports.iter().any(|port| agent.ports.contains(port)))
        }
        NetworkMode::Bridge => {
            let taken = wanted.host_ports.values().any(|port| agent.ports.contains(port));
            (true, !taken && has_free_ports(agent, shape))
        }
    };
    match (is_possible, are_ports_free) {
        (false, _) => Err(Obstacle::Mode),
        (true, false) => Err(Obstacle::Ports),
        (true, true) => Ok(mode),
    }
}

/// Whether the agent's range has a free port for each sandbox port without a fixed host port.
fn has_free_ports(agent: &Agent, shape: &Shape) -> bool {
    let range = agent.spec.port_range;
    let fixed = &shape.network.host_ports;
    let wanted = shape.ports.len() - fixed.len();
    // Count the free ports only if there may be too few.
    if wanted == 0 || agent.ports.len() + shape.ports.len() <= range.len() {
        return true;
    }
    let taken = agent.ports.range(range.first..=range.last).count();
    let fixed = fixed.values().filter(|port| range.contains(**port)).count();
    taken + fixed + wanted <= range.len()
}

/// Chooses the host ports for `ports` on an agent that passes [`connectable`]. The search for dynamic ports begins at
/// offset `start` in the agent's range. This avoids reusing a port that was just released and may still get
/// connections.
pub(crate) fn connect(
    agent: &Agent,
    mode: NetworkMode,
    ports: &[u16],
    wanted: &Network,
    start: u64,
) -> Connection {
    let is_free =
        |port: &u16| !agent.ports.contains(port) && !wanted.host_ports.values().any(|fixed| fixed == port);
    let mut free = agent.spec.port_range.ports_from(start).filter(is_free);
    let mut choose = |port: u16| match (mode, wanted.host_ports.get(&port)) {
        (NetworkMode::Host, _) => port,
        (_, Some(fixed)) => *fixed,
        (_, None) => free.next().expect("placement chooses only agents with enough free ports"),
    };
    let published = |port: &u16| PublishedPort { port: *port, host_port: choose(*port) };
    let ports =
        if mode == NetworkMode::None { Box::default() } else { ports.iter().map(published).collect() };
    Connection { mode, ports }
}
