//! Many simulated agents in one process, over shared connections: for capacity planning and load tests.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_core::agent;
use sandkeeper_agent_core::control_nodes::{ControlNodes, Started};
use sandkeeper_agent_core::error::AgentError;
use sandkeeper_agent_runtimes::runtime::simulated::Simulated;
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::validate;

/// The most queued exits of one simulated agent.
const EXITS: usize = 16;
/// The period over which the agents' first hellos are spread.
const SPREAD: Duration = Duration::from_secs(1);

/// Runs the configured agents until `token` is cancelled (`Ok`), or until one fails, which stops all with its error.
/// With more than one, agent i is `{agent_id}-{i}` and has a directory of that name.
pub async fn run(config: AgentConfig, token: CancellationToken) -> Result<(), AgentError> {
    validate::check(&config)?;
    let RuntimeConfig::Simulated(simulated) = config.runtime.clone() else {
        return Err(AgentError::Config(
            "running several agents in one process requires the simulated runtime".to_owned(),
        ));
    };
    let endpoint = metrics::serve(config.listen_http, &config.data_dir, simulated.count).await;
    let _endpoint = endpoint.map_err(|problem| AgentError::Config(problem.reason))?;
    let token = token.child_token();
    let Some(Started { control_nodes, tasks: _tasks }) = ControlNodes::start(&config, &token).await? else {
        return Ok(());
    };
    let mut agents = JoinSet::new();
    for index in 0..simulated.count {
        let token = token.clone();
        let control_nodes = control_nodes.clone();
        let simulated = simulated.clone();
        let mut config = config.clone();
        if simulated.count > 1 {
            config.agent_id = format!("{}-{index}", config.agent_id);
            config.data_dir = config.data_dir.join(&config.agent_id);
        }
        agents.spawn(async move {
            if simulated.count > 1 {
                let wait = SPREAD.mul_f64(rand::rng().random_range(0.0..1.0));
                tokio::select! {
                    () = token.cancelled() => return Ok(()),
                    () = tokio::time::sleep(wait) => {}
                }
            }
            let ledger = agent::open_ledger(&config).await?;
            let (exits, exited) = mpsc::channel(EXITS);
            let runtime = Arc::new(Simulated::new(&simulated, &config.volumes, index as u64, exits));
            agent::drive(config, ledger, runtime, exited, control_nodes, token.child_token()).await
        });
    }
    let mut first_error = Ok(());
    while let Some(ended) = agents.join_next().await {
        let result = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        // Stop all agents, because half a fleet would give a wrong measurement.
        token.cancel();
        first_error = first_error.and(result);
    }
    first_error
}
