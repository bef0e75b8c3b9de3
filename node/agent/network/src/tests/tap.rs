//! What a guest can send through its tap device. The test writes the guest's frames, and the world is its namespace.

use super::egress::{ALLOWED, HOST, WORLD, listen, receive};
use super::*;

const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
/// The length of the header that precedes each frame on the device.
const VIRTIO_HEADER: usize = 10;

/// A UDP datagram to port 53, after its Ethernet type.
fn datagram(from: Ipv4Addr, to: Ipv4Addr, text: &str) -> Vec<u8> {
    let length = 8 + text.len() as u8;
    let mut ip =
        [&[0x45, 0, 0, 20 + length, 0, 0, 0, 0, 64, 17, 0, 0][..], &from.octets(), &to.octets()].concat();
    let sum: u32 = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    ip[10..12].copy_from_slice(&(!((sum & 0xffff) + (sum >> 16)) as u16).to_be_bytes());
    [&IPV4[..], &ip, &[0x30, 0, 0, 53, 0, length, 0, 0], text.as_bytes()].concat()
}

/// An ARP request, after its Ethernet type.
fn who_has(target: Ipv4Addr, mac: [u8; 6], from: Ipv4Addr) -> Vec<u8> {
    [&ARP[..], &[0, 1, 8, 0, 6, 4, 0, 1], &mac, &from.octets(), &[0; 6], &target.octets()].concat()
}

#[test]
#[ignore = "needs root and nft"]
fn a_guest_cannot_forge_addresses_or_evade_egress_rules() {
    alone(async || {
        let world = make_world(HOST, WORLD).await;
        stands_near(&world, (HOST, WORLD), &[ALLOWED]).await;
        let server = listen(&world).await;
        let dir = tempfile::tempdir().unwrap();
        let subnet = "10.9.0.0/24".parse().unwrap();
        let config = NetworkConfig { subnet, nat: true, dns: vec![WORLD], ..NetworkConfig::default() };
        let networks = Networks::open(dir.path(), "this boot", &program(), &config).await.unwrap();
        let networks = Arc::new(networks.for_virtual_machines());
        networks.check_virtual_machines().unwrap();
        let agent = Agent { networks, data_dir: dir.path().to_owned() };
        let neighbour = agent.attach(&wanted("neighbour", &[])).await.unwrap();
        let neighbours_server = listen(&neighbour.namespace.unwrap()).await;
        let other = agent.address("neighbour");

        let restricted = Some(vec![Ipv4Net::from(ALLOWED).into()]);
        for (id, egress) in [("free", None), ("restricted", restricted)] {
            let spec = SandboxSpec { egress, ..wanted(id, &[]) };
            let namespace = agent.attach(&spec).await.unwrap().namespace.unwrap();
            let guest = agent.networks.add_tap(&spec, 65_534).await.unwrap().unwrap();
            let GuestNetwork { mac, address, gateway, .. } = guest;
            assert_eq!((address, &guest.name_servers[..]), (agent.address(id), &[WORLD][..]));
            assert_eq!(guest.routes, [Ipv4Net::default()]);
            let tap = File::from(in_namespace(namespace, || sandkeeper_ioctls::open_tap(TAP)).await.unwrap());
            let send_to = |to: [u8; 6], from: [u8; 6], payload: &[u8]| {
                (&tap).write_all(&[&[0; VIRTIO_HEADER][..], &to, &from, payload].concat()).unwrap();
            };
            let send = |from, payload: &[u8]| send_to(plan::hardware_address(gateway), from, payload);

            // These never leave the sandbox's namespace. VLAN 0 would be accepted as untagged.
            let tagged = datagram(address, ALLOWED, "tagged");
            send(mac, &[&[0x81, 0x00, 0, 0][..], &tagged].concat());
            send(mac, &[&[0x88, 0xa8, 0, 0, 0x81, 0x00, 0, 0][..], &tagged].concat());
            send(mac, &[&[0x86, 0xdd, 0x60][..], &[0; 39]].concat());
            let counters = || fs::read_to_string("/proc/thread-self/net/dev");
            let counters = in_namespace(agent.networks.hub.path.clone(), counters).await.unwrap();
            let port = counters.lines().find(|line| line.contains(&plan::link_name(address))).unwrap();
            assert_eq!(port.split_whitespace().nth(2), Some("0"), "received packets: {port}");

            let others_mac = plan::hardware_address(other);
            send(mac, &datagram(other, ALLOWED, "forged address"));
            send(others_mac, &datagram(address, ALLOWED, "forged MAC"));
            send(mac, &datagram(address, other, "routed to a neighbour"));
            send_to(others_mac, mac, &datagram(address, other, "bridged to a neighbour"));
            if spec.egress.is_some() {
                send(mac, &datagram(address, WORLD, "forbidden"));
            }
            send(mac, &datagram(address, ALLOWED, "allowed"));
            assert_eq!(receive(&server), "allowed");

            // Only the request with the guest's own addresses is answered.
            send(mac, &who_has(gateway, mac, other));
            send(mac, &who_has(gateway, others_mac, address));
            send(mac, &who_has(gateway, mac, address));
            let reply = netns::on_a_thread(move || {
                let mut frame = [0; 2048];
                let reply = [&ARP[..], &[0, 1, 8, 0, 6, 4, 0, 2]].concat();
                loop {
                    let length = (&tap).read(&mut frame).unwrap();
                    if let Some(addresses) = frame[VIRTIO_HEADER + 12..length].strip_prefix(&reply[..]) {
                        return Ok(addresses[10..20].to_vec());
                    }
                }
            });
            let reply = tokio::time::timeout(TIMEOUT, reply).await.unwrap().unwrap();
            assert_eq!(reply, [&mac[..], &address.octets()].concat());
            agent.networks.detach(id).await.unwrap();
        }
        neighbours_server.set_nonblocking(true).unwrap();
        assert_eq!(neighbours_server.recv(&mut [0; 64]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        agent.networks.detach("neighbour").await.unwrap();
        agent.nothing_is_left().await;
    });
}
