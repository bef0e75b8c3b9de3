//! A stalled reader blocks nobody else and loses no output.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, by_name, shell};
use sandkeeper_client::{ExecEvent, ExecTask, v1};

use super::sandbox;

/// A megabyte of each digit, repeated until there are `$0`.
const COUNTING: &str =
    "i=0; while [ $i -lt $0 ]; do head -c 1048576 /dev/zero | tr '\\0' \"$((i % 10))\"; i=$((i + 1)); done";

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_reader_gets_all_output_without_blocking_heartbeats() {
    stall_and_read(128).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long form of a default test"]
async fn a_stalled_reader_gets_a_gigabyte_without_blocking_heartbeats() {
    stall_and_read(1024).await;
}

async fn stall_and_read(megabytes: u64) {
    let server_flags = vec!["--lost-after".into(), "2s".into()];
    let options = ClusterOptions { agents: 1, server_flags, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    let node = cluster.client_of(&[cluster.wait_leader().await]);
    sandbox(&cluster, "web").await;
    let command = ["sh", "-c", COUNTING, &megabytes.to_string()].map(str::to_owned).to_vec();
    let command = v1::ExecCommand { command, ..v1::ExecCommand::default() };
    let (_input, mut output) = node.exec(by_name("web"), ExecTask::Command(command)).await.unwrap().split();
    let ExecEvent::Stdout(first) = output.next().await.unwrap() else { panic!("it writes") };
    let mut read = first.len() as u64;

    // Read nothing until this TTL expires, which exceeds the time to lose a silent agent.
    let ttl = Duration::from_secs(5).try_into().unwrap();
    let expiry = Some(v1::create_sandbox_request::Expiry::Ttl(ttl));
    let timer = v1::CreateSandboxRequest { expiry, ..shell("timer", "sleep 600") };
    node.create(timer).await.unwrap();
    node.with_deadline(Duration::from_secs(60)).wait(by_name("timer"), [v1::Phase::Gone]).await.unwrap();
    let types = vec![v1::EventType::AgentLost.into()];
    let lost = v1::EventFilter { agent_id: "a0".into(), types, ..v1::EventFilter::default() };
    let request = v1::ListEventsRequest { filter: Some(lost), ..v1::ListEventsRequest::default() };
    assert_eq!(node.events(request).await.unwrap().events, [], "its heartbeats were heard");

    loop {
        match output.next().await.unwrap() {
            ExecEvent::Stdout(bytes) => {
                for at in [0, bytes.len() - 1] {
                    let wanted = b'0' + ((read + at as u64) / (1 << 20) % 10) as u8;
                    assert_eq!(bytes[at], wanted, "at byte {}", read + at as u64);
                }
                read += bytes.len() as u64;
            }
            ExecEvent::Stderr(bytes) => panic!("{}", String::from_utf8_lossy(&bytes)),
            ExecEvent::Exited(code) => break assert_eq!((code, read), (0, megabytes << 20)),
        }
    }
}
