//! Overcommitted containers. Most checks are shell functions in `cluster-tests/tests/scripts/containers/density.sh`.

use std::{env, fs};

use cluster_tests::{
    AgentOptions, Cluster, ClusterOptions, LONG, Process, by_name, command_of, eventually, shell,
};
use futures::{StreamExt as _, stream};
use sandkeeper_client::{ExecEvent, ExecTask, v1};
use test_containerd::Archive;
use test_networks::alone;

use crate::builds::harness::{self, BASE, import, options};
use crate::gateway::latency::{report, seconds};
use crate::oci::rootless::Dev;
use crate::steps::step;

const SCRIPT: &str = "containers/density.sh";

/// Starts agents that declare this capacity, whatever the host has. The namespaces `default` and `full` have the image.
async fn start(agents: usize, capacity: &str) -> Cluster {
    let flags: Vec<_> =
        format!("--runtime oci --disk 1GiB {capacity}").split(' ').map(str::to_owned).collect();
    let fleet = (0..agents).map(|index| AgentOptions { name: format!("a{index}"), flags: flags.clone() });
    let cluster = harness::start(ClusterOptions { fleet: fleet.collect(), ..options(1, 0) }).await;
    import(&cluster, "full", &Archive::busybox().named(BASE)).await;
    cluster
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn forty_containers_run_on_two_cpus() {
    alone(async || {
        let mut cluster =
            Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
        // The slots are left to `dev`.
        fs::write(cluster.folder().join("agent.toml"), "cpu = '2'\nmemory = '24GiB'\n").unwrap();
        let mut dev = command_of(cluster.binary());
        dev.args(["dev", "--nodes=1", "--agents=1", "--cpu-overcommit=20", "--memory-overcommit=4"]);
        dev.args(["--agent-config=agent.toml", "--base-port=7600"])
            .arg("--data-dir")
            .arg(cluster.folder().join("dev"));
        dev.current_dir(cluster.folder());
        let log = cluster.folder().join("dev.log");
        "127.0.0.1:7600".clone_into(&mut cluster.nodes[0].api);
        cluster.nodes[0].process = Some(Process::start(dev, &log));
        eventually("`dev` is ready", || async {
            let printed = fs::read_to_string(&log).unwrap();
            if printed.contains("ratios of 20 for CPU and 4 for memory") { Ok(()) } else { Err(printed) }
        })
        .await;
        import(&cluster, "default", &Archive::busybox().named(BASE)).await;
        step(&cluster, SCRIPT, &["forty_containers_run"]).await;
        cluster.terminate_all().await;
        assert_eq!(cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn weights_follow_reservations_through_a_resize_a_claim_and_a_restart() {
    alone(async || {
        let mut cluster = start(1, "--slots 8 --cpu 2 --memory 1GiB").await;
        step(&cluster, SCRIPT, &["weights_follow_reservations"]).await;
        cluster.kill_agent(0);
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(&cluster, SCRIPT, &["weights_are_kept"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox, docker-registry and jq"]
fn doctor_warns_of_an_agent_without_delegated_control_groups() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1", "--memory-overcommit=4"]).await;
        step(&dev.cluster, SCRIPT, &["doctor_names_an_agent_without_control_groups"]).await;
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, jq and 2 GiB of memory"]
fn when_all_grow_at_once_only_those_beyond_their_reservations_die() {
    alone(async || {
        let cluster = start(1, "--slots 8 --cpu 2 --memory 512MiB").await;
        step(&cluster, SCRIPT, &["all_grow_at_once", "512"]).await;
        let agent = cluster.agents[0].process.as_ref().unwrap().pid().to_string();
        step(&cluster, SCRIPT, &["all_grow_at_once", "512", &agent]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn placement_avoids_a_busy_agent_and_a_full_one_takes_no_work() {
    alone(async || {
        let cluster = start(2, "--slots 8 --cpu 2 --memory 512MiB").await;
        step(&cluster, SCRIPT, &["real_use_steers_placement"]).await;
    });
}

#[test]
#[ignore = "a measurement"]
fn measure_the_cpu_share_beside_busy_neighbours() {
    const SPIN: &str = "echo $$ >/tmp/pid; while :; do :; done";
    /// Prints the CPUs that the loop gets over 10 s. Both counters are in hundredths of a second.
    const SHARE: &str =
        "now() { echo $(cut -d' ' -f14,15 /proc/$(cat /tmp/pid)/stat) $(cut -d' ' -f1 /proc/uptime); }
        echo $(now; sleep 10; now) | awk '{ printf \"%.2f\", ($4 + $5 - $1 - $2) / ($6 - $3) / 100 }'";
    alone(async || {
        let cluster = start(1, "--slots 32 --cpu 2 --memory 24GiB").await;
        let create = async |name: &str| {
            let flags = "--cpu 1 --memory 2GiB --grace 0s --mode strong --deadline 55s";
            cluster.cli(&format!("create {name} {flags} --image {BASE} -- {SPIN}")).await;
        };
        let measure = async |company: &str| {
            for _ in 0..3 {
                let share = cluster.cli(&format!("exec reserved -n full --deadline 55s -- {SHARE}")).await;
                println!("A sandbox with a ratio of 1 and --cpu 1, {company}: {share} CPUs");
            }
        };
        cluster.cli("quota set -n default --cpu-overcommit 20 --memory-overcommit 4").await;
        create("reserved -n full").await;
        measure("alone").await;
        for index in 0..20 {
            create(&format!("busy-{index}")).await;
        }
        measure("beside 20 busy ones with a ratio of 20").await;
        cluster.terminate_all().await;
    });
}

#[test]
#[ignore = "a measurement"]
fn measure_a_command_among_idle_containers() {
    let count = env::var("SANDKEEPER_TEST_CONTAINERS").map_or(2_000, |count| count.parse::<u64>().unwrap());
    alone(async move || {
        // Each reserves a thousandth of a CPU, and about 10 MiB.
        let cluster = start(1, &format!("--slots {count} --cpu {}m --memory 24GiB", count.max(2_000))).await;
        cluster.cli("quota set -n default --cpu-overcommit 1000 --memory-overcommit 200").await;
        let client = &cluster.client().with_deadline(LONG);
        let create = async |index: u64| {
            let request = v1::CreateSandboxRequest {
                image: BASE.to_owned(),
                mode: v1::Mode::Strong.into(),
                resources: Some(v1::Resources { cpu_millis: Some(1_000), memory_bytes: Some(2 << 30) }),
                // A bridge has only 1,023 ports.
                network: v1::NetworkMode::None.into(),
                ..shell(&format!("box-{index}"), "exec sleep 86400")
            };
            Box::pin(client.create(request)).await.unwrap();
        };
        let command = Some(v1::ExecCommand { command: vec!["true".to_owned()], ..Default::default() });
        let task = ExecTask::Start(v1::StartTask { command, ..Default::default() });
        let latency = async |name: &str| {
            let mut times = Vec::new();
            for _ in 0..300 {
                let run = async {
                    let (_input, mut output) =
                        client.exec(by_name("box-0"), task.clone()).await.unwrap().split();
                    assert_eq!(output.next().await.unwrap(), ExecEvent::Exited(0));
                };
                times.push(seconds(Box::pin(run)).await);
            }
            report(name, times)
        };

        create(0).await;
        let empty = latency("`true` in the only container").await;
        let available = available_mebibytes();
        let took = seconds(stream::iter(1..count).for_each_concurrent(8, create)).await;
        println!(
            "{count} containers run after {took:.0} s, and take {} MiB",
            available - available_mebibytes()
        );
        let full = latency(&format!("`true` in one of {count} containers")).await;
        println!("The median is {:.2} times as long", full / empty);

        let running = client.list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
        assert_eq!(
            running.iter().filter(|sandbox| sandbox.phase() == v1::Phase::Running).count() as u64,
            count
        );
        let terminate = async |sandbox: v1::Sandbox| {
            let request =
                v1::TerminateSandboxRequest { r#ref: Some(by_name(&sandbox.name)), ..Default::default() };
            client.terminate(request).await.unwrap();
            cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Gone).await;
        };
        stream::iter(running).for_each_concurrent(32, terminate).await;
    });
}

/// The memory that the host has left.
fn available_mebibytes() -> i64 {
    let info = fs::read_to_string("/proc/meminfo").unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix("MemAvailable:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<i64>().unwrap() >> 10
}
