//! What the built-in templates download by default, under the real names.
//!
//! A local registry mirror serves `debian:13-slim`, and a network namespace relays connections to [`HOSTS`]. The test's
//! network resolves no other name and has no route out, so nothing can fall back to Docker Hub.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, ClusterOptions};
use nix::sched::{CloneFlags, setns};
use test_containerd::Registry;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;

use super::harness::{cached, options};

const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// The name and port of each package registry, and its address in the test's network.
const HOSTS: [(&str, u16, Ipv4Addr); 5] = [
    ("deb.debian.org", 80, Ipv4Addr::new(192, 0, 2, 3)),
    ("pypi.org", 443, Ipv4Addr::new(192, 0, 2, 4)),
    ("files.pythonhosted.org", 443, Ipv4Addr::new(192, 0, 2, 5)),
    ("registry.npmjs.org", 443, Ipv4Addr::new(192, 0, 2, 6)),
    ("conda.anaconda.org", 443, Ipv4Addr::new(192, 0, 2, 7)),
];
const NETWORK: &str = "
    ip netns add upstream
    ip link add upstream type veth peer name eth0 netns upstream
    ip address add 192.0.2.1/24 dev upstream
    ip link set upstream up
    for last in 2 3 4 5 6 7; do ip -n upstream address add 192.0.2.$last/24 dev eth0; done
    ip -n upstream link set eth0 up";

/// The archive that stands for `debian:13-slim`.
pub struct DefaultBase(PathBuf);

impl DefaultBase {
    /// The first call needs the host's network, so call this before `alone`.
    pub fn download() -> Self {
        Self(cached("slim-image.sh", &[]))
    }

    /// Starts the mirror and the relays. Call this inside `alone`.
    pub async fn serve(&self) -> Upstream {
        let registry = Registry::anonymous();
        run(Command::new("skopeo")
            .args(["copy", "--quiet", "--dest-tls-verify=false"])
            .arg(format!("oci-archive:{}", self.0.display()))
            .arg(format!("docker://{}/library/debian:13-slim", registry.address())));
        run(Command::new("sh").args(["-ec", NETWORK]));
        let (ready, is_ready) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || run_relays(ready, stopped));
        is_ready.await.unwrap();
        Upstream { registry, _stop: stop }
    }
}

/// The running servers. Dropping it stops them.
pub struct Upstream {
    registry: Registry,
    _stop: oneshot::Sender<()>,
}

impl Upstream {
    /// The flags of an agent or of `dev` that give sandboxes egress.
    pub fn network_flags() -> [String; 2] {
        ["--network-nat".to_owned(), format!("--network-dns={NAME_SERVER}")]
    }

    /// The value of `--registry-mirror`.
    pub fn mirror(&self) -> String {
        format!("docker.io=http://{}", self.registry.address())
    }

    /// Like [`options`], with one node and one agent that uses these servers.
    pub fn options(&self) -> ClusterOptions {
        let mut options = options(1, 1);
        options.agent_flags.extend(Self::network_flags());
        options.agent_flags.push(format!("--registry-mirror={}", self.mirror()));
        options
    }

    /// Installs a built-in template.
    pub fn install(&self, cluster: &Cluster, template: &str, flags: &[&str]) {
        run(cluster.admin_command(&format!("template install {template}")).args(flags));
        assert!(self.registry.requests("/library/debian/blobs/") > 0, "the base must come from the mirror");
        // A debug build may take minutes to unpack the image.
        run(&mut cluster.admin_command(&format!("run --deadline 15m --template {template} -- true")));
    }
}

/// Listens in the namespace `upstream`, and connects from the host's network. It moves the calling thread.
#[tokio::main(flavor = "current_thread")]
async fn run_relays(ready: oneshot::Sender<()>, stopped: oneshot::Receiver<()>) {
    let enter = |path| setns(File::open(path).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    enter("/run/netns/upstream");
    tokio::spawn(resolve(UdpSocket::bind((NAME_SERVER, 53)).await.unwrap()));
    for (name, port, address) in HOSTS {
        tokio::spawn(relay(TcpListener::bind((address, port)).await.unwrap(), (name, port)));
    }
    // This is the main thread's namespace, which `alone` does not change.
    enter("/proc/self/ns/net");
    ready.send(()).unwrap();
    let _ = stopped.await;
}

async fn relay(listener: TcpListener, target: (&'static str, u16)) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        tokio::spawn(async move {
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(target).await?).await
        });
    }
}

async fn resolve(socket: UdpSocket) -> io::Result<()> {
    let mut query = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut query).await?;
        if let Some(response) = dns_response(&query[..length]) {
            socket.send_to(&response, client).await?;
        }
    }
}

/// Responds with the IPv4 address of one of [`HOSTS`], or else without a record.
fn dns_response(query: &[u8]) -> Option<Vec<u8>> {
    const HEADER_BYTES: usize = 12;
    const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
    let mut labels = Vec::new();
    let mut offset = HEADER_BYTES;
    while let length @ 1.. = usize::from(*query.get(offset)?) {
        labels.push(query.get(offset + 1..=offset + length)?);
        offset += length + 1;
    }
    let name = labels.join(&b'.');
    let mut response = query.get(..=offset + TYPE_A_CLASS_IN.len())?.to_vec();
    let host = HOSTS.iter().find(|host| host.0.as_bytes() == name && response.ends_with(&TYPE_A_CLASS_IN));
    // The flags of a successful response, and the number of records in each section.
    response[2..HEADER_BYTES].copy_from_slice(&[0x81, 0x80, 0, 1, 0, host.is_some().into(), 0, 0, 0, 0]);
    if let Some((_, _, address)) = host {
        // A pointer to the question's name, the type, the class, a TTL of 60 s, and the address's length.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        response.extend(address.octets());
    }
    Some(response)
}
