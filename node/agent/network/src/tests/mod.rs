//! Real namespaces, bridges and forwarders, each test in a network of its own.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;
use std::time::Duration;

use ipnet::Ipv4Net;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use test_networks::alone;
use test_wait::eventually;

use super::*;

mod egress;
mod leaks;
mod tap;

/// No test waits longer for anything.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The first port that every sandbox here listens on.
const INNER: u16 = 8080;

/// An agent's networks, and the FIFOs of their sandboxes.
struct Agent {
    networks: Arc<Networks>,
    data_dir: PathBuf,
}

impl Agent {
    async fn start(data_dir: &Path) -> Self {
        let config = NetworkConfig::default();
        let networks = Networks::open(data_dir, "this boot", &program(), &config).await.unwrap();
        Self { networks: Arc::new(networks), data_dir: data_dir.to_owned() }
    }

    /// The FIFO that the guard of this sandbox would hold open.
    fn alive(&self, id: &str) -> PathBuf {
        let alive = self.data_dir.join(format!("{id}.alive"));
        if !alive.exists() {
            nix::unistd::mkfifo(&alive, Mode::S_IRWXU).unwrap();
        }
        alive
    }

    async fn attach(&self, spec: &SandboxSpec) -> Result<Attached, SetupError> {
        let attached = self.networks.attach(spec, &self.alive(&spec.sandbox_id)).await?;
        let connected = self.networks.connect(spec).await;
        if connected.is_err() {
            self.networks.detach(&spec.sandbox_id).await.unwrap();
        }
        connected?;
        Ok(attached)
    }

    /// Connects a sandbox that listens on [`INNER`], and on the ports after it, and answers as `serve` does.
    async fn sandbox(&self, id: &str, host_ports: &[u16]) {
        let attached = self.attach(&wanted(id, host_ports)).await.unwrap();
        serve(&attached.namespace.unwrap(), id, host_ports.len().max(1) as u16);
    }

    fn address(&self, id: &str) -> Ipv4Addr {
        self.networks.addresses().get(id).unwrap()
    }

    /// Asserts that no sandbox has left anything on disk, in the kernel or in memory.
    async fn nothing_is_left(&self) {
        assert_eq!(sandbox_ids(&self.networks.dir).unwrap(), Vec::<String>::new());
        let hub = self.networks.names.hub().to_owned();
        let left = netns::list(&hub).unwrap();
        assert!(left.iter().all(|name| *name == hub), "{left:?}");
        if !left.is_empty() {
            let links = in_namespace(netns::path(&hub), || fs::read_to_string("/proc/thread-self/net/dev"));
            assert!(!links.await.unwrap().contains("sb"), "the bridge has links");
        }
        assert!(self.networks.states().is_empty());
        assert_eq!(forwarders(&self.data_dir), 0);
    }
}

fn wanted(id: &str, host_ports: &[u16]) -> SandboxSpec {
    let host_ports: BTreeMap<_, _> = (INNER..).zip(host_ports.iter().copied()).collect();
    SandboxSpec {
        sandbox_id: id.to_owned(),
        network: NetworkMode::Bridge,
        ports: host_ports.keys().copied().collect(),
        host_ports,
        ..SandboxSpec::default()
    }
}

/// The example program that cargo built, which includes the forwarder.
fn program() -> PathBuf {
    test_examples::program("network-shim")
}

async fn in_namespace<T: Send + 'static>(
    namespace: PathBuf,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    netns::on_a_thread(move || {
        netns::enter(&namespace)?;
        work()
    })
    .await
}

/// Simulates a sandbox: reads each connection to its end, then responds with its name and the input.
fn serve(namespace: &Path, name: &str, ports: u16) {
    let (ready, is_ready) = std::sync::mpsc::channel();
    for port in INNER..INNER + ports {
        let (namespace, name, ready) = (namespace.to_owned(), name.to_owned(), ready.clone());
        std::thread::spawn(move || {
            netns::enter(&namespace).unwrap();
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
            ready.send(()).unwrap();
            for connection in listener.incoming() {
                let name = name.clone();
                std::thread::spawn(move || {
                    let (mut connection, mut read) = (connection.unwrap(), Vec::new());
                    connection.read_to_end(&mut read).unwrap();
                    connection.write_all(format!("{name} heard ").as_bytes()).unwrap();
                    connection.write_all(&read).unwrap();
                });
            }
        });
        is_ready.recv().unwrap();
    }
}

/// Sends text to a host port, half-closes the connection, and reads the response.
async fn ask(port: u16, read: &str) -> io::Result<String> {
    let read = read.to_owned();
    blocking(move || response(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?, &read)).await
}

fn response(mut connection: TcpStream, read: &str) -> io::Result<String> {
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(read.as_bytes())?;
    connection.shutdown(Shutdown::Write)?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response)
}

/// Counts the forwarders of the agent with this data directory.
fn forwarders(data_dir: &Path) -> usize {
    let spec = data_dir.join("network");
    let of_ours = |process: &procfs::process::Process| {
        process.cmdline().is_ok_and(|words| words.iter().any(|line| Path::new(line).starts_with(&spec)))
    };
    procfs::process::all_processes().unwrap().flatten().filter(of_ours).count()
}

#[test]
#[ignore = "needs root"]
fn ports_are_published_only_on_the_chosen_address() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let open = async |address: &str| {
            let config = NetworkConfig { publish_address: address.parse().ok(), ..NetworkConfig::default() };
            Networks::open(dir.path(), "this boot", &program(), &config).await
        };
        assert!(open("192.0.2.1").await.unwrap_err().to_string().contains("--publish-address"));
        let agent =
            Agent { networks: Arc::new(open("127.0.0.1").await.unwrap()), data_dir: dir.path().into() };
        agent.sandbox("red", &[20_000]).await;
        assert_eq!(ask(20_000, "hello").await.unwrap(), "red heard hello");
        assert_eq!(
            TcpStream::connect("127.0.0.2:20000").unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        agent.networks.detach("red").await.unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn two_sandboxes_with_the_same_port_answer_on_ports_of_the_machine() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        agent.sandbox("red", &[20_000, 20_001]).await;
        agent.sandbox("blue", &[8080]).await;
        let much = "x".repeat(3_000_000);
        assert_eq!(ask(20_000, "hello").await.unwrap(), "red heard hello");
        assert_eq!(ask(20_001, &much).await.unwrap(), format!("red heard {much}"));
        assert_eq!(ask(8080, "").await.unwrap(), "blue heard ");
        let v6 = blocking(|| response(TcpStream::connect((Ipv6Addr::LOCALHOST, 8080))?, "six"));
        assert_eq!(v6.await.unwrap(), "blue heard six");
        agent.networks.detach("red").await.unwrap();
        assert_eq!(ask(20_000, "hello").await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        agent.networks.detach("blue").await.unwrap();
        agent.networks.detach("blue").await.unwrap();
        agent.nothing_is_left().await;
        agent.networks.release().await;
        assert_eq!(netns::list("sandkeeper").unwrap(), Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_reaches_neither_the_machine_nor_another_one() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        // The host listens on all of its addresses.
        let _machine = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7600)).unwrap();
        agent.sandbox("red", &[20_000]).await;
        agent.sandbox("blue", &[]).await;
        let (blue, gateway) = (agent.address("blue"), plan::gateway(agent.networks.hub.subnet));
        let from_red = |target: (Ipv4Addr, u16)| {
            let red = netns::path(&agent.networks.names.of_sandbox("red"));
            in_namespace(red, move || TcpStream::connect_timeout(&target.into(), Duration::from_secs(2)))
        };
        assert!(from_red((blue, INNER)).await.is_err(), "it reaches another sandbox");
        assert!(from_red((gateway, 7600)).await.is_err(), "it reaches the machine");
        assert!(from_red((Ipv4Addr::new(192, 0, 2, 1), 80)).await.is_err(), "it reaches the world");
        // A positive control.
        assert!(from_red((agent.address("red"), INNER)).await.is_ok());
        let hub = netns::path(agent.networks.names.hub());
        let from_hub = in_namespace(hub, move || TcpStream::connect_timeout(&(blue, INNER).into(), TIMEOUT));
        assert!(from_hub.await.is_ok());
        agent.networks.detach("red").await.unwrap();
        agent.networks.detach("blue").await.unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn without_a_network_there_is_a_loopback_interface() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        let alone = SandboxSpec { network: NetworkMode::None, ..wanted("red", &[]) };
        let attached = agent.attach(&alone).await.unwrap();
        serve(attached.namespace.as_ref().unwrap(), "red", 1);
        let inside = in_namespace(attached.namespace.unwrap(), || {
            let interfaces = fs::read_to_string("/proc/thread-self/net/dev")?;
            let response = response(TcpStream::connect((Ipv4Addr::LOCALHOST, INNER))?, "me")?;
            Ok((interfaces.contains("eth0"), response))
        });
        assert_eq!(inside.await.unwrap(), (false, "red heard me".to_owned()));
        let shared = SandboxSpec { network: NetworkMode::Host, ..wanted("blue", &[]) };
        assert_eq!(agent.attach(&shared).await.unwrap().namespace, None);
        agent.networks.detach("red").await.unwrap();
        agent.nothing_is_left().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_port_conflict_is_reported_and_leaks_nothing() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        let _other = TcpListener::bind((Ipv4Addr::LOCALHOST, 20_001)).unwrap();
        let text = agent.attach(&wanted("red", &[20_000, 20_001])).await.unwrap_err().to_string();
        assert!(text.starts_with("host port 20001 is in use by another program"), "{text}");
        agent.nothing_is_left().await;
        assert_eq!(ask(20_000, "").await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    });
}

#[test]
#[ignore = "needs root"]
fn a_connection_survives_an_agent_restart() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let before = Agent::start(dir.path()).await;
        before.sandbox("red", &[20_000]).await;
        before.sandbox("gone", &[20_001]).await;
        let address = before.address("red");
        let held = blocking(|| TcpStream::connect((Ipv4Addr::LOCALHOST, 20_000))).await.unwrap();
        before.networks.release().await;

        let after = Agent::start(dir.path()).await;
        after.networks.recover(&BTreeSet::from(["red"])).await.unwrap();
        assert_eq!(after.networks.found().await.unwrap(), BTreeSet::from(["red".to_owned()]));
        assert_eq!(after.address("red"), address);
        assert_eq!(blocking(move || response(held, "still here")).await.unwrap(), "red heard still here");
        assert_eq!(ask(20_001, "").await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        after.sandbox("blue", &[20_001]).await;
        assert_eq!(ask(20_001, "").await.unwrap(), "blue heard ");
        after.networks.detach("red").await.unwrap();
        after.networks.detach("blue").await.unwrap();
        after.nothing_is_left().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_forwarder_is_restarted_and_exits_with_its_sandbox() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        agent.sandbox("red", &[20_000]).await;
        let files = agent.networks.dir.join("red/forwarder.json");
        let process = read_record::<sandkeeper_agent_shim::ShimProcess>(&files).unwrap().unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(process.pid), nix::sys::signal::SIGKILL).unwrap();
        eventually("its port answers again", async || ask(20_000, "").await.is_ok()).await;

        // The sandbox's shim exits while no agent runs.
        agent.networks.release().await;
        let alive = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(agent.alive("red"))
            .unwrap();
        assert_eq!(forwarders(dir.path()), 1);
        drop(alive);
        eventually("the forwarder has ended", async || forwarders(dir.path()) == 0).await;
        Agent::start(dir.path()).await.networks.recover(&BTreeSet::new()).await.unwrap();
    });
}

/// Another host, behind the interface `world`. On port 80 it responds with the caller's address.
async fn make_world(machine: Ipv4Addr, world: Ipv4Addr) -> PathBuf {
    let subnet = "203.0.113.0/24".parse().unwrap();
    let path = netns::path("world");
    let made = path.clone();
    let (ready, is_ready) = std::sync::mpsc::channel();
    let here = netns::on_a_thread(|| File::open("/proc/thread-self/ns/net")).await.unwrap();
    std::thread::spawn(move || {
        netns::create(&made).unwrap();
        sandkeeper_ioctls::enable_loopback().unwrap();
        links::connect(&here, "world", world, machine, &[]).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        ready.send(()).unwrap();
        for connection in listener.incoming() {
            let mut connection = connection.unwrap();
            let caller = connection.peer_addr().unwrap().ip().to_string();
            connection.write_all(caller.as_bytes()).unwrap();
        }
    });
    is_ready.recv().unwrap();
    netns::on_a_thread(move || links::route_back("world", machine, subnet, world)).await.unwrap();
    path
}

/// Gives the other machine these addresses too.
async fn stands_near(other: &Path, (machine, world): (Ipv4Addr, Ipv4Addr), addresses: &[Ipv4Addr]) {
    for address in addresses.iter().copied() {
        let to = Ipv4Net::new(address, 32).unwrap();
        let back = Ipv4Net::new(machine, 32).unwrap();
        netns::on_a_thread(move || links::route_back("world", machine, to, world)).await.unwrap();
        in_namespace(other.to_owned(), move || links::route_back("eth0", address, back, machine))
            .await
            .unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_resolves_only_the_stable_mac_address_of_its_gateway() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        let ids = ["red", "green", "blue"];
        for id in ids {
            agent.sandbox(id, &[]).await;
        }
        let neighbours = async |id: &str| {
            let own = netns::path(&agent.networks.names.of_sandbox(id));
            let look = in_namespace(own, || {
                let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
                for host in 1..200 {
                    // Only the gateway can be sent to.
                    let _ = socket.send_to(b"x", (Ipv4Addr::new(10, 213, 0, host), 9));
                }
                fs::read_to_string("/proc/thread-self/net/arp")
            });
            look.await.unwrap().lines().skip(1).map(str::to_owned).collect::<Vec<_>>()
        };
        for id in ids {
            eventually("the gateway is known", async || {
                neighbours(id).await.iter().any(|line| line.contains("02:53:0a:d5:00:01"))
            })
            .await;
            assert_eq!(neighbours(id).await.len(), 1, "{:?}", neighbours(id).await);
            agent.networks.detach(id).await.unwrap();
        }
        agent.nothing_is_left().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_missing_namespace_does_not_fall_back_to_the_host() {
    alone(async || {
        let dir = tempfile::tempdir().unwrap();
        let agent = Agent::start(dir.path()).await;
        let _machine = TcpListener::bind((Ipv4Addr::LOCALHOST, INNER)).unwrap();
        let shared = SandboxSpec { network: NetworkMode::Host, ..wanted("green", &[]) };
        assert!(agent.networks.dial(&shared, INNER).await.is_ok());
        for network in [NetworkMode::Bridge, NetworkMode::None] {
            let gone = SandboxSpec { network, ..wanted("red", &[]) };
            agent.attach(&gone).await.unwrap();
            agent.networks.detach("red").await.unwrap();
            assert!(agent.networks.dial(&gone, INNER).await.is_err());
        }
        agent.nothing_is_left().await;
    });
}

#[test]
#[ignore = "needs root and nft"]
fn nat_reaches_the_internet_but_not_private_networks() {
    alone(async || {
        nat::check().expect("this test needs nft");
        let (machine, world) = (Ipv4Addr::new(203, 0, 113, 1), Ipv4Addr::new(203, 0, 113, 2));
        let outside = make_world(machine, world).await;
        let dir = tempfile::tempdir().unwrap();
        let nat = |subnet: &str| NetworkConfig {
            subnet: subnet.parse().unwrap(),
            nat: true,
            dns: vec![world],
            // The second has no effect, because it is this host.
            allow: vec!["10.77.0.8/30".parse().unwrap(), Ipv4Net::new(machine, 32).unwrap()],
            ..NetworkConfig::default()
        };
        let collides = Networks::open(dir.path(), "this boot", &program(), &nat("203.0.113.128/25")).await;
        let why = with_causes(&collides.unwrap_err());
        assert!(why.contains("203.0.113.128/25 overlaps with the host's route 203.0.113.0/24 on world"));

        let config = nat("10.9.0.0/24");
        let networks = Networks::open(dir.path(), "this boot", &program(), &config).await.unwrap();
        let agent = Agent { networks: Arc::new(networks), data_dir: dir.path().to_owned() };
        let _machine = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7600)).unwrap();
        agent.sandbox("red", &[20_000]).await;
        agent.sandbox("blue", &[]).await;
        let resolv_conf = agent.networks.resolv_conf.clone().unwrap();
        assert_eq!(fs::read_to_string(resolv_conf).unwrap(), "nameserver 203.0.113.2\n");
        let from_red = |target: Ipv4Addr, port: u16| {
            let red = netns::path(&agent.networks.names.of_sandbox("red"));
            in_namespace(red, move || {
                TcpStream::connect_timeout(&(target, port).into(), Duration::from_secs(2))
            })
        };
        let seen = response(from_red(world, 80).await.unwrap(), "").unwrap();
        assert_eq!(seen, machine.to_string(), "the world sees the machine");
        let (near, allowed) = (Ipv4Addr::new(10, 77, 0, 1), Ipv4Addr::new(10, 77, 0, 9));
        stands_near(&outside, (machine, world), &[near, allowed]).await;
        assert!(from_red(allowed, 80).await.is_ok());
        // As Docker publishes a port.
        let diverts = format!(
            "chain diverted {{
                type nat hook prerouting priority dstnat
                tcp dport 8080 dnat ip to {world}:80
            }}"
        );
        nat::replace("other", &diverts).unwrap();
        let blue = agent.address("blue");
        let closed = [
            (blue, INNER),
            (machine, 7600),
            (plan::host_address(config.subnet), 7600),
            (near, 80),
            (machine, 8080),
        ];
        for (target, port) in closed {
            assert!(from_red(target, port).await.is_err(), "it reaches {target}:{port}");
        }
        // Simulates a firewall reload.
        assert!(Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
        assert!(from_red(machine, 7600).await.is_ok());
        agent.networks.repair().await.unwrap();
        assert!(from_red(machine, 7600).await.is_err(), "it reaches the machine");
        assert_eq!(ask(20_000, "hello").await.unwrap(), "red heard hello");
        let in_world = in_namespace(outside, move || {
            links::route_back("eth0", world, config.subnet, machine)?;
            TcpStream::connect_timeout(&(blue, INNER).into(), Duration::from_secs(2))
        });
        assert!(in_world.await.is_err(), "the world reaches a sandbox that is not published");
        agent.networks.detach("red").await.unwrap();
        agent.networks.detach("blue").await.unwrap();
        agent.networks.release().await;
        let left = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&left.stdout), "", "rules are left");
    });
}
