//! Starts and monitors the cluster of `dev`. `banner` describes it, and `shutdown` stops it.

mod banner;
mod shutdown;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use indicatif::ProgressBar;
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::Client;
use tokio::time::timeout;

pub use self::banner::ProcessRow;
use super::launcher::{Exit, Launcher};
use super::layout::{Layout, NodeLayout};
use super::processes::{self, Process};
use super::ready::{self, Expected, NodeProbe};
use super::{gateway, warm_pools};

/// Startup takes a second, or several on a busy machine.
const READY_DEADLINE: Duration = Duration::from_mins(1);
/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a wait for a process to become ready has failed.
enum NotReady {
    TimedOut,
    /// Any process of the cluster, which need not be the awaited one.
    Exited(Exit),
}

/// A cluster on this machine.
#[derive(Debug)]
pub struct Cluster {
    layout: Layout,
    /// Its processes.
    pub launcher: Launcher,
    /// A client of all its nodes.
    pub client: Client,
    nodes: Vec<NodeProbe>,
    /// The admin's token, once a secured cluster has started.
    token: Option<String>,
    /// The token for the gateway's callers, once the gateway serves.
    api_key: Option<String>,
    was_ready: bool,
}

impl Cluster {
    /// A cluster that has not started yet. Must be called inside a tokio runtime.
    pub fn new(layout: Layout) -> Result<Self, CliError> {
        let launcher = Launcher::new(layout.logs())?;
        layout.security.prepare(layout.identities())?;
        let client = layout.security.admin().servers(layout.servers()).build()?;
        let clients = client.on_each_server().into_iter();
        let probe = |(node, (_, client)): (&NodeLayout, (String, Client))| NodeProbe {
            name: node.name.clone(),
            client,
            http: node.http,
        };
        let nodes = layout.nodes.iter().zip(clients).map(probe).collect();
        Ok(Self { layout, launcher, client, nodes, token: None, api_key: None, was_ready: false })
    }

    /// The cluster's directories and ports.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Keeps the data and logs, even in a temporary directory.
    pub fn keep_data(&mut self) {
        self.layout.keep();
        note(format!("Data and logs are kept in {}", self.layout.root().display()));
    }

    /// Each node's name, with a client that calls only that node.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &Client)> {
        self.nodes.iter().map(|node| (node.name.as_str(), &node.client))
    }

    /// Starts all processes and waits until they are ready. Returns the time taken.
    pub async fn start(&mut self) -> Result<Duration, CliError> {
        let began = Instant::now();
        for node in &self.layout.nodes {
            self.launcher.start(&self.layout.server_program(node))?;
        }
        for agent in &self.layout.agents {
            self.launcher.start(&self.layout.agent_program(agent)?)?;
        }
        self.until_ready().await?;
        // First, so that the warm instances reserve by the new ratios.
        Box::pin(self.layout.args.overcommit.apply(&self.client)).await?;
        warm_pools::refill(&self.client).await?;
        self.token = self.layout.security.write_client_env(&self.client).await?;
        Ok(began.elapsed())
    }

    /// Starts a gateway for a cluster that is ready, or reports why there is none. Returns the time taken.
    pub async fn start_gateway(&mut self) -> Result<Duration, CliError> {
        let began = Instant::now();
        let problem = match gateway::prepare(&self.layout, &self.client).await {
            Ok(api_key) => {
                self.launcher.start(&gateway::program(&self.layout))?;
                let outcome = tokio::select! {
                    ready = timeout(READY_DEADLINE, gateway::until_ready(&self.layout)) => ready.map_err(|_| NotReady::TimedOut),
                    exit = self.launcher.unexpected_exit() => Err(NotReady::Exited(exit)),
                };
                match outcome {
                    Ok(()) => {
                        self.api_key = Some(api_key);
                        return Ok(began.elapsed());
                    }
                    Err(NotReady::Exited(exit)) if exit.name == gateway::NAME => self.exit_report(&exit),
                    Err(NotReady::Exited(exit)) => return Err(self.died(&exit)),
                    Err(NotReady::TimedOut) => {
                        self.launcher.kill(gateway::NAME).await;
                        format!("it did not become ready; see {}", self.launcher.log(gateway::NAME).display())
                    }
                }
            }
            Err(CliError::Failed(error)) => format!("{error:#}"),
            Err(CliError::Client(error)) => error.to_string(),
            Err(error) => return Err(error),
        };
        note(format!("warning: continuing without a gateway: {problem}"));
        Ok(began.elapsed())
    }

    /// The CA file and the admin's token of a secured cluster that has started.
    pub fn credentials(&self) -> Option<Credentials> {
        Some(Credentials::from_token(self.layout.security.ca_file(), self.token.clone()?))
    }

    /// Starts a node that was killed, and returns when it is ready again.
    pub async fn restart_node(&mut self, name: &str) -> Result<(), CliError> {
        let node = self.layout.nodes.iter().find(|node| node.name == name);
        let node = node.with_context(|| format!("there is no node {name}"))?;
        self.launcher.start(&self.layout.server_program(node))?;
        self.until_ready().await
    }

    async fn until_ready(&mut self) -> Result<(), CliError> {
        let expected = Expected {
            nodes: self.layout.nodes.len(),
            agents: self.layout.agent_count(),
            slots: self.layout.total_slots(),
        };
        // The spinner is shown only on a terminal.
        let spinner =
            if std::io::stderr().is_terminal() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        let mut last = String::new();
        let ready = ready::until_ready(&self.nodes, expected, |missing| {
            missing.clone_into(&mut last);
            spinner.set_message(missing.to_owned());
            spinner.tick();
        });
        let outcome = tokio::select! {
            ready = timeout(READY_DEADLINE, ready) => ready.map_err(|_| NotReady::TimedOut),
            exit = self.launcher.unexpected_exit() => Err(NotReady::Exited(exit)),
        };
        spinner.finish_and_clear();
        match outcome {
            Ok(()) => {
                self.was_ready = true;
                Ok(())
            }
            Err(NotReady::Exited(exit)) => Err(self.died(&exit)),
            Err(NotReady::TimedOut) => Err(CliError::Failed(anyhow!(
                "the cluster is not ready after {} s: {last}; see the logs in {}",
                READY_DEADLINE.as_secs(),
                self.layout.logs().display()
            ))),
        }
    }

    /// Waits for a process to exit unexpectedly. Returns a report, or an error if the cluster has lost its quorum.
    pub async fn unexpected_exit(&mut self) -> Result<String, CliError> {
        let exit = self.launcher.unexpected_exit().await;
        let nodes = self.layout.nodes.len();
        let left = self.running_nodes();
        if left <= nodes / 2 {
            let died = self.exit_report(&exit);
            return Err(CliError::Failed(anyhow!(
                "{died}\nthe cluster has lost its quorum: only {left} of {nodes} control nodes are running"
            )));
        }
        let is_gateway = exit.name == gateway::NAME;
        let program =
            if is_gateway { gateway::program(&self.layout) } else { self.layout.program(&exit.name)? };
        let consequence = if is_gateway {
            "only HTTP clients and the console need the gateway".to_owned()
        } else if self.layout.agents.contains(&exit.name) {
            "the agent's sandboxes keep running, and it reattaches to them when it restarts".to_owned()
        } else {
            format!("{left} of {nodes} control nodes are running, which is a majority")
        };
        Ok(format!(
            "{}\nThe cluster is still available: {consequence}. To restart {}:\n  {} {}",
            self.exit_report(&exit),
            exit.name,
            program_name(),
            program.arguments()
        ))
    }

    /// The number of running control nodes, including those that the user restarted.
    fn running_nodes(&self) -> usize {
        let processes = self.processes();
        let runs = |node: &&NodeLayout| {
            let dir = node.data_dir.to_string_lossy();
            processes.iter().any(|process| process.command.iter().any(|argument| *argument == dir))
        };
        self.layout.nodes.iter().filter(runs).count()
    }

    fn died(&self, exit: &Exit) -> CliError {
        CliError::Failed(anyhow!("{}", self.exit_report(exit)))
    }

    /// Which process exited, how, and the end of its log.
    fn exit_report(&self, exit: &Exit) -> String {
        let log = self.launcher.log(&exit.name);
        let lines = self.launcher.last_lines(&exit.name);
        let lines: String = lines.lines().flat_map(|line| ["\n  ", line]).collect();
        let pid = exit.pid.map_or_else(String::new, |pid| format!(", pid {pid},"));
        format!("{}{pid} exited ({}); last lines of {}:{lines}", exit.name, exit.status_text(), log.display())
    }

    /// The running processes of this cluster and its sandboxes.
    pub fn processes(&self) -> Vec<Process> {
        processes::of_cluster(self.layout.root(), &self.recorded())
    }

    fn recorded(&self) -> BTreeSet<String> {
        processes::recorded_sandboxes(self.layout.agents.iter().map(|agent| self.layout.root().join(agent)))
    }
}

/// The name by which the user ran this program, for suggested commands.
fn program_name() -> String {
    std::env::args().next().unwrap_or_else(|| "sandkeeper".to_owned())
}
