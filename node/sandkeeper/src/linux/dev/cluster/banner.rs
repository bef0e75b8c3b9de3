//! Describes a running cluster: its processes, and what to try first.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use tokio::time::sleep;

use super::{Cluster, POLL_INTERVAL, program_name};
use crate::linux::dev::ready::NodeProbe;
use crate::linux::dev::{devices, gateway, overcommit, volumes};

/// How long to wait for an election to finish before listing the nodes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A process of the cluster, as the banner shows it.
#[derive(Debug)]
pub struct ProcessRow {
    name: String,
    pid: String,
    address: String,
    /// A control node's Raft state, `unreachable` or `agent`.
    role: String,
}

impl ProcessRow {
    pub fn is_leader(&self) -> bool {
        self.role == "leader"
    }

    pub fn into_cells(self) -> Vec<String> {
        vec![self.name, self.pid, self.address, self.role]
    }
}

impl Cluster {
    /// The control nodes, and then the agents. Waits briefly for a leader.
    pub async fn rows(&self) -> Vec<ProcessRow> {
        let began = Instant::now();
        loop {
            let rows = self.current_rows().await;
            // On a busy machine, an election may be in progress.
            let leaders = rows.iter().filter(|row| row.is_leader()).count();
            if leaders == 1 || began.elapsed() > ELECTION_TIMEOUT {
                return rows;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The leader's name.
    pub async fn leader(&self) -> Result<String, CliError> {
        let row = self.rows().await.into_iter().find(ProcessRow::is_leader);
        Ok(row.context("the cluster has no leader")?.name)
    }

    async fn current_rows(&self) -> Vec<ProcessRow> {
        let pid = |name: &str| {
            self.launcher.pid(name).map_or_else(|| human::NONE.to_owned(), |pid| pid.to_string())
        };
        let mut rows = Vec::new();
        let statuses = join_all(self.nodes.iter().map(NodeProbe::status)).await;
        for (node, status) in self.layout.nodes.iter().zip(statuses) {
            let role = status.map_or_else(|_| "unreachable".to_owned(), |status| status.state);
            rows.push(ProcessRow {
                name: node.name.clone(),
                pid: pid(&node.name),
                address: node.api.to_string(),
                role,
            });
        }
        let agents = self.layout.agents.iter();
        rows.extend(agents.map(|id| ProcessRow {
            name: id.clone(),
            pid: pid(id),
            address: human::NONE.to_owned(),
            role: "agent".to_owned(),
        }));
        rows
    }

    /// The banner of a running cluster.
    pub async fn welcome(&self, took: Duration, has_templates: bool) -> Result<String, CliError> {
        let layout = &self.layout;
        let mut rows: Vec<_> = self.rows().await.into_iter().map(ProcessRow::into_cells).collect();
        for (row, node) in rows.iter_mut().zip(&layout.nodes) {
            row.push(format!("http://{}", node.http));
        }
        let table = output::table(&["NAME", "PID", "ADDRESS", "ROLE", "HTTP (/metrics, /readyz)"], rows);
        let program = program_name();
        let setup = layout.security.shell_setup(&layout.servers());
        let root = layout.root().display();
        let logs = layout.logs();
        let logs = logs.display();
        let image = layout.example_image();
        let isolation = layout.isolation_banner();
        let container = layout.container_example(&program);
        let at_the_end = if layout.is_temporary() {
            "removes its data"
        } else {
            "keeps its data. Sandboxes with volumes or files to keep are only stopped"
        };
        let agents = self.client.list_agents(v1::ReadOptions::default()).await?.agents;
        let volumes = match volumes::unavailable(&agents) {
            Some(why) => format!("\n{why}"),
            None => format!("store  {}", layout.store),
        };
        let devices = devices::banner(&layout.args.agent.device_kinds, &agents);
        let ratios = overcommit::banner(&self.client).await;
        let gateway = self.api_key.as_ref().map(|key| gateway::banner(layout, key, &program, has_templates));
        let gateway = gateway.unwrap_or_default();
        Ok(format!(
            "Ready in {}: {} control nodes, {}.\n\n{table}\n\ndata   {root}\nlogs   {logs}\n{volumes}\n\n{isolation}{devices}{ratios}Try this in another terminal:\n\
             {setup}{container}  {program} create web{image} -- sh -c 'echo hello; sleep 600'\n  {program} logs web\n  \
             {program} capacity --every-node\n\n{gateway}Ctrl-C terminates the sandboxes, stops the cluster and {at_the_end}.",
            human::stopwatch(took),
            layout.nodes.len(),
            layout.agents(),
        ))
    }
}
