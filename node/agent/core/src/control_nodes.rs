//! How the agents of one process reach the control nodes: addresses, credentials and connections.

use std::sync::Arc;

use sandkeeper_agent_base::metrics;
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig};
use sandkeeper_enrolment::{Enrolment, Renewal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::AgentError;
use crate::session::{Connections, Directory, STREAMS_PER_CONNECTION};

/// The file in the data directory with the addresses that the agent has learned.
const REMEMBERED: &str = "servers";

/// The addresses of and connections to control nodes, shared by all agents of a process.
#[derive(Clone)]
pub struct ControlNodes {
    pub(crate) connections: Arc<Connections>,
    pub(crate) directory: Directory,
}

/// The result of [`ControlNodes::start`].
pub struct Started {
    pub control_nodes: ControlNodes,
    /// They keep the certificate and the addresses current, until this set is dropped.
    pub tasks: JoinSet<()>,
}

impl ControlNodes {
    /// Loads or obtains the certificate, and starts the tasks that keep it and the addresses current. Returns
    /// `None` if `token` is cancelled first.
    pub async fn start(
        config: &AgentConfig,
        token: &CancellationToken,
    ) -> Result<Option<Started>, AgentError> {
        let mut tasks = JoinSet::new();
        let directory = Directory::start(config.servers.clone(), token.child_token(), &mut tasks);
        if config.remember_servers {
            tasks.spawn(directory.clone().remember(config.data_dir.join(REMEMBERED), config.servers.clone()));
        }
        let mut credentials = None;
        if let Some(dir) = config.tls.dir.clone() {
            let enrolment = Enrolment::agent(dir, first_id(config), config.tls.join_token.clone());
            let loading = token.run_until_cancelled(enrolment.credentials(&config.servers));
            let Some(loaded) = loading.await.transpose()? else { return Ok(None) };
            let mut addresses = directory.subscribe();
            let renewal = Renewal::new(enrolment, loaded.clone());
            tasks.spawn(async move {
                if addresses.wait_for(|known| !known.is_empty()).await.is_ok() {
                    renewal.run(move || addresses.borrow().iter().map(ToString::to_string).collect()).await;
                }
            });
            tasks.spawn(loaded.clone().keep_reloading());
            metrics::report_credentials(loaded.clone());
            credentials = Some(loaded);
        }
        let connections = Arc::new(Connections::new(STREAMS_PER_CONNECTION, credentials));
        Ok(Some(Started { control_nodes: Self { connections, directory }, tasks }))
    }
}

/// The members' addresses, as an agent has last learned them. Blocks.
pub fn learned_servers(config: &AgentConfig) -> Vec<String> {
    let saved = std::fs::read_to_string(config.data_dir.join(REMEMBERED)).unwrap_or_default();
    Directory::remembered(&saved, &config.servers).unwrap_or_default()
}

/// The addresses that an agent has learned, and then those of its settings. Blocks.
pub fn known_servers(config: &AgentConfig) -> Vec<String> {
    let mut servers = learned_servers(config);
    servers.retain(|server| !config.servers.contains(server));
    servers.extend(config.servers.iter().cloned());
    servers
}

/// The ID of this process's first agent.
fn first_id(config: &AgentConfig) -> String {
    match &config.runtime {
        RuntimeConfig::Simulated(simulated) if simulated.count > 1 => format!("{}-0", config.agent_id),
        _ => config.agent_id.clone(),
    }
}
