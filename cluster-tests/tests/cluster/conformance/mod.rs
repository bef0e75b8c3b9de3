//! The conformance suite: the same checks against every runtime, through the command line.
//!
//! A virtual machine takes seconds to boot, so the checks share a few sandboxes and run in a fixed order.

mod commands;
mod life_cycle;
pub mod network;
mod subject;

use cluster_tests::Cluster;
use test_containerd::{Archive, BUSYBOX, Containerd};
use test_networks::alone;

use self::subject::{Runtime, Subject};
use crate::vms::harness::{options, qemu_flags, qemu_pids, status_field};

#[test]
#[ignore = "needs root, loop devices, nft, iproute2 and busybox"]
fn the_process_runtime_conforms() {
    alone(async || conforms(&mut Cluster::prepare(options(1)).await, Runtime::Process).await);
}

#[test]
#[ignore = "needs root, loop devices, nft, iproute2, containerd and busybox"]
fn the_containerd_runtime_conforms() {
    alone(async || {
        let mut containerd = Containerd::busybox();
        let mut cluster = Cluster::prepare(options(1)).await;
        containerd.share(cluster.folder());
        let address = format!("--containerd-address={}", containerd.address().display());
        cluster.agents[0].flags.extend(["--runtime=containerd".to_owned(), address]);
        conforms(&mut cluster, Runtime::Container).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, nft, iproute2, crun and busybox"]
fn the_oci_runtime_conforms() {
    alone(async || conforms(&mut with_own_store(["--runtime=oci"]).await, Runtime::Container).await);
}

#[test]
#[ignore = "needs root, loop devices, nft, iproute2, crun, runsc and busybox"]
fn gvisor_conforms() {
    let flags = ["--runtime=oci", "--runtime-class=gvisor=runsc"];
    alone(async move || conforms(&mut with_own_store(flags).await, Runtime::Gvisor).await);
}

#[test]
#[ignore = "needs root, loop devices, nft, iproute2, crun, runsc and busybox"]
fn gvisor_conforms_in_a_user_namespace() {
    let flags = ["--runtime=oci", "--runtime-class=gvisor=runsc", "--userns"];
    alone(async move || conforms(&mut with_own_store(flags).await, Runtime::Gvisor).await);
}

/// A cluster whose agent has these flags, and the image in its own store.
async fn with_own_store(flags: impl IntoIterator<Item: Into<String>>) -> Cluster {
    let mut cluster = Cluster::prepare(options(1)).await;
    cluster.agents[0].flags.extend(flags.into_iter().map(Into::into));
    cluster.import(&Archive::busybox()).await;
    cluster
}

#[test]
#[ignore = "needs root, loop devices, nft, iproute2, busybox and QEMU"]
fn the_qemu_runtime_conforms() {
    alone(async || {
        let mut cluster = with_own_store(qemu_flags()).await;
        conforms(&mut cluster, Runtime::Qemu).await;
        assert_eq!(qemu_pids(&cluster, 0), Vec::<i32>::new());
    });
}

async fn conforms(cluster: &mut Cluster, runtime: Runtime) {
    let _world = network::World::start();
    cluster.agents[0].flags.extend(network::World::agent_flags());
    cluster.start_all().await;
    let mut subject = Subject { cluster, runtime };
    unsupported_requests_are_refused(&subject).await;

    life_cycle::web_is_running_once_its_probe_passes(&subject).await;
    if runtime == Runtime::Qemu {
        qemu_is_confined(&subject);
    }
    commands::exec_has_streams_and_exit_codes(&subject).await;
    commands::exec_has_a_terminal(&subject).await;
    commands::files_are_copied_both_ways(&subject).await;
    commands::exec_selects_a_user_only_with_an_image(&subject).await;
    network::ports_are_published_and_forwarded(&subject).await;
    network::egress_rules_hold(&subject).await;
    life_cycle::web_survives_a_restart_of_the_agent(&mut subject).await;
    network::ports_are_published_and_forwarded(&subject).await;
    life_cycle::a_stop_is_graceful_and_keeps_the_volumes(&subject).await;
    life_cycle::the_memory_limit_holds(&subject).await;

    commands::a_read_only_root_names_the_home(&subject).await;
    commands::a_paused_sandbox_outlives_signals_and_a_full_shm(&subject).await;

    life_cycle::start_counter_and_brief(&subject).await;
    let frozen_log = life_cycle::freeze_counter(&subject).await;
    life_cycle::a_job_has_its_output_and_exit_code(&subject).await;
    life_cycle::counter_stood_still_and_continues(&subject, &frozen_log).await;
    life_cycle::brief_expires(&subject).await;
    life_cycle::a_lease_ends_without_the_agent(&mut subject).await;

    cluster.terminate_all().await;
    cluster.wait_no_volume_mounts().await;
}

async fn unsupported_requests_are_refused(subject: &Subject<'_>) {
    let image = format!("--image {BUSYBOX}");
    let refusals = match subject.runtime {
        Runtime::Process => vec![(image, "image"), ("--disk 16MiB".to_owned(), "disk")],
        Runtime::Container | Runtime::Gvisor => {
            vec![(String::new(), "image"), (format!("{image} --runtime-class qemu"), "--runtime qemu")]
        }
        Runtime::Qemu => vec![
            (String::new(), "image"),
            (format!("{image} --network host"), "network"),
            (format!("{image} --memory 64MiB"), "128 MiB"),
        ],
    };
    for (flags, names) in refusals {
        subject
            .try_cli(&format!("create refused --mode strong {flags} -- true"))
            .await
            .failed_saying(&[names]);
        subject.terminate_all().await;
    }
}

/// QEMU has no root ids, groups or capabilities, cannot gain any, and has a seccomp filter.
fn qemu_is_confined(cluster: &Cluster) {
    let pids = qemu_pids(cluster, 0);
    let [qemu] = pids[..] else { panic!("expected one QEMU: {pids:?}") };
    let field = |name| status_field(qemu, name).unwrap();
    for name in ["Uid", "Gid", "Groups"] {
        assert!(field(name).split_whitespace().all(|id| id != "0"), "{name}: {}", field(name));
    }
    for name in ["CapPrm", "CapEff", "CapAmb"] {
        assert_eq!(field(name), "0000000000000000", "{name}");
    }
    assert_eq!([field("NoNewPrivs"), field("Seccomp")], ["1", "2"]);
    // The test itself may run under a filter.
    let own = status_field(std::process::id().cast_signed(), "Seccomp_filters").unwrap();
    assert!(field("Seccomp_filters").parse::<u32>().unwrap() > own.parse().unwrap());
}
