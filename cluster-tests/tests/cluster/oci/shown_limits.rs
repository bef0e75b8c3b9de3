//! `--show-limits`: a container sees its limits as the size of its machine.

use std::num::NonZero;
use std::thread::available_parallelism;

use cluster_tests::{Cluster, eventually};
use test_containerd::Archive;
use test_networks::alone;

use super::rootless::Dev;
use crate::builds::harness::{BASE, import, options, start};

/// Prints the number of CPUs from two sources, and the memory in KiB.
const SIZE: &str =
    "echo $(nproc; grep -c ^processor /proc/cpuinfo; awk '/MemTotal/ { print $2 }' /proc/meminfo)";

async fn create(cluster: &Cluster, flags: &str, script: &str) {
    cluster
        .cli(&format!(
            "create {flags} --mode strong --image {BASE} --show-limits -- {script}; exec sleep 600"
        ))
        .await;
}

/// Waits until the MiB that are available in the sandbox `box` satisfy `is_expected`.
async fn wait_available(cluster: &Cluster, is_expected: fn(u64) -> bool) {
    eventually("MemAvailable follows the use", || async {
        let kib = cluster.cli("exec box -- awk '/MemAvailable/ { print $2 }' /proc/meminfo").await;
        if is_expected(kib.trim().parse::<u64>().unwrap() >> 10) { Ok(()) } else { Err(kib) }
    })
    .await;
}

async fn check_size(cluster: &Cluster, flags: &str) {
    let run = async |more: &str| cluster.cli(&format!("run --image {BASE} {flags} {more} -- {SIZE}")).await;
    assert_eq!(run("--show-limits").await, run("--cpu 1 --memory 512MiB").await, "both show the host");
    for init in ["", "--no-init"] {
        create(
            cluster,
            &format!("box {flags} {init} --cpu 900m --memory 512MiB"),
            &format!("{SIZE} >/tmp/size"),
        )
        .await;
        let script = format!("until [ -s /tmp/size ]; do sleep 0.1; done; cat /tmp/size; {SIZE}");
        assert_eq!(
            cluster.cli(&format!("exec box -- {script}")).await,
            "1 1 524288\n".repeat(2),
            "{flags} {init}"
        );
        cluster.cli("terminate box --grace 0s --wait").await;
    }
    // dd keeps its buffer while the pipe is full. gVisor also counts the supervisor's program as used.
    create(cluster, &format!("box {flags} --memory 1GiB"), "dd if=/dev/zero bs=400M count=1 | sleep 600")
        .await;
    wait_available(cluster, |mib| (200..=624).contains(&mib)).await;
    cluster.cli("exec box -- killall dd").await;
    wait_available(cluster, |mib| mib > 650).await;
    cluster.cli("terminate box --grace 0s --wait").await;
}

async fn check_runtimes(programs: &[&str], userns: bool) {
    let mut options = options(1, 1);
    options.agent_flags.extend(programs.iter().map(|program| format!("--runtime-class={program}={program}")));
    options.agent_flags.extend(userns.then(|| "--userns".to_owned()));
    let cluster = start(options).await;
    for program in programs {
        check_size(&cluster, &format!("--runtime-class {program}")).await;
    }
}

#[test]
#[ignore = "needs root, crun, runc, busybox and iproute2"]
fn the_workload_and_commands_see_the_limits_and_the_current_use() {
    alone(async || check_runtimes(&["crun", "runc"], false).await);
}

#[test]
#[ignore = "needs root, crun, runc, busybox and iproute2"]
fn limits_are_shown_in_a_user_namespace() {
    alone(async || check_runtimes(&["crun", "runc"], true).await);
}

#[test]
#[ignore = "needs root, runsc, busybox and iproute2"]
fn limits_are_shown_under_gvisor() {
    alone(async || check_runtimes(&["runsc"], false).await);
}

#[test]
#[ignore = "needs root, crun, busybox, iproute2 and docker-registry"]
fn limits_are_shown_without_root() {
    alone(async || {
        let mut dev = Dev::prepare("").await;
        dev.start(&["--nodes=1", "--agents=1"]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        check_size(&dev.cluster, "").await;
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, busybox and iproute2"]
fn a_nesting_sandbox_shows_its_limits_and_can_still_mount_proc_and_sysfs() {
    alone(async || {
        let mut options = options(1, 1);
        options.agent_flags.push("--allow-nesting".to_owned());
        let cluster = start(options).await;
        check_size(&cluster, "--nesting").await;
        create(&cluster, "box --nesting --cpu 1 --memory 512MiB", "true").await;
        let nested = "unshare -Urpfnm sh -ec 'mount -t proc proc /proc; mount -t sysfs sysfs /sys; nproc'";
        assert_eq!(cluster.cli(&format!("exec box -- {nested}")).await, "1\n");
        cluster.terminate_all().await;
    });
}

/// Creates a sandbox with a limit of at most one CPU, and returns the number of that CPU.
async fn place(cluster: &Cluster, name: &str, limit: &str) -> usize {
    create(cluster, &format!("{name} --cpu {limit}"), "true").await;
    let script = "awk '/Cpus_allowed_list/ { print $2 }' /proc/self/status";
    let allowed = cluster.cli(&format!("exec {name} -- {script}")).await;
    assert_eq!(cluster.cli(&format!("exec {name} -- cat /sys/devices/system/cpu/online")).await, allowed);
    allowed.trim().parse().unwrap()
}

#[test]
#[ignore = "needs root, crun, busybox, iproute2 and two CPUs"]
fn sandboxes_are_spread_by_load_across_an_agent_restart() {
    assert!(available_parallelism().map_or(1, NonZero::get) > 1, "this test needs two CPUs");
    alone(async || {
        let mut cluster = start(options(1, 1)).await;
        let large = place(&cluster, "large", "1").await;
        cluster.kill_agent(0);
        cluster.start_agent(0);
        cluster.wait_ready().await;
        let small = [place(&cluster, "a", "400m").await, place(&cluster, "b", "400m").await];
        assert!(!small.contains(&large), "{small:?} {large}");
        cluster.cli("terminate large --grace 0s --wait").await;
        let next = place(&cluster, "c", "400m").await;
        assert!(!small.contains(&next), "{small:?} {next}");
        cluster.terminate_all().await;
    });
}
