//! Networks and ports.

use std::collections::BTreeMap;

use sandkeeper_control_leader::wire::{mode, mode_of};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Network, PortRange};

use crate::services::convert::Fields;

/// Decodes the network settings of a sandbox.
pub(in crate::services::convert) fn wanted(
    fields: &mut Fields,
    mode: i32,
    host_ports: &BTreeMap<i32, i32>,
) -> Network {
    let mode = fields.enum_value("network", mode).and_then(mode_of);
    let pairs = host_ports.iter().filter_map(|(port, host_port)| {
        let of = "host_ports";
        Some((fields.port(of, *port)?, fields.port(of, *host_port)?))
    });
    Network { host_ports: pairs.collect(), mode }
}

/// Encodes the requested network settings.
pub(in crate::services::convert) fn asked(network: &Network) -> (i32, BTreeMap<i32, i32>) {
    let pairs = network.host_ports.iter().map(|(port, host_port)| ((*port).into(), (*host_port).into()));
    (network.mode.map(mode).unwrap_or_default().into(), pairs.collect())
}

/// Encodes a range of host ports.
pub(in crate::services::convert) fn port_range(range: PortRange) -> v1::PortRange {
    v1::PortRange { first: range.first.into(), last: range.last.into() }
}
