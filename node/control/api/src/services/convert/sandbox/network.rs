//! Networks and ports.

use std::collections::BTreeMap;

use sandkeeper_control_wire::{mode, mode_of};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Network, PortRange};

use crate::services::convert::Fields;

/// Decodes the network settings of a sandbox.
pub(in crate::services::convert) fn decode(
    fields: &mut Fields,
    mode: i32,
    host_ports: &BTreeMap<i32, i32>,
) -> Network {
    let mode = fields.enum_value("network", mode).and_then(mode_of);
    let pairs = host_ports.iter().filter_map(|(port, host_port)| {
        Some((fields.port("host_ports", *port)?, fields.port("host_ports", *host_port)?))
    });
    Network { host_ports: pairs.collect(), mode }
}

/// Encodes the requested network mode.
pub(in crate::services::convert) fn requested_mode(network: &Network) -> i32 {
    network.mode.map_or_default(mode).into()
}

/// Encodes the requested host ports.
pub(in crate::services::convert) fn requested_host_ports(network: &Network) -> BTreeMap<i32, i32> {
    network.host_ports.iter().map(|(port, host_port)| ((*port).into(), (*host_port).into())).collect()
}

/// Encodes a range of host ports.
pub(in crate::services::convert) fn port_range(range: PortRange) -> v1::PortRange {
    v1::PortRange { first: range.first.into(), last: range.last.into() }
}
