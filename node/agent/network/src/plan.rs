//! Allocates sandbox addresses, and names network resources. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::error::SetupError;

/// The most sandboxes on one bridge. Linux has 1,024 ports per bridge, and reserves the first.
const BRIDGE_PORTS: usize = 1_023;

/// Why this subnet is unusable, for users. `None`: it is usable.
pub fn unusable(subnet: Ipv4Net) -> Option<String> {
    let network = subnet.network();
    if subnet.addr() != network {
        return Some(format!("subnet {subnet} has host bits set; did you mean {}?", subnet.trunc()));
    }
    if subnet.prefix_len() > 29 {
        return Some(format!("subnet {subnet} is too small: a /29 holds 4 sandboxes, and a /22 holds 1,020"));
    }
    if subnet.prefix_len() < 8 || network.is_loopback() || network.is_multicast() || network.is_unspecified()
    {
        return Some(format!(
            "subnet {subnet} cannot be used for sandboxes; choose a private range, such as 10.200.0.0/22"
        ));
    }
    None
}

/// The address of the bridge.
pub(super) fn gateway(subnet: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(subnet.network().to_bits() + 1)
}

/// The host's address for egress: the last in the subnet.
pub(super) fn host_address(subnet: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(subnet.broadcast().to_bits() - 1)
}

/// The name of the bridge's end of a sandbox's link. It fits the limit of 15 characters, and is unique because
/// addresses are.
pub(super) fn link_name(address: Ipv4Addr) -> String {
    format!("sb{:08x}", address.to_bits())
}

/// The hardware address of the interface that has `address`.
pub(super) fn hardware_address(address: Ipv4Addr) -> [u8; 6] {
    let [first, second, third, fourth] = address.octets();
    [0x02, 0x53, first, second, third, fourth]
}

/// Whether an interface of the host is the uplink of some agent ([`Names::uplink`]).
pub(super) fn is_uplink(name: &str) -> bool {
    name.strip_prefix("sk")
        .is_some_and(|tag| tag.len() == 8 && tag.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The host-wide names of an agent's network namespaces: `sandkeeper-TAG` for its bridge, and `sandkeeper-TAG-ID` for a
/// sandbox.
#[derive(Clone, Debug)]
pub(super) struct Names {
    hub: String,
    tag: String,
}

impl Names {
    /// The tag is derived from the data directory's path, so an agent that lost its data still finds its leftovers.
    pub(super) fn new(data_dir: &std::path::Path) -> Self {
        let tag = format!("{:08x}", crc32fast::hash(data_dir.as_os_str().as_encoded_bytes()));
        Self { hub: format!("sandkeeper-{tag}"), tag }
    }

    /// The host's interface that leads to the bridge, for egress.
    pub(super) fn uplink(&self) -> String {
        format!("sk{}", self.tag)
    }

    pub(super) fn hub(&self) -> &str {
        &self.hub
    }

    pub(super) fn of_sandbox(&self, sandbox_id: &str) -> String {
        format!("{}-{sandbox_id}", self.hub)
    }

    /// The sandbox id in a namespace's name, if it belongs to this agent.
    pub(super) fn sandbox<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(&self.hub)?.strip_prefix('-').filter(|id| !id.is_empty())
    }
}

/// The allocated addresses.
#[derive(Debug)]
pub(super) struct Addresses {
    subnet: Ipv4Net,
    by_sandbox: BTreeMap<String, Ipv4Addr>,
    taken: BTreeSet<Ipv4Addr>,
    /// The address that was allocated last.
    last: Ipv4Addr,
}

impl Addresses {
    pub(super) fn new(subnet: Ipv4Net) -> Self {
        Self { subnet, by_sandbox: BTreeMap::new(), taken: BTreeSet::new(), last: gateway(subnet) }
    }

    pub(super) fn get(&self, sandbox_id: &str) -> Option<Ipv4Addr> {
        self.by_sandbox.get(sandbox_id).copied()
    }

    /// Records a sandbox's existing address, which may be in another subnet.
    pub(super) fn insert(&mut self, sandbox_id: &str, address: Ipv4Addr) {
        self.release(sandbox_id);
        self.by_sandbox.insert(sandbox_id.to_owned(), address);
        self.taken.insert(address);
    }

    /// Whether enough addresses and bridge ports are free that some may be held by no sandbox.
    pub(super) fn has_plenty(&self) -> bool {
        const MARGIN: usize = 128;
        self.taken.len() + MARGIN < BRIDGE_PORTS.min(1 << (32 - self.subnet.prefix_len()))
    }

    /// Allocates the next free address, round robin. A released one is not reused at once, because peers may still send
    /// to it.
    pub(super) fn allocate(&mut self, sandbox_id: &str) -> Result<Ipv4Addr, SetupError> {
        let first = gateway(self.subnet).to_bits() + 1;
        let end = host_address(self.subnet).to_bits();
        let capacity = BRIDGE_PORTS.min((end - first) as usize);
        if self.taken.len() >= capacity {
            return Err(SetupError::new(format!(
                "all {capacity} sandbox addresses of this agent are in use (subnet {}); terminate some \
                 sandboxes, or set a larger --network-subnet (limit {BRIDGE_PORTS} addresses)",
                self.subnet
            )));
        }
        let next = self.last.to_bits() + 1;
        let address = (next..end)
            .chain(first..next.min(end))
            .map(Ipv4Addr::from_bits)
            .find(|address| !self.taken.contains(address))
            .ok_or_else(|| SetupError::new(format!("subnet {} has no free address", self.subnet)))?;
        self.insert(sandbox_id, address);
        self.last = address;
        Ok(address)
    }

    pub(super) fn release(&mut self, sandbox_id: &str) {
        if let Some(address) = self.by_sandbox.remove(sandbox_id) {
            self.taken.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(subnet: &str) -> Addresses {
        Addresses::new(subnet.parse().unwrap())
    }

    #[test]
    fn addresses_rotate_until_the_subnet_is_exhausted() {
        let mut addresses = addresses("10.1.2.0/29");
        let given: Vec<_> =
            (3..7).map(|id| addresses.allocate(&id.to_string()).unwrap().octets()[3]).collect();
        assert_eq!(given, [2, 3, 4, 5]);
        let refusal = addresses.allocate("one more").unwrap_err().to_string();
        assert!(
            refusal.contains("all 4 sandbox addresses") && refusal.contains("--network-subnet"),
            "{refusal}"
        );
        addresses.release("3");
        addresses.release("6");
        assert_eq!(addresses.allocate("a").unwrap(), Ipv4Addr::new(10, 1, 2, 2));
        addresses.release("a");
        assert_eq!(
            addresses.allocate("b").unwrap(),
            Ipv4Addr::new(10, 1, 2, 5),
            "not the one just given back"
        );
    }

    #[test]
    fn addresses_are_limited_by_the_bridge_ports() {
        let mut addresses = addresses("10.0.0.0/8");
        for id in 0..BRIDGE_PORTS {
            addresses.allocate(&id.to_string()).unwrap();
        }
        assert!(
            addresses.allocate("one more").unwrap_err().to_string().contains("all 1023 sandbox addresses")
        );
    }

    #[test]
    fn a_recovered_sandbox_keeps_its_address_and_link_name() {
        let mut addresses = addresses("10.1.2.0/29");
        addresses.insert("old", Ipv4Addr::new(10, 1, 2, 2));
        addresses.insert("older", Ipv4Addr::new(192, 168, 0, 2));
        assert_eq!(addresses.allocate("new").unwrap(), Ipv4Addr::new(10, 1, 2, 3));
        assert_eq!(addresses.get("old"), Some(Ipv4Addr::new(10, 1, 2, 2)));
        assert_eq!(link_name(Ipv4Addr::new(255, 1, 2, 3)), "sbff010203");
    }

    #[test]
    fn subnets_that_can_not_work_are_refused() {
        for (bad, says) in [
            ("10.0.0.1/24", "did you mean 10.0.0.0/24?"),
            ("10.0.0.0/30", "too small"),
            ("127.0.0.0/16", "cannot be used for sandboxes"),
            ("0.0.0.0/0", "cannot be used for sandboxes"),
        ] {
            let why = unusable(bad.parse().unwrap()).unwrap();
            assert!(why.contains(says), "{why}");
        }
        assert_eq!(unusable("10.0.0.0/29".parse().unwrap()), None);
    }

    #[test]
    fn an_agent_knows_its_own_namespaces() {
        let ours = Names::new("/a".as_ref());
        let theirs = Names::new("/b".as_ref());
        let name = ours.of_sandbox("web-1");
        assert_eq!((ours.sandbox(&name), theirs.sandbox(&name)), (Some("web-1"), None));
        assert_eq!(ours.sandbox(ours.hub()), None);
    }
}
