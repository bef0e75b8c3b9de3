//! Egress rules and the host's forwarding. The host and the world are namespaces of the test.

use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};

use super::*;

pub(super) const HOST: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
pub(super) const WORLD: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
/// More addresses of the world.
pub(super) const ALLOWED: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
const PRIVATE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

async fn with_nat(data_dir: &Path, subnet: &str) -> Agent {
    let config = NetworkConfig {
        subnet: subnet.parse().unwrap(),
        nat: true,
        dns: vec![WORLD],
        ..NetworkConfig::default()
    };
    let networks = Networks::open(data_dir, "this boot", &program(), &config).await.unwrap();
    Agent { networks: Arc::new(networks), data_dir: data_dir.to_owned() }
}

fn namespace(agent: &Agent, id: &str) -> PathBuf {
    netns::path(&agent.networks.names.of_sandbox(id))
}

async fn connects(from: &Path, to: Ipv4Addr) -> io::Result<()> {
    in_namespace(from.to_owned(), move || TcpStream::connect_timeout(&(to, 80).into(), TIMEOUT).map(drop))
        .await
}

pub(super) async fn listen(namespace: &Path) -> std::net::UdpSocket {
    let bound = in_namespace(namespace.to_owned(), || std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)));
    let socket = bound.await.unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends a datagram from any source address.
async fn send(from: &Path, source: Ipv4Addr, to: Ipv4Addr, text: &'static str) {
    let sent = in_namespace(from.to_owned(), move || {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_ip_transparent_v4(true)?;
        socket.bind(&SocketAddr::from((source, 0)).into())?;
        std::net::UdpSocket::from(socket).send_to(text.as_bytes(), (to, 53))
    });
    sent.await.unwrap();
}

pub(super) fn receive(socket: &std::net::UdpSocket) -> String {
    let mut text = [0; 64];
    let length = socket.recv(&mut text).unwrap();
    String::from_utf8_lossy(&text[..length]).into_owned()
}

fn rules() -> io::Result<String> {
    Ok(String::from_utf8_lossy(&Command::new("nft").args(["list", "ruleset"]).output()?.stdout).into_owned())
}

#[test]
#[ignore = "needs root and nft"]
fn egress_rules_narrow_the_agents_policy_and_outlive_the_agent() {
    alone(async || {
        let world = make_world(HOST, WORLD).await;
        stands_near(&world, (HOST, WORLD), &[ALLOWED, PRIVATE]).await;
        let dir = tempfile::tempdir().unwrap();
        let before = with_nat(dir.path(), "10.9.0.0/24").await;
        before.sandbox("free", &[]).await;
        let some = ["198.51.100.0/24", "198.51.100.7/32", "10.77.0.0/16", "2001:db8::/32"];
        for (id, port, allow) in [("none", 20_000, &[][..]), ("some", 20_001, &some[..])] {
            let egress = Some(allow.iter().map(|network| network.parse().unwrap()).collect());
            let attached = before.attach(&SandboxSpec { egress, ..wanted(id, &[port]) }).await.unwrap();
            serve(&attached.namespace.unwrap(), id, 1);
        }
        before.networks.release().await;
        let agent = with_nat(dir.path(), "10.9.0.0/24").await;
        agent.networks.recover(&BTreeSet::from(["free", "none", "some"])).await.unwrap();

        let [free, none, some] = ["free", "none", "some"].map(|id| namespace(&agent, id));
        connects(&free, WORLD).await.unwrap();
        connects(&some, ALLOWED).await.unwrap();
        for (from, to) in [(&none, WORLD), (&none, ALLOWED), (&some, WORLD), (&some, PRIVATE)] {
            let error = connects(from, to).await.unwrap_err();
            assert_ne!(error.kind(), io::ErrorKind::TimedOut, "{to} must fail at once");
        }
        assert_eq!(ask(20_000, "hello").await.unwrap(), "none heard hello");
        assert_eq!(ask(20_001, "hello").await.unwrap(), "some heard hello");

        // The rules do not depend on the sandbox's source address. They also apply to the name server.
        let (server, address) = (listen(&world).await, agent.address("some"));
        send(&some, address, WORLD, "forbidden").await;
        send(&some, agent.address("free"), WORLD, "forged").await;
        send(&some, agent.address("free"), ALLOWED, "forged").await;
        send(&some, address, ALLOWED, "allowed").await;
        assert_eq!(receive(&server), "allowed");

        // Rules change in both directions while the sandboxes run.
        let only_world = sandkeeper_agent_base::spec::EgressPlan::of_networks(&[Ipv4Net::from(WORLD).into()]);
        for (id, from) in [("free", &free), ("none", &none)] {
            agent.networks.set_egress(id, 1, &only_world).await.unwrap();
            connects(from, WORLD).await.unwrap();
            assert_eq!(connects(from, ALLOWED).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        }

        let hub = agent.networks.hub.path.clone();
        assert!(in_namespace(hub.clone(), rules).await.unwrap().contains("198.51.100.0/24"));
        for id in ["free", "none", "some"] {
            agent.networks.detach(id).await.unwrap();
        }
        assert!(!in_namespace(hub, rules).await.unwrap().contains("netdev"));
        agent.nothing_is_left().await;
    });
}

#[test]
#[ignore = "needs root and nft"]
fn an_idle_connection_delivers_nothing_once_it_is_forbidden() {
    alone(async || {
        let world = make_world(HOST, WORLD).await;
        let dir = tempfile::tempdir().unwrap();
        let agent = with_nat(dir.path(), "10.9.0.0/24").await;
        agent.sandbox("a", &[]).await;
        let listener = in_namespace(world, || TcpListener::bind((WORLD, 81))).await.unwrap();
        let connect = || TcpStream::connect_timeout(&(WORLD, 81).into(), TIMEOUT);
        let mut client = in_namespace(namespace(&agent, "a"), connect).await.unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (mut server, _) = listener.accept().unwrap();

        for (allowed, expected) in [(WORLD, Ok(1)), (ALLOWED, Err(io::ErrorKind::ConnectionReset))] {
            let plan = sandkeeper_agent_base::spec::EgressPlan::of_networks(&[Ipv4Net::from(allowed).into()]);
            agent.networks.set_egress("a", 0, &plan).await.unwrap();
            server.write_all(b"x").unwrap();
            assert_eq!(client.read(&mut [0]).map_err(|error| error.kind()), expected);
        }
        agent.networks.detach("a").await.unwrap();
        agent.networks.release().await;
    });
}

#[test]
#[ignore = "needs root and nft"]
fn both_ends_send_segments_that_fit_the_hosts_mtu() {
    alone(async || {
        let world = make_world(HOST, WORLD).await;
        let lowered = Command::new("ip").args(["link", "set", "world", "mtu", "1400"]).status();
        assert!(lowered.unwrap().success());
        let dir = tempfile::tempdir().unwrap();
        let agent = with_nat(dir.path(), "10.9.0.0/24").await;
        agent.sandbox("a", &[]).await;
        let listener = in_namespace(world, || TcpListener::bind((WORLD, 81))).await.unwrap();
        let connect = || TcpStream::connect_timeout(&(WORLD, 81).into(), TIMEOUT);
        let client = in_namespace(namespace(&agent, "a"), connect).await.unwrap();
        for end in [client, listener.accept().unwrap().0] {
            let segment = Socket::from(end).tcp_mss().unwrap();
            assert!((1300..=1360).contains(&segment), "{segment}");
        }
        agent.networks.detach("a").await.unwrap();
        agent.networks.release().await;
    });
}

#[test]
#[ignore = "needs root and nft"]
fn a_host_that_was_no_router_forwards_only_for_sandboxes() {
    alone(async || {
        fs::write(FORWARDING, "0").unwrap();
        let world = make_world(HOST, WORLD).await;
        // A neighbour on another interface uses the host as its gateway.
        let (neighbour, address) = (netns::path("neighbour"), Ipv4Addr::new(198, 51, 100, 2));
        let (path, here) = (neighbour.clone(), File::open("/proc/thread-self/ns/net").unwrap());
        let connected = netns::on_a_thread(move || {
            netns::create(&path)?;
            links::connect(&here, "lan", address, HOST, &[Ipv4Net::default()])?;
            netns::enter_open(&here)?;
            links::route_back("lan", HOST, Ipv4Net::from(address), address)
        });
        connected.await.unwrap();
        let route = move || links::route_back("eth0", WORLD, Ipv4Net::from(address), HOST);
        in_namespace(world.clone(), route).await.unwrap();
        let server = listen(&world).await;
        // One interface forwards by its own setting.
        let own_setting = "/proc/sys/net/ipv4/conf/world/forwarding";
        fs::write(own_setting, "1").unwrap();

        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let first = with_nat(dirs[0].path(), "10.9.0.0/24").await;
        first.sandbox("a", &[]).await;
        // The agent restarts after a firewall reload, and finds forwarding turned on.
        first.networks.release().await;
        nat::nft("flush ruleset").unwrap();
        let first = with_nat(dirs[0].path(), "10.9.0.0/24").await;
        first.networks.recover(&BTreeSet::from(["a"])).await.unwrap();
        let second = with_nat(dirs[1].path(), "10.9.1.0/24").await;
        second.sandbox("b", &[]).await;
        for (agent, id) in [(&first, "a"), (&second, "b")] {
            send(&neighbour, address, WORLD, "neighbour").await;
            send(&namespace(agent, id), agent.address(id), WORLD, id).await;
            assert_eq!(receive(&server), id);
            agent.networks.detach(id).await.unwrap();
            agent.networks.release().await;
        }
        assert_eq!((fs::read_to_string(FORWARDING).unwrap().trim(), rules().unwrap().as_str()), ("0", ""));
        assert_eq!(fs::read_to_string(own_setting).unwrap().trim(), "1");

        // A host that is a router stays one.
        fs::write(FORWARDING, "1").unwrap();
        let agent = with_nat(dirs[0].path(), "10.9.0.0/24").await;
        agent.sandbox("c", &[]).await;
        send(&neighbour, address, WORLD, "routed").await;
        assert_eq!(receive(&server), "routed");
        agent.networks.detach("c").await.unwrap();
        agent.networks.release().await;
        assert_eq!(fs::read_to_string(FORWARDING).unwrap().trim(), "1");
    });
}
