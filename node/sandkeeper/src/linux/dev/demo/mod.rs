//! `dev --demo`: demonstrates the cluster's guarantees with real programs, and checks each step.

mod steps;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::{Client, ClientError, v1};
use tokio::time::{sleep, timeout};

use crate::linux::dev::cluster::{Cluster, ProcessRow};
use crate::linux::dev::processes;
use crate::linux::dev::transcript::{Transcript, say};

/// The deadline for a call, including retries. It covers an election on a busy machine.
const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// The deadline for each wait within a step.
const STEP_DEADLINE: Duration = Duration::from_secs(30);
/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the workloads of the demo would run.
const WORKLOAD_SECONDS: u32 = 600;

/// Runs the demo, and stops at the first failed check.
pub async fn run(cluster: &mut Cluster, transcript: &mut Transcript) -> Result<(), CliError> {
    transcript.title("Sandkeeper demo: a local control plane for sandboxes, run from one binary.")?;
    start(cluster, transcript).await?;
    let mut demo = Demo {
        client: cluster.client.with_deadline(CALL_DEADLINE),
        pids: BTreeMap::new(),
        cluster,
        transcript,
    };
    demo.create_through_each_node().await?;
    demo.one_view_of_capacity().await?;
    demo.fill_it_up().await?;
    demo.retry_a_create().await?;
    let killed = demo.kill_the_leader().await?;
    demo.bring_it_back(&killed).await?;
    Box::pin(demo.same_name_at_once()).await?;
    demo.end_everything().await
}

async fn start(cluster: &mut Cluster, transcript: &mut Transcript) -> Result<(), CliError> {
    transcript.step(&format!(
        "Start {} control nodes and {}.",
        cluster.layout().nodes.len(),
        cluster.layout().agents()
    ))?;
    let announcement = cluster.layout().announcement();
    say(announcement.lines().skip(1).collect::<Vec<_>>().join("\n"))?;
    let took = cluster.start().await?;
    let processes = cluster.rows().await;
    let leaders = processes.iter().filter(|process| process.is_leader()).count();
    let mut rows: Vec<_> = processes.into_iter().map(ProcessRow::into_cells).collect();
    let nodes = cluster.layout().nodes.len();
    for row in rows.iter_mut().skip(nodes) {
        row.push(format!("connected to all {nodes} nodes"));
    }
    say(output::table(&["NAME", "PID", "ADDRESS", "ROLE", ""], rows))?;
    transcript.check(
        leaders == 1,
        format!("all processes are ready after {} and agree on one leader", human::stopwatch(took)),
    )
}

/// The state that the steps share.
struct Demo<'a> {
    cluster: &'a mut Cluster,
    transcript: &'a mut Transcript,
    client: Client,
    /// Every workload process seen, with its sandbox's name. None may remain at the end.
    pids: BTreeMap<i32, String>,
}

impl Demo<'_> {
    /// Each node's name, with a client that calls only that node.
    fn node_clients(&self) -> Vec<(String, Client)> {
        let one = |(name, client): (&str, &Client)| (name.to_owned(), client.with_deadline(CALL_DEADLINE));
        self.cluster.nodes().map(one).collect()
    }

    /// Waits until the sandbox is running, and returns it.
    async fn until_running(&self, id: &str) -> Result<v1::Sandbox, CliError> {
        let phases = [v1::Phase::Running, v1::Phase::Failed, v1::Phase::Lost];
        let sandbox = self.client.wait(by_id(id), phases).await?.sandbox.unwrap_or_default();
        if sandbox.phase() == v1::Phase::Running {
            return Ok(sandbox);
        }
        let name = &sandbox.name;
        let phase = human::phase(&sandbox);
        let reason = &sandbox.reason;
        Err(CliError::Failed(anyhow!("{name} is {phase}: {reason}")))
    }

    /// Waits until a sandbox's process has executed the workload, and returns its PID.
    async fn pid_of(&mut self, sandbox: &v1::Sandbox) -> Result<i32, CliError> {
        let workload = ["sleep".to_owned(), WORKLOAD_SECONDS.to_string()];
        let looking = async {
            loop {
                let found = processes::of_sandbox(&sandbox.sandbox_id);
                if let Some(process) = found.into_iter().find(|process| process.command == workload) {
                    return process.pid;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let pid = timeout(STEP_DEADLINE, looking).await;
        let pid = pid.map_err(|_| anyhow!("{} is RUNNING, but its process was not found", sandbox.name))?;
        self.pids.insert(pid, sandbox.name.clone());
        Ok(pid)
    }

    /// The first line that a sandbox wrote.
    async fn first_line(&self, client: &Client, name: &str) -> Result<String, CliError> {
        let request =
            v1::StreamLogsRequest { r#ref: Some(by_name(name)), follow: true, ..Default::default() };
        let reading = async {
            let mut logs = client.logs(request).await?;
            let mut text = Vec::new();
            while !text.contains(&b'\n') {
                match logs.next().await? {
                    Some(piece) => text.extend(piece),
                    None => break,
                }
            }
            Ok::<_, ClientError>(String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned())
        };
        let line = timeout(STEP_DEADLINE, reading).await;
        Ok(line.map_err(|_| anyhow!("{name} wrote no output within {} s", STEP_DEADLINE.as_secs()))??)
    }

    /// Every node's capacity at one revision. Retries, because late agent reports may still arrive.
    async fn same_revision(&self) -> Result<Vec<(String, v1::GetCapacityResponse)>, CliError> {
        let nodes = self.node_clients();
        let asking = async {
            loop {
                let mut responses = Vec::new();
                for (name, client) in &nodes {
                    responses.push((name.clone(), client.capacity(linearizable()).await?));
                }
                if responses.iter().all(|(_, response)| response.revision == responses[0].1.revision) {
                    return Ok::<_, ClientError>(responses);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let responses = timeout(STEP_DEADLINE, asking).await;
        Ok(responses.map_err(|_| {
            anyhow!("the nodes did not reach the same revision, although the cluster is idle")
        })??)
    }

    fn check_digests(&mut self, responses: &[(String, v1::GetCapacityResponse)]) -> Result<(), CliError> {
        let digests = |response: &v1::GetCapacityResponse| {
            (response.history_digest.clone(), response.state_digest.clone())
        };
        let (_, first) = &responses[0];
        let equal = !first.history_digest.is_empty()
            && !first.state_digest.is_empty()
            && responses.iter().all(|(_, other)| digests(other) == digests(first));
        let revision = first.revision;
        self.transcript
            .check(equal, format!("at revision {revision} all {} nodes have equal digests", responses.len()))
    }
}

/// A workload that prints a greeting and then sleeps.
fn workload(name: &str) -> v1::CreateSandboxRequest {
    let script = format!("echo \"hello from $SANDKEEPER_SANDBOX_NAME\"; exec sleep {WORKLOAD_SECONDS}");
    let command = vec!["sh".to_owned(), "-c".to_owned(), script];
    v1::CreateSandboxRequest { name: name.to_owned(), command, ..Default::default() }
}

fn terminate(target: v1::SandboxRef) -> v1::TerminateSandboxRequest {
    v1::TerminateSandboxRequest { r#ref: Some(target), ..Default::default() }
}

fn by_name(name: &str) -> v1::SandboxRef {
    v1::SandboxRef { namespace: "default".to_owned(), name: name.to_owned(), ..Default::default() }
}

fn by_id(id: &str) -> v1::SandboxRef {
    v1::SandboxRef { sandbox_id: id.to_owned(), ..Default::default() }
}

fn linearizable() -> v1::ReadOptions {
    v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 }
}
