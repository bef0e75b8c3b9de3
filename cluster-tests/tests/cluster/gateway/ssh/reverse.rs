//! Remote and agent forwards: their permission, their limits, a client that sleeps, and the restart of their box.

use std::process::Command;

use cluster_tests::{Cluster, LONG, eventually, run_command};
use nix::sys::signal::Signal;
use sandkeeper_client::{ExecTask, ListenAddress, v1};
use test_networks::alone;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::super::harness::Gateways;
use super::harness::Person;
use crate::builds::harness::{BASE, options, start};

const DENIED: &str = "--allow-reverse-forwarding";

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox and OpenSSH"]
fn reverse_forwards_obey_egress_rules_and_limits() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        let (_gateways, ada) = start_box(&cluster).await;
        let sandbox = ada.sandbox(&cluster, "default").await;
        let laptop = TcpListener::bind("127.0.0.1:0").await.unwrap();

        Box::pin(limits(&cluster, &ada, &sandbox)).await;
        Box::pin(restart(&cluster, &ada, &sandbox, &laptop)).await;

        let user = cluster.create_token("user", v1::Role::User, "default").await;
        let permit = format!("egress policy set {DENIED}");
        for (tighten, loosen) in [
            (format!("update {} --no-egress", sandbox.name), permit.as_str()),
            ("egress policy set --egress-deny example.com".to_owned(), "egress policy delete"),
        ] {
            let forwarder = ada.spawn(&format!("-N -R 9000:{}", laptop.local_addr().unwrap()), "");
            until_listening(&ada, true).await;
            let _program = ada.spawn("", "(echo x; sleep 600) | nc 127.0.0.1 9000");
            let mut open = accept(&laptop).await;
            cluster.cli(&tighten).await;
            // It ends with a reset or an EOF.
            let _ = timeout(LONG, open.read_to_end(&mut Vec::new())).await.unwrap();
            until_listening(&ada, false).await;
            drop(forwarder);
            Box::pin(is_refused(&cluster, &ada, &sandbox, &user)).await;
            cluster.cli(loosen).await;
        }

        // The permission alone lifts no rule.
        cluster.cli("egress policy set --egress-allow example.com").await;
        assert!(cluster.cli(&permit).await.contains("example.com + reverse forwarding"));
        cluster.terminate_all().await;
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox and OpenSSH"]
fn a_sleeping_client_leaves_its_port_to_the_next_login() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        let (_gateways, ada) = start_box(&cluster).await;
        let old_laptop = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let new_laptop = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forward =
            |to: &TcpListener| format!("-N -oExitOnForwardFailure=yes -R 9000:{}", to.local_addr().unwrap());

        let old = ada.spawn(&forward(&old_laptop), "");
        until_listening(&ada, true).await;
        // As with sshd, a client that responds keeps its port.
        ada.fails(&forward(&new_laptop), "", 255, "remote port forwarding failed").await;

        old.process.signal(Signal::SIGSTOP);
        until_listening(&ada, false).await;
        old.process.signal(Signal::SIGCONT);
        reaches(&ada, &old_laptop).await;

        // This time it falls asleep during a download.
        let _download = ada.spawn("", "nc 127.0.0.1 9000 -e yes");
        let mut download = accept(&old_laptop).await;
        download.read_u8().await.unwrap();
        old.process.signal(Signal::SIGSTOP);
        until_listening(&ada, false).await;
        let _new = ada.spawn(&forward(&new_laptop), "");
        reaches(&ada, &new_laptop).await;
        old.process.signal(Signal::SIGCONT);
        reaches(&ada, &new_laptop).await;
        cluster.terminate_all().await;
    });
}

/// Returns the gateway, and a person whose box runs.
async fn start_box(cluster: &Cluster) -> (Gateways, Person) {
    let mut gateways = Gateways::prepare(cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box").await;
    cluster.cli(&format!("template create box --image {BASE} --grace 0s -- exec sleep 3600")).await;
    let ada = Person::registered(cluster, &gateways, "ada").await;
    ada.run("true").await;
    (gateways, ada)
}

/// Waits for port 9000 of the box, which must lead to `laptop`.
async fn reaches(ada: &Person, laptop: &TcpListener) {
    until_listening(ada, true).await;
    let respond = async { accept(laptop).await.write_all(b"laptop").await.unwrap() };
    assert_eq!(tokio::join!(ada.run("nc 127.0.0.1 9000"), respond).0, "laptop");
}

fn reference(sandbox: &v1::Sandbox) -> v1::SandboxRef {
    v1::SandboxRef { sandbox_id: sandbox.sandbox_id.clone(), ..Default::default() }
}

async fn accept(laptop: &TcpListener) -> TcpStream {
    timeout(LONG, laptop.accept()).await.unwrap().unwrap().0
}

async fn until_listening(ada: &Person, expected: bool) {
    eventually(&format!("port 9000 is open: {expected}"), || async {
        let ended = ada.try_run("", "netstat -ltn").await;
        let is_expected = ended.code == Some(0) && ended.stdout.contains(":9000 ") == expected;
        if is_expected { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

/// Neither SSH nor the API opens a listener, and a user cannot permit it. Local forwards still work.
async fn is_refused(cluster: &Cluster, ada: &Person, sandbox: &v1::Sandbox, user: &str) {
    assert_ne!(cluster.try_cli_with_token(user, &format!("egress policy set {DENIED}")).await.code, Some(0));
    let ended = ada.try_run("-R 9000:127.0.0.1:1", "netstat -ltn").await;
    assert!(ended.stderr.contains(DENIED) && !ended.stdout.contains(":9000 "), "{ended:#?}");

    let ssh = ada.ssh("-A -oIdentityAgent=SSH_AUTH_SOCK", "echo socket=$SSH_AUTH_SOCK");
    let mut with_agent = Command::new("ssh-agent");
    with_agent.arg(ssh.get_program()).args(ssh.get_args());
    let ended = run_command(with_agent).await;
    assert!(ended.stdout == "socket=\n" && ended.stderr.contains(DENIED), "{ended:#?}");

    let client = cluster.client_with_token(user);
    let refused = client.listen(reference(sandbox), ListenAddress::Port(0)).await.unwrap_err();
    assert_eq!(refused.reason(), Some("REVERSE_FORWARDING_DENIED"));
    let closed = client.connect_host(reference(sandbox), String::new(), 9000).await.unwrap_err();
    assert_eq!(closed.reason(), Some("CONNECTION_REFUSED"));
}

async fn limits(cluster: &Cluster, ada: &Person, sandbox: &v1::Sandbox) {
    let client = cluster.client();
    let mut listeners = Vec::new();
    for _ in 0..128 {
        listeners.push(client.listen(reference(sandbox), ListenAddress::Port(0)).await.unwrap());
    }
    let refused = client.listen(reference(sandbox), ListenAddress::Temporary).await.unwrap_err();
    assert!(refused.to_string().contains("already has 128 listeners"), "{refused}");
    for listener in listeners {
        listener.close().await.unwrap();
    }

    let flags: Vec<_> = (0..65).map(|index| format!("-R {}:127.0.0.1:1", 7000 + index)).collect();
    let ended = ada.try_run(&flags.join(" "), "netstat -ltn | grep -c 127.0.0.1:70").await;
    assert!(ended.stdout == "64\n" && ended.stderr.contains("limit of 64 remote forwards"), "{ended:#?}");

    let too_long = client.listen(reference(sandbox), ListenAddress::Path("x".repeat(108))).await.unwrap_err();
    assert!(too_long.to_string().contains("1 to 107 bytes"), "{too_long}");
    ada.fails("-oLogLevel=INFO -W elsewhere.invalid:80", "", 255, "only your own box").await;

    // The plain RPC could not close it later.
    let operation = Some(v1::socket_task::Operation::ListenPort(0));
    let task = ExecTask::Socket(v1::SocketTask { operation });
    let refused = client.without_resume().exec(reference(sandbox), task).await.unwrap_err();
    assert!(refused.to_string().contains("only by RunTask"), "{refused}");
}

/// A forward without a session outlives the generation of its box.
async fn restart(cluster: &Cluster, ada: &Person, sandbox: &v1::Sandbox, laptop: &TcpListener) {
    let forwarder = ada.spawn(&format!("-N -R 9000:{}", laptop.local_addr().unwrap()), "");
    until_listening(ada, true).await;
    ada.run("spinup default --cold").await;
    assert!(ada.sandbox(cluster, "default").await.generation > sandbox.generation);
    reaches(ada, laptop).await;
    drop(forwarder);
    until_listening(ada, false).await;
}
