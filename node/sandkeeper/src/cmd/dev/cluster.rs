//! Starts, monitors and stops the cluster of `dev`.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use nix::sys::signal::Signal;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::{Client, ClientError, v1};
use tokio::time::{sleep, timeout};

use super::launcher::{Exit, Launcher};
use super::layout::{Layout, NodeLayout};
use super::processes::{self, Process};
use super::ready::{self, Expected, NodeProbe};
use super::{devices, gateway, overcommit, volumes, warm_pools};
use crate::cmd::volume::transfers;

/// Startup takes a second, or several on a busy machine.
const READY_DEADLINE: Duration = Duration::from_mins(1);
/// The deadline for calls during shutdown, which proceeds even if the cluster does not respond.
const END_CALL_DEADLINE: Duration = Duration::from_secs(5);
/// How long to wait for an election to finish before listing the nodes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for all sandboxes to be gone. Their grace period is 10 s.
const END_SANDBOXES_DEADLINE: Duration = Duration::from_secs(20);
/// How long leftover processes have to exit after SIGTERM.
const LEFT_OVER_GRACE: Duration = Duration::from_secs(3);
/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most concurrent terminate calls.
const CONCURRENT_TERMINATES: usize = 32;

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

    /// Terminates all sandboxes and stops all processes.
    pub async fn shut_down(&mut self) -> Result<(), CliError> {
        // It has no state, and must not create sandboxes after they have been terminated.
        self.launcher.kill(gateway::NAME).await;
        if self.was_ready {
            self.restart_agents();
        }
        // A cluster that never became ready was never announced, so it has no sandboxes.
        if self.was_ready
            && let Err(error) = self.terminate_sandboxes(END_CALL_DEADLINE).await
        {
            note(format!("cannot terminate the sandboxes through the cluster: {error}"));
        }
        let agents = self.layout.agents.clone();
        // Agents stop first, while they can still report to the control nodes.
        self.launcher.stop(|name| agents.iter().any(|agent| agent == name)).await;
        self.launcher.stop(|_| true).await;
        let stopped = self.stop_leftovers().await;
        self.unmount_volumes().await.and(stopped)
    }

    /// Kills the control nodes and agents, and unmounts their volumes.
    pub async fn kill(&mut self) -> Result<(), CliError> {
        self.launcher.kill_all().await;
        self.unmount_volumes().await
    }

    /// Removes the mounts and loop devices of the agents, which must have exited. The volumes' data stays.
    async fn unmount_volumes(&mut self) -> Result<(), CliError> {
        let mut result = Ok(());
        for agent in &self.layout.agents {
            let dir = self.layout.root().join(agent);
            let unmounted = try_blocking(move || sandkeeper_agent::clean_up_volumes(&dir)).await;
            let unmounted = unmounted.map_err(std::io::Error::other).and_then(|unmounted| unmounted);
            result = result.and(unmounted.with_context(|| format!("cannot unmount the volumes of {agent}")));
        }
        if result.is_err() {
            // Removing the directory would descend into the mounts.
            self.keep_data();
        }
        Ok(result?)
    }

    /// Restarts stopped agents, because only an agent can remove its containers.
    fn restart_agents(&mut self) {
        for agent in &self.layout.agents {
            if self.launcher.pid(agent).is_none()
                && self.layout.needs_cleanup_by(agent)
                && let Err(error) =
                    self.layout.agent_program(agent).and_then(|program| self.launcher.start(&program))
            {
                note(format!("cannot restart {agent}, so its containers may be left behind: {error:#}"));
            }
        }
    }

    /// Terminates every sandbox through the cluster, and returns when none runs. If the cluster's data is kept,
    /// sandboxes with volumes are stopped instead. Saved virtual machines stay as they are. `deadline` applies to each
    /// call.
    pub async fn terminate_sandboxes(&self, deadline: Duration) -> Result<(), ClientError> {
        let client = self.client.with_deadline(deadline);
        warm_pools::empty(&client).await?;
        let mut requested = BTreeSet::new();
        let mut waiting_since = None;
        loop {
            let mut left = self.sandboxes(&client).await?;
            left.retain(|sandbox| {
                sandbox.phase() != v1::Phase::Stopped && sandbox.suspension() != v1::Suspension::Saved
            });
            if !self.layout.is_temporary() {
                left.retain(|sandbox| !(sandbox.has_kept_files && sandbox.phase() == v1::Phase::Failed));
                left = without_waiting_resumes(&client, left).await?;
            }
            // A stopped agent cannot confirm that its sandboxes are gone; `stop_leftovers` handles those.
            let is_awaited = |sandbox: &v1::Sandbox| {
                sandbox.agent_id.is_empty() || self.launcher.pid(&sandbox.agent_id).is_some()
            };
            let is_last = !left.iter().any(is_awaited);
            // A stop would discard the memory that is being saved. If the save fails, a later round stops it.
            let is_saving = |sandbox: &v1::Sandbox| {
                sandbox.suspension() == v1::Suspension::Saving && !self.layout.is_temporary()
            };
            left.retain(|sandbox| !is_saving(sandbox) && !requested.contains(&sandbox.sandbox_id));
            requested.extend(left.iter().map(|sandbox| sandbox.sandbox_id.clone()));
            let ends = stream::iter(left).map(|sandbox| self.end(&client, sandbox));
            ends.buffer_unordered(CONCURRENT_TERMINATES).try_collect::<()>().await?;
            if is_last {
                return Ok(());
            }
            // The first round can take long, because it copies the files that are kept.
            let since = waiting_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= END_SANDBOXES_DEADLINE {
                let deadline = END_SANDBOXES_DEADLINE;
                let failures = Vec::new();
                return Err(ClientError::Deadline { deadline, failures, request_id: None });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops a sandbox whose volumes or files are kept, and terminates any other.
    async fn end(&self, client: &Client, sandbox: v1::Sandbox) -> Result<(), ClientError> {
        let keeps_files = sandbox.has_kept_files
            || sandbox.phase() == v1::Phase::Suspended
            || sandbox.options.as_ref().is_some_and(|options| options.keep_files);
        let r#ref = Some(v1::SandboxRef { sandbox_id: sandbox.sandbox_id, ..Default::default() });
        if keeps_files && !self.layout.is_temporary() {
            let request =
                v1::StopSandboxRequest { r#ref: r#ref.clone(), keep_files: true, ..Default::default() };
            let mut stopped = client.stop(request.clone()).await;
            // With this option, a stop leaves the files on the agent if they cannot be copied.
            let update = v1::UpdateSandboxRequest {
                r#ref: r#ref.clone(),
                update_mask: Some(prost_types::FieldMask { paths: vec!["keep_files".to_owned()] }),
                options: Some(v1::SandboxOptions { keep_files: true, ..Default::default() }),
                ..Default::default()
            };
            if stopped.is_err() {
                let updated = client.update(update).await;
                if updated.is_ok() {
                    stopped = client.stop(request).await;
                }
            }
            match stopped {
                Ok(_) => return Ok(()),
                Err(error) if sandbox.has_kept_files => {
                    output::warning(&format!(
                        "{} keeps only the files of its last stop: {error}",
                        sandbox.name
                    ));
                    return Ok(());
                }
                // It is not a container, or is on an agent that cannot copy it.
                Err(ClientError::Refused(refusal)) if refusal.error_cause() == v1::ErrorCause::NeedsDisk => {}
                Err(error) => output::warning(&format!("cannot keep the files of {}: {error}", sandbox.name)),
            }
        }
        let ended = if self.layout.is_temporary() || sandbox.volumes.is_empty() {
            client.terminate(v1::TerminateSandboxRequest { r#ref, ..Default::default() }).await.map(drop)
        } else {
            client.stop(v1::StopSandboxRequest { r#ref, ..Default::default() }).await.map(drop)
        };
        match ended {
            // It is already gone or terminating.
            Err(ClientError::Refused(_)) => Ok(()),
            ended => ended,
        }
    }

    /// All sandboxes, including terminating ones and warm instances.
    async fn sandboxes(&self, client: &Client) -> Result<Vec<v1::Sandbox>, ClientError> {
        Ok(client
            .list_all(v1::ListSandboxesRequest { include_warm: true, ..Default::default() })
            .await?
            .sandboxes)
    }

    /// The running processes of this cluster and its sandboxes.
    pub fn processes(&self) -> Vec<Process> {
        processes::of_cluster(self.layout.root(), &self.recorded())
    }

    fn recorded(&self) -> BTreeSet<String> {
        processes::recorded_sandboxes(self.layout.agents.iter().map(|agent| self.layout.root().join(agent)))
    }

    /// Kills the sandboxes that their agents did not stop.
    async fn stop_leftovers(&self) -> Result<(), CliError> {
        // Read the records first: an exiting shim removes the one that identifies its workload.
        let recorded = self.recorded();
        let left = || processes::of_cluster(self.layout.root(), &recorded);
        let count = left().iter().filter(|process| !process.waits_for_agent()).count();
        if count > 0 {
            note(format!("Stopping leftover processes: {count}"));
        }
        for (signal, grace) in [(Signal::SIGTERM, LEFT_OVER_GRACE), (Signal::SIGKILL, LEFT_OVER_GRACE)] {
            processes::signal(&left(), signal);
            let began = Instant::now();
            while !left().is_empty() && began.elapsed() < grace {
                sleep(POLL_INTERVAL).await;
            }
        }
        let lines: Vec<_> = left().iter().map(Process::line).collect();
        if lines.is_empty() {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!("cannot stop these processes:\n  {}", lines.join("\n  "))))
    }
}

/// The name by which the user ran this program, for suggested commands.
fn program_name() -> String {
    std::env::args().next().unwrap_or_else(|| "sandkeeper".to_owned())
}

/// Leaves out the virtual machines whose resume waits for capacity. A stop would discard their saved memory.
async fn without_waiting_resumes(
    client: &Client,
    sandboxes: Vec<v1::Sandbox>,
) -> Result<Vec<v1::Sandbox>, ClientError> {
    let mut rest = Vec::new();
    for sandbox in sandboxes {
        let machine = transfers::refs(&sandbox, |kind| {
            kind == v1::VolumeKind::Machine && sandbox.phase() == v1::Phase::Pending
        });
        // A detached machine volume without saved memory has neither a checkpoint nor a pin.
        if !transfers::read(client, &machine)
            .await?
            .iter()
            .any(|volume| volume.pinned || volume.last_checkpoint.is_some())
        {
            rest.push(sandbox);
        }
    }
    Ok(rest)
}
