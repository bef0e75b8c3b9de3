//! Starts, stops, limits and failures.

use cluster_tests::{by_name, eventually};
use sandkeeper_client::v1::{Phase, Sandbox};
use sandkeeper_client::{ExecEvent, ExecTask, v1};
use tokio::net::TcpStream;

use super::network::{ALLOWED, page};
use super::subject::{Runtime, Subject};

/// Serves its home, and becomes ready a second later. The file `allocate` makes it allocate 1 GiB.
const WEB: &str = r#"
    cd /home/agent; rm -f ready
    trap 'echo graceful > stopped; exit 0' TERM
    echo out; echo err >&2; echo started >> starts
    busybox httpd -p 8080; busybox httpd -p 127.0.0.1:8081
    sleep 1; echo ready > next; mv next ready
    until [ -e allocate ]; do sleep 0.5; done
    exec busybox awk 'BEGIN { s = "x"; for (i = 0; i < 20; i++) s = s s; for (i = 0; i < 1024; i++) a[i] = s i }'
"#;

pub async fn web_is_running_once_its_probe_passes(subject: &Subject<'_>) {
    subject.cli("volume create data --size 16MiB").await;
    let disk = if subject.runtime == Runtime::Process { "" } else { "--disk 32MiB" };
    let flags = format!(
        "--home-size 16MiB -e GREETING=hello -p 8080 --ready-http 8080/ready --ready-period 100ms --grace 50s \
         --egress-allow {ALLOWED} --volume data:/mnt {disk}"
    );
    subject.create("web", &flags, WEB).await;
    assert_eq!(page(&subject.get("web").await.endpoints[0], "/ready").await.unwrap(), "ready\n");
    assert_eq!(subject.cli("logs web").await, "out\nerr\n");
}

pub async fn web_survives_a_restart_of_the_agent(subject: &mut Subject<'_>) {
    let before = subject.get("web").await;
    subject.cli("exec web --detach --name sleeper -- exec sleep 600").await;
    // The first task of a container with its own init goes through a relay.
    subject
        .create("own", if subject.runtime == Runtime::Container { "--no-init" } else { "" }, "exec sleep 600")
        .await;
    let client = subject.client();
    let cat = v1::ExecCommand { command: vec!["cat".into()], stdin: true, ..Default::default() };
    let (input, mut output) = client.exec(by_name("own"), ExecTask::Command(cat)).await.unwrap().split();
    let (request, mut response) = client.forward_port(by_name("web"), 8081).await.unwrap();
    subject.cluster.stop_agent(0);
    assert!(input.write("a".into()).await && request.write("GET /ready HTTP/1.0\r\n".into()).await);
    subject.cluster.start_agent(0);
    assert_eq!(output.next().await.unwrap(), ExecEvent::Stdout("a".into()));
    subject.cluster.kill_agent(0);
    assert_eq!(page(&before.endpoints[0], "/starts").await.unwrap(), "started\n");
    subject.cluster.start_agent(0);
    let starts = eventually("the agent runs commands again", || async {
        let ended = subject.try_cli("exec web -- cat /home/agent/starts").await;
        if ended.code == Some(0) { Ok(ended.stdout) } else { Err(ended.stderr) }
    })
    .await;
    assert_eq!(starts, "started\n");
    assert!(input.write("b".into()).await && input.end().await && request.write("\r\n".into()).await);
    assert_eq!(output.next().await.unwrap(), ExecEvent::Stdout("b".into()));
    assert_eq!(output.next().await.unwrap(), ExecEvent::Exited(0));
    let mut received = Vec::new();
    while let Some(bytes) = response.next().await.unwrap() {
        received.extend(bytes);
    }
    assert!(received.ends_with(b"\r\n\r\nready\n"), "{}", String::from_utf8_lossy(&received));
    subject.cli("terminate own --grace 0s --wait").await;
    assert_eq!(subject.reaches("web", Phase::Running).await.generation, before.generation);
    assert!(subject.cli("process list web").await.contains("sleeper"));
    assert_eq!(subject.cli("logs web").await, "out\nerr\n");
}

pub async fn a_stop_is_graceful_and_keeps_the_volumes(subject: &Subject<'_>) {
    let full = subject.try_cli("exec web -- dd if=/dev/zero of=/home/agent/big bs=1M count=20").await;
    assert!(full.stderr.contains("No space left on device"), "{full:#?}");
    subject.exec("web", "rm /home/agent/big; echo named > /mnt/file").await;
    let has_disk = subject.runtime != Runtime::Process;
    if has_disk {
        subject.exec("web", "echo disk > /etc/installed").await;
    }

    subject.cli("stop web --wait").await;
    subject.cli("start web").await;
    subject.reaches("web", Phase::Running).await;
    let kept = subject.exec("web", "cd /home/agent; cat stopped starts; wc -c < copy/data").await;
    assert_eq!(kept, "graceful\nstarted\nstarted\n1500000");
    if has_disk {
        assert_eq!(subject.exec("web", "cat /etc/installed").await, "disk");
    }
}

pub async fn the_memory_limit_holds(subject: &Subject<'_>) {
    // The sandbox may end before this command does.
    subject.try_cli("exec web -- touch /home/agent/allocate").await;
    let failed = subject.reaches("web", Phase::Failed).await;
    assert!(failed.reason.contains("out of memory") && failed.exit_code == Some(137), "{failed:#?}");
    subject.terminate_all().await;
}

/// Starts two sandboxes without volumes, with the other kinds of probe.
pub async fn start_counter_and_brief(subject: &Subject<'_>) {
    let count = "busybox httpd -p 8080; i=0; while :; do echo $((i += 1)); sleep 0.2; done";
    let probe = "--ready-period 100ms --ready-timeout 30s -p 8080";
    let (by_port, by_command) =
        (format!("{probe} --ready-tcp 8080"), format!("{probe} --ready-command true"));
    tokio::join!(
        subject.create("counter", &by_port, count),
        subject.create("brief", &by_command, "exec busybox httpd -f -p 8080")
    );
}

/// Returns the log of the frozen sandbox.
pub async fn freeze_counter(subject: &Subject<'_>) -> String {
    // The command warns until the agent has confirmed the freeze.
    eventually("counter is frozen", || async {
        let ended = subject.try_cli("suspend counter").await;
        if ended.stderr.is_empty() { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
    let refused = subject.try_cli("exec counter -- true").await;
    assert!(refused.code == Some(125) && refused.stderr.contains("sandkeeper resume"), "{refused:#?}");
    subject.cli("logs counter").await
}

/// The job has no network, and reads the volume that `web` has written.
pub async fn a_job_has_its_output_and_exit_code(subject: &Subject<'_>) {
    let script = "sleep 1; busybox ip -o address | cut -d' ' -f2 | uniq; cat /mnt/file; \
                  touch /mnt/file 2>&1 | grep -o Read-only; exit 7";
    let line = format!("run {} --network none --volume data:/mnt:ro -- {script}", subject.flags());
    let ended = subject.try_cli(&line).await;
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(7), "lo\nnamed\nRead-only\n"), "{ended:#?}");
}

pub async fn counter_stood_still_and_continues(subject: &Subject<'_>, frozen_log: &str) {
    assert_eq!(subject.cli("logs counter").await, frozen_log);
    subject.cli("resume counter").await;
    let log = eventually("counter continues", || async {
        let log = subject.cli("logs counter").await;
        if log.lines().count() > frozen_log.lines().count() + 1 { Ok(log) } else { Err(log) }
    })
    .await;
    let complete = log.rsplit_once('\n').unwrap().0;
    assert!(complete.lines().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{log}");
}

/// A published port stays open for as long as its sandbox exists.
async fn has_ended(sandbox: &Sandbox) {
    eventually(&format!("{} has ended", sandbox.name), || async {
        let connected = TcpStream::connect(&sandbox.endpoints[0]).await;
        if connected.is_err() { Ok(()) } else { Err("its port is open".to_owned()) }
    })
    .await;
}

pub async fn brief_expires(subject: &Subject<'_>) {
    let brief = subject.get("brief").await;
    subject.cli("update brief --ttl 1s").await;
    has_ended(&brief).await;
    subject.cli("wait brief --for gone --deadline 1m").await;
}

pub async fn a_lease_ends_without_the_agent(subject: &mut Subject<'_>) {
    let counter = subject.get("counter").await;
    subject.cli("update counter --failure-policy auto-recreate --recovery-timeout 5s").await;
    eventually("the agent confirms the lease", || async {
        let history = subject.cli("history counter -o json").await;
        if history.contains("LEASE_CONFIRMED") { Ok(()) } else { Err(history) }
    })
    .await;
    subject.cluster.kill_agent(0);
    has_ended(&counter).await;
    subject.cli("terminate counter").await;
    subject.cluster.start_agent(0);
}
