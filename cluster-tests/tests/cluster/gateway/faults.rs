//! Users' work continues while control nodes and agents are stopped, killed and cut off.
//!
//! `gateway/python/test_continuity.py` has the clients, and asks for each fault. `SANDKEEPER_TEST_FAULTS` sets their number, and
//! `SANDKEEPER_TEST_AGENT_DELAY_MS` the round trip between the agents and the control nodes.

#![allow(clippy::print_stderr, reason = "the test reports its progress")]

use std::future::ready;
use std::time::Duration;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, LinkFault, Party, Quality, eventually};
use sandkeeper_client::v1::Role;
use test_networks::alone;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::egress::key_of;
use super::harness::{Gateways, IMAGE, Scripts, image};
use super::ssh::harness::Person;
use crate::builds::harness::{BASE, DEBIAN, import, options, start};
use crate::egress::world::World;

const SECRET: &str = "download-key";

#[test]
#[ignore = "needs root, crun, bash-static, nft, iproute2, openssl, OpenSSH, rsync, Node.js and Python with the pinned packages"]
fn no_client_sees_an_error_during_a_hundred_faults() {
    // Building the binary may need the host's network.
    cluster_tests::binary();
    alone(async || {
        let world = World::start().await;
        let mut cluster = start_cluster().await;
        let _delay = delay_agents(&cluster);
        let gateways = start_gateway(&cluster).await;
        let person = Person::registered(&cluster, &gateways, "ada").await;
        person.run("true").await;

        let injector = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scripts = Scripts::new(&cluster, &gateways)
            .within(Duration::from_mins(30))
            .env("SANDKEEPER_CA_FILE", cluster.ca_file())
            .env("SANDKEEPER_TOKEN", cluster.create_token("scripts", Role::Operator, "").await)
            .env("INJECTOR_PORT", injector.local_addr().unwrap().port().to_string())
            .env("SSH_COMMAND", format!("ssh {}", person.options().join(" ")))
            .env("WORK_DIR", cluster.folder().join("work"))
            .env("BUILD_BASE", BASE);
        tokio::join!(scripts.pytest(&["test_continuity.py"]), serve(&mut cluster, injector));

        assert_eq!(key_of(&world, "/digests").as_deref(), Some(SECRET));
        cluster.terminate_all().await;
        cluster.wait_identical().await;
    });
}

/// Starts a secured cluster. The agents `a0` and `a1` run containers, and `a2` runs processes.
async fn start_cluster() -> Cluster {
    let flags = "--runtime process --pool processes --slots 8 --terminate-grace 1s";
    let mut options = ClusterOptions {
        slots: 16,
        links: true,
        fleet: vec![AgentOptions { name: "a2".into(), flags: flags.split(' ').map(Into::into).collect() }],
        environment: vec![("SSL_CERT_FILE".into(), World::authority().display().to_string())],
        ..options(3, 2)
    };
    options.agent_flags.extend(World::agent_flags());
    let cluster = start(options).await;
    import(&cluster, "default", &image()).await;
    let secret = cluster.folder().join("secret");
    std::fs::write(&secret, SECRET).unwrap();
    cluster.cli(&format!("secret set KEY --from-file {}", secret.display())).await;
    cluster.cli(&format!("image import {}", World::image(&["curl"]).display())).await;
    let rules = "--egress-allow api.test --egress-header api.test=X-Key:${secret:KEY}";
    for line in [
        format!("template create base --image {IMAGE}"),
        format!("template create pinned --image {IMAGE} --agent-label name=a0"),
        "template create box --pool processes".to_owned(),
        format!(
            "create downloader --mode strong --deadline 55s --image {DEBIAN} --agent-label name=a0 {rules}"
        ),
    ] {
        cluster.cli(&format!("{line} -- exec sleep 86400")).await;
    }
    cluster
}

fn delay_agents(cluster: &Cluster) -> Option<LinkFault> {
    let round_trip =
        Duration::from_millis(std::env::var("SANDKEEPER_TEST_AGENT_DELAY_MS").ok()?.parse().unwrap());
    let pairs = (0..cluster.nodes.len()).flat_map(|node| {
        (0..cluster.agents.len()).map(move |agent| (Party::Node(node), Party::Agent(agent)))
    });
    let slow = Quality { delay: round_trip / 2, ..Quality::default() };
    let links = pairs.flat_map(|(node, agent)| [((node, agent), slow), ((agent, node), slow)]);
    Some(cluster.links.as_ref().unwrap().impair(links.collect()))
}

/// Starts a gateway that reaches the nodes through the links, so that it loses a node that is cut off.
async fn start_gateway(cluster: &Cluster) -> Gateways {
    let mut gateways = Gateways::prepare(cluster, 1).await;
    gateways.servers = [0, 1, 2].map(|node| cluster.nodes[node].advertised_api()).join(",");
    let listen = format!("--ssh-listen={}", gateways.ssh_address(0));
    gateways.flags[0].extend([listen, "--ssh-template=box".to_owned()]);
    gateways.spawn(0);
    cluster.links.as_ref().unwrap().introduce(gateways.pid(0), Party::Gateway);
    gateways.wait_ready(0).await;
    gateways
}

/// Serves the script's requests, which `continuity_harness.py` describes, until it disconnects.
async fn serve(cluster: &mut Cluster, listener: TcpListener) {
    let (requests, mut responses) = listener.accept().await.unwrap().0.into_split();
    let mut requests = BufReader::new(requests).lines();
    while let Some(line) = requests.next_line().await.unwrap() {
        if let Some(text) = line.strip_prefix('#') {
            eprintln!("{text}");
            continue;
        }
        let [way, targets, seconds] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let targets: Vec<_> = targets.split(',').map(party).collect();
        let outage = Duration::from_secs_f64(seconds.parse().unwrap());
        if way == "cut" {
            cut_off(cluster, targets[0], outage).await;
        } else {
            restart(cluster, way, &targets, outage).await;
        }
        cluster.wait_ready().await;
        responses.write_all(b"\n").await.unwrap();
    }
}

fn party(name: &str) -> Party {
    let index = name[1..].parse().unwrap();
    if name.starts_with('n') { Party::Node(index) } else { Party::Agent(index) }
}

async fn restart(cluster: &mut Cluster, way: &str, targets: &[Party], outage: Duration) {
    for target in targets {
        match (way, *target) {
            ("kill", Party::Node(node)) => cluster.kill_node(node),
            ("stop", Party::Node(node)) => cluster.stop_node(node),
            ("kill", Party::Agent(agent)) => cluster.kill_agent(agent),
            ("stop", Party::Agent(agent)) => cluster.stop_agent(agent),
            other => panic!("unknown fault {other:?}"),
        }
    }
    sleep(outage).await;
    for target in targets {
        match *target {
            Party::Node(node) => cluster.start_node(node),
            Party::Agent(agent) => cluster.start_agent(agent),
            Party::Gateway => unreachable!("the gateway stays up"),
        }
    }
}

/// Silences all links of a party. The cut lasts at least until it has held back data.
async fn cut_off(cluster: &Cluster, target: Party, outage: Duration) {
    let nodes = (0..cluster.nodes.len()).map(Party::Node);
    let all = nodes.chain((0..cluster.agents.len()).map(Party::Agent)).chain([Party::Gateway]);
    let links = all.filter(|other| *other != target).flat_map(|other| [(target, other), (other, target)]);
    let cut = links.map(|link| (link, Quality { cut: true, ..Quality::default() }));
    let fault = cluster.links.as_ref().unwrap().impair(cut.collect());
    sleep(outage).await;
    eventually("the cut has held back data", || {
        ready(fault.has_held().then_some(()).ok_or_else(String::new))
    })
    .await;
}
