//! During any fault, a reader gets the right bytes, waits, or gets an I/O error.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use cluster_tests::scripts::run;
use cluster_tests::store_objects::{begin_outage, corrupt, files};
use cluster_tests::{Cluster, ClusterOptions, LinkFault, Party, Quality, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_networks::alone;
use tokio::time::{sleep, timeout};

use super::{ON_DEMAND, check, start_with};
use crate::builds::harness::options;

const NODES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    KilledAgent,
    KilledLeader,
    LostStore,
    FullDisk,
    BrokenConnections,
    KilledFetcher,
    RevokedAgent,
    DamagedPack,
}

/// Damage comes last, because later containers would unpack the image whole.
const FAULTS: [Fault; 8] = [
    Fault::KilledAgent,
    Fault::KilledLeader,
    Fault::LostStore,
    Fault::FullDisk,
    Fault::BrokenConnections,
    Fault::KilledFetcher,
    Fault::RevokedAgent,
    Fault::DamagedPack,
];

/// Makes the files of a round take about a second.
fn slow_down(cluster: &Cluster) -> LinkFault {
    let slow = Quality { rate: Some(420_000), ..Quality::default() };
    cluster
        .links
        .as_ref()
        .unwrap()
        .impair((0..NODES).map(|node| ((Party::Node(node), Party::Agent(0)), slow)).collect())
}

/// The larger objects of the store, which are the parts of layers and packs.
fn large_objects(cluster: &Cluster) -> Vec<PathBuf> {
    let objects = files(&cluster.store_dir()).into_iter();
    objects.filter(|path| path.metadata().is_ok_and(|object| object.len() > 100_000)).collect()
}

/// Damages these objects. A second call repairs them.
fn flip_bits(objects: &[PathBuf]) {
    for object in objects {
        corrupt(object);
    }
}

/// The shim of the only container.
fn fetcher(cluster: &Cluster) -> Pid {
    let record = files(&cluster.agents[0].data_dir.join("sandboxes"))
        .into_iter()
        .find(|path| path.ends_with("first.json"));
    let first: serde_json::Value = serde_json::from_slice(&fs::read(record.unwrap()).unwrap()).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", first["pid"])).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    Pid::from_raw(parent.trim().parse().unwrap())
}

/// Begins a fault, lets it last for a moment, and ends it.
async fn inject(cluster: &mut Cluster, fault: Fault, round: &str) {
    let moment = Duration::from_secs(1);
    match fault {
        Fault::KilledAgent => {
            cluster.kill_agent(0);
            cluster.start_agent(0);
        }
        Fault::KilledLeader => {
            let leader = cluster.wait_leader().await;
            cluster.kill_node(leader);
            cluster.start_node(leader);
        }
        Fault::LostStore => {
            let end = begin_outage(cluster);
            sleep(moment).await;
            end();
        }
        Fault::FullDisk => {
            let filler = cluster.agents[0].data_dir.join("images/contents/filler");
            assert!(fs::write(&filler, vec![0; 128 << 20]).is_err());
            check(cluster, &["check_round", round]).await;
            fs::remove_file(filler).unwrap();
        }
        Fault::BrokenConnections => cluster.links.as_ref().unwrap().break_connections(vec![Party::Agent(0)]),
        Fault::KilledFetcher => {
            kill(fetcher(cluster), Signal::SIGKILL).unwrap();
            check(cluster, &["outlives_its_fetcher", round]).await;
        }
        Fault::RevokedAgent => {
            cluster.cli(&format!("tls revoke agent/{}", cluster.agents[0].name)).await;
            sleep(moment).await;
            cluster.kill_agent(0);
            cluster.renew_agent_certificate(0);
            cluster.start_agent(0);
        }
        Fault::DamagedPack => {
            let objects = large_objects(cluster);
            flip_bits(&objects);
            check(cluster, &["check_round", round]).await;
            flip_bits(&objects);
        }
    }
}

async fn read_through_faults(rounds: usize, agent_flags: &[&str]) {
    let options = ClusterOptions { links: true, ..options(NODES, 1) };
    let mut cluster = start_with(options, &[&[ON_DEMAND], agent_flags].concat(), rounds).await;
    // The contents get a disk of their own, which can fill up without stopping anything else.
    let contents = cluster.agents[0].data_dir.join("images/contents");
    fs::create_dir_all(&contents).unwrap();
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=100m", "tmpfs"]).arg(&contents));
    check(&cluster, &["create", "box"]).await;
    let mut errors = BTreeMap::<Fault, u32>::new();
    let (last, others) = FAULTS.split_last().unwrap();
    let faults = others.iter().cycle().take(rounds - rounds / FAULTS.len()).chain(std::iter::repeat(last));
    for (number, &fault) in (1..=rounds).zip(faults) {
        let round = number.to_string();
        let slow = slow_down(&cluster);
        check(&cluster, &["read_in_background", &round]).await;
        // Each kind of fault meets the download at different points.
        sleep(Duration::from_millis(number as u64 * 37 % 400)).await;
        inject(&mut cluster, fault, &round).await;
        drop(slow);
        cluster.wait_ready().await;
        check(&cluster, &["check_round", &round]).await;
        *errors.entry(fault).or_default() +=
            fs::read_to_string(cluster.folder().join("errors")).unwrap().trim().parse::<u32>().unwrap();
        check(&cluster, &["round_recovers", &round]).await;
    }
    for fault in [Fault::KilledAgent, Fault::KilledLeader, Fault::LostStore, Fault::BrokenConnections] {
        assert_eq!(errors[&fault], 0, "{fault:?} only makes readers wait");
    }
    assert!(errors[&Fault::FullDisk] > 0, "the faults have missed the downloads: {errors:?}");
    check(&cluster, &["is_on_demand", "box"]).await;
    check(&cluster, &["equals_reference", "box"]).await;
    check(&cluster, &["terminate", "box"]).await;
    run(Command::new("umount").arg("--lazy").arg(&contents));
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn files_are_right_through_a_hundred_faults() {
    alone(async || read_through_faults(100, &[]).await);
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn files_are_right_through_a_hundred_faults_in_a_user_namespace() {
    alone(async || read_through_faults(100, &["--userns"]).await);
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn a_waiting_reader_delays_no_kill_freeze_or_other_read() {
    // A reader gives up only after minutes.
    let limit = Duration::from_mins(1);
    alone(async move || {
        let cluster = start_with(options(1, 1), &[ON_DEMAND], 1).await;
        check(&cluster, &["create", "box"]).await;
        cluster.cli("exec box -- cat /data/same").await;
        cluster.cli("exec box -- describe /tmp").await;
        let end_outage = begin_outage(&cluster);
        check(&cluster, &["read_in_background", "1"]).await;
        check(&cluster, &["a_reader_waits"]).await;
        for line in [
            "exec box -- cat /data/copy",
            "suspend box --strict",
            "resume box",
            "suspend box --strict",
            "terminate box --wait",
        ] {
            timeout(limit, cluster.cli(line))
                .await
                .unwrap_or_else(|_| panic!("`{line}` waits for the store"));
        }
        end_outage();
    });
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn a_damaged_index_is_replaced_by_the_whole_image_and_made_again() {
    alone(async || {
        let cluster = start_with(options(1, 1), &[ON_DEMAND], 0).await;
        let is_list =
            |path: &PathBuf| fs::read(path).unwrap_or_default().windows(8).any(|bytes| bytes == b"SKINDEX1");
        let lists: Vec<_> = files(&cluster.store_dir()).into_iter().filter(is_list).collect();
        assert!(lists.len() >= 3, "{lists:?}");
        flip_bits(&lists);
        check(&cluster, &["is_unpacked_whole", "index"]).await;
        eventually("the list is stored again", || async {
            let now = files(&cluster.store_dir()).into_iter().filter(is_list).collect::<Vec<_>>();
            if now.iter().any(|list| !lists.contains(list)) { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await;
        check(&cluster, &["wait_for_index", "localhost:1/varied:1"]).await;
    });
}
