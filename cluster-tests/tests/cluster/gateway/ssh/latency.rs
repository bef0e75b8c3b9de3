//! Compares a login to a container box with one to a local sshd.

use std::process::Command;

use cluster_tests::{ClusterOptions, Process, eventually};
use sandkeeper_client::v1;
use test_ports::Ports;

use super::super::harness::{Containers, IMAGE};
use super::super::latency::{report, seconds};
use super::harness::{Person, generate_key};

const ROUNDS: usize = 30;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_ssh_login_latency() {
    let mut containers =
        Containers::start_with(ClusterOptions { slots: 8, ..ClusterOptions::default() }, 1).await;
    let Containers { cluster, gateways, .. } = &mut containers;
    let host_key = generate_key(cluster, "host", "ed25519").await;
    gateways.serve_ssh(&format!("--ssh-template=box --ssh-host-key-file={}", host_key.display())).await;
    let template =
        format!("template create box --image {IMAGE} --home-size 64MiB --warm-min 1 --warm-max 1 --grace 0s");
    cluster.cli(&format!("{template} -- exec sleep 86400")).await;
    let ada = Person::registered(cluster, gateways, "ada").await;

    // sshd needs this directory, which its service would create.
    std::fs::create_dir_all("/run/sshd").unwrap();
    let ports = Ports::take(1);
    let mut sshd = Command::new(std::env::var_os("SANDKEEPER_TEST_SSHD").unwrap_or("/usr/sbin/sshd".into()));
    sshd.args([
        "-D",
        "-e",
        "-f/dev/null",
        "-oPidFile=none",
        "-oStrictModes=no",
        "-oAuthenticationMethods=publickey",
    ]);
    sshd.arg(format!("-oListenAddress={}", ports.socket(0))).arg("-h").arg(&host_key);
    sshd.arg(format!("-oAuthorizedKeysFile={}", ada.public_key().display()));
    let log = cluster.folder().join("sshd.log");
    let (_sshd, local) = (Process::start(sshd, &log), ada.at(ports.socket(0).port()));
    eventually("sshd serves", || async {
        let ended = local.try_run("", "true").await;
        if ended.code == Some(0) { Ok(()) } else { Err(super::harness::read(&log)) }
    })
    .await;

    // The default key exchange differs between the servers, and that of sshd can take longer than all the rest.
    let login = async |person: &Person| {
        let ended = person.try_run("-oKexAlgorithms=curve25519-sha256", "true").await;
        assert_eq!((ended.code, &*ended.stderr), (Some(0), ""));
    };
    // No login is timed while the pool is being refilled.
    let is_warm = async || {
        eventually("an instance is warm", || async {
            let target = v1::TemplateRef { name: "box".into(), ..Default::default() };
            let found = cluster.client().get_template(target, v1::ReadOptions::default()).await.unwrap();
            found
                .template
                .and_then(|it| it.pool)
                .filter(|pool| pool.ready > 0)
                .ok_or("none is ready".to_owned())
        })
        .await;
    };
    let (mut baseline, mut first, mut later) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        is_warm().await;
        baseline.push(seconds(login(&local)).await);
        first.push(seconds(login(&ada)).await);
        is_warm().await;
        later.push(seconds(login(&ada)).await);
        ada.run("remove default").await;
    }
    let baseline = report("sshd", baseline);
    let (first, later) = (report("Claiming a warm box", first), report("A running box", later));
    println!("the gateway adds {:.0} ms and {:.0} ms at p50", first - baseline, later - baseline);
    cluster.cli("template delete box").await;
}
