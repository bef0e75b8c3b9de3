//! What this machine's agent tells the cluster when it goes away, with the agent's own certificate.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, anyhow};
use sandkeeper_agent::AgentConfig;
use sandkeeper_agent::internal::{Ledger, known_servers};
use sandkeeper_cli_base::agents::agent_is_empty;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1::depart_agent_request::{Drain, Leave, ShutDown, Step};
use sandkeeper_client::{Client, Code, v1};
use tokio::time::sleep;

use crate::args::ShutdownStep;
use crate::choices::Choices;
use crate::facts::read;
use crate::layout::{RECORD, Service};
use crate::{cluster, sandboxes, systemd};

/// How long sandboxes may still run on an ephemeral worker. Some clouds cut the power after 30 s.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(20);
/// How long its whole drain may take, with the uploads of volumes.
const SHUTDOWN_DRAIN: Duration = Duration::from_secs(90);
/// How long a call may delay a shutdown. The whole cluster may be going down.
const SHUTDOWN_CALL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// This machine's agent, as a client.
pub struct Departure {
    config: AgentConfig,
    client: Client,
}

impl Departure {
    /// None: the agent has no certificate.
    pub fn of_installed_agent() -> Result<Option<Self>, CliError> {
        let config = sandboxes::installed_settings();
        let config = config
            .with_context(|| format!("cannot use {}; run `sandkeeper doctor`", Service::AGENT.settings))?;
        let Some(dir) = config.tls.dir.as_ref().filter(|dir| dir.exists()) else { return Ok(None) };
        Ok(Some(Self { client: cluster::client(dir, known_servers(&config))?, config }))
    }

    /// Returns the agent if it is still not empty after `timeout`.
    pub async fn drain(
        &self,
        terminate_after: Option<Duration>,
        timeout: Duration,
    ) -> Result<Option<v1::Agent>, CliError> {
        let began = Instant::now();
        let mut terminate_after =
            terminate_after.map(|time| proto_duration("the deadline", time)).transpose()?;
        let mut reported = String::new();
        loop {
            // Later calls join the drain in progress.
            let step = Step::Drain(Drain { terminate_after: terminate_after.take() });
            let agent = match self.client.depart_agent(&self.config.agent_id, step).await {
                Err(error) if error.code() == Some(Code::NotFound) => return Ok(None),
                response => response?.agent.filter(|agent| !agent_is_empty(agent)),
            };
            let Some(left) = agent.as_ref().filter(|_| began.elapsed() < timeout) else { return Ok(agent) };
            if reported != what_is_left(left) {
                reported = what_is_left(left);
                note(format!("Draining: {reported}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes the empty agent, and revokes its certificate.
    pub async fn leave(&self) -> Result<(), CliError> {
        self.client.depart_agent(&self.config.agent_id, Step::Leave(Leave {})).await?;
        Ok(())
    }

    async fn report_shutdown(&self, leave: bool) -> Result<(), CliError> {
        // Its lock proves that the agent has ended.
        let ledger = Ledger::open(&self.config.data_dir, &self.config.agent_id).map_err(Error::new)?;
        let own = ledger.incarnation();
        let incarnation = Some(v1::Incarnation { ledger_id: own.ledger_id, start: own.start });
        self.client
            .depart_agent(&self.config.agent_id, Step::ShutDown(ShutDown { incarnation, leave }))
            .await?;
        Ok(())
    }
}

pub fn what_is_left(agent: &v1::Agent) -> String {
    let sandboxes = agent.allocated.unwrap_or_default().slots;
    let plural = if sandboxes == 1 { "" } else { "es" };
    let volumes = human::count(agent.pinned_volumes as usize, "pinned volume");
    let layers = match agent.pinned_layers as usize {
        0 => String::new(),
        count => format!(", and the only copy of the files of {}", human::count(count, "container")),
    };
    format!("{} has {sandboxes} sandbox{plural} and {volumes}{layers}", agent.agent_id)
}

/// `setup --at-shutdown`.
pub async fn at_shutdown(step: ShutdownStep) -> Result<(), CliError> {
    // A false report would let a sandbox run twice.
    if !systemd::is_stopping().await {
        return Err(anyhow!("--at-shutdown is only for a machine that is shutting down").into());
    }
    let Some(mut departure) = Departure::of_installed_agent()? else { return Ok(()) };
    departure.client = departure.client.with_deadline(SHUTDOWN_CALL);
    match step {
        ShutdownStep::Drain => departure.drain(Some(SHUTDOWN_GRACE), SHUTDOWN_DRAIN).await.map(drop),
        ShutdownStep::Report if systemd::has_processes(Service::AGENT).await? => {
            Err(anyhow!("sandboxes are still running, so the shutdown is not reported").into())
        }
        ShutdownStep::Report => {
            let record = read(RECORD)?.and_then(|text| serde_json::from_str::<Choices>(&text).ok());
            departure.report_shutdown(record.is_some_and(|choices| choices.ephemeral)).await
        }
    }
}
