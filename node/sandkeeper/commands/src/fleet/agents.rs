//! `sandkeeper agents`.

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, ClientError, Code, v1};

use super::agent_view::{details, rows};
use super::{drain, unknown};

/// List, inspect, cordon, drain and remove agents
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper agents list\n  sandkeeper agents drain agent-1 --deadline 10m\n  \
    sandkeeper agents remove agent-2 --fenced"
)]
pub struct AgentsArgs {
    #[command(subcommand)]
    command: AgentsCommand,
}

#[derive(Debug, Subcommand)]
enum AgentsCommand {
    /// List agents
    #[command(
        after_help = "Examples:\n  sandkeeper agents list\n  sandkeeper agents list -o json | jq -r .agents[].agent_id"
    )]
    List,
    /// Show an agent's details, including its devices and the sandboxes that hold them
    #[command(after_help = "Examples:\n  sandkeeper agents get agent-1")]
    Get {
        /// Agent ID
        agent_id: String,
    },
    /// Stop placing new sandboxes on an agent
    #[command(after_help = "Examples:\n  sandkeeper agents cordon agent-1 --reason 'new disk'")]
    Cordon {
        /// Agent ID
        agent_id: String,
        /// Reason to record, shown by `agents get`
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
        #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
        request_id: String,
    },
    /// Resume placing sandboxes on an agent, ending a cordon or a drain
    #[command(after_help = "Examples:\n  sandkeeper agents uncordon agent-1")]
    Uncordon {
        /// Agent ID
        agent_id: String,
        /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
        #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
        request_id: String,
    },
    /// Cordon an agent, move the sandboxes that can move, and wait for the rest to finish
    ///
    /// Sandboxes with volumes or with the failure policy auto-recreate move as soon as another agent has capacity. Each
    /// is stopped, and restarted elsewhere once it is confirmed gone. The drain waits for all other sandboxes, and for
    /// the final checkpoints of the volumes that are pinned to the agent.
    ///
    /// --deadline limits how long this command waits (default: no limit). With --terminate, the sandboxes that remain
    /// at the deadline are stopped: those that can move wait for capacity elsewhere, and the others are terminated.
    /// While it waits, the command reports the remaining sandboxes on standard error. Without these two flags, it waits
    /// for a drain in progress and leaves its deadline in force.
    ///
    /// The cluster performs the drain. It continues after this command exits, and across leader changes, until `agents
    /// uncordon` or `agents remove`. The exit code is 0 if the agent is empty and 1 if sandboxes or pinned volumes
    /// remain.
    #[command(
        after_help = "Examples:\n  sandkeeper agents drain agent-1\n  sandkeeper agents drain agent-1 --deadline 10m --terminate\n  \
        sandkeeper agents drain agent-1 --no-wait --reason 'new disk'"
    )]
    Drain(drain::DrainArgs),
    /// List sandboxes that run on agents but are not in the cluster state
    ///
    /// Orphans have this cluster's label and are removed after a grace period. Unmanaged sandboxes have no label
    /// because they predate Sandkeeper; they are left running and can be adopted. Sandboxes with another cluster's
    /// label are left running.
    #[command(after_help = "Examples:\n  sandkeeper agents unknown\n  sandkeeper agents unknown agent-1")]
    Unknown {
        /// Show only this agent [default: all agents]
        #[arg(default_value = "", hide_default_value = true)]
        agent_id: String,
    },
    /// Add running, unlabelled sandboxes to the cluster state
    ///
    /// Each sandbox keeps its name as its ID, and none is restarted. Adoption is refused for duplicates, for sandboxes
    /// with another label, and for sandboxes that exceed the agent's free capacity. The exit code is 1 if any was
    /// refused.
    #[command(
        after_help = "Examples:\n  sandkeeper agents adopt agent-1 legacy-web\n  sandkeeper agents adopt agent-1 --all -n prod"
    )]
    Adopt {
        /// ID of the agent that runs the sandboxes
        agent_id: String,
        /// Sandboxes to adopt
        #[arg(value_name = "SANDBOX", required_unless_present = "all", conflicts_with = "all")]
        sandbox_ids: Vec<String>,
        /// Adopt all unlabelled sandboxes on the agent
        #[arg(long)]
        all: bool,
    },
    /// Accept the agents of another cluster, with their running sandboxes
    ///
    /// Run this after a restore, to take over the agents of the cluster that was backed up. Agents that can reach this
    /// cluster's control nodes switch automatically and stop obeying the old cluster. Make sure that the old cluster
    /// is shut down.
    #[command(
        after_help = "Examples:\n  sandkeeper agents rehome\n  sandkeeper agents rehome --from 6f1c9a52-0b1e-4ad5-9d7e-5b3d8a1c2e4f"
    )]
    Rehome {
        /// Cluster that the agents belong to [default: the cluster that this one was restored from]
        #[arg(long, value_name = "CLUSTER_ID", default_value = "", hide_default_value = true)]
        from: String,
    },
    /// Resume recovery for LOST agents after a mass agent loss
    ///
    /// If most agents are lost within a minute, a network partition is more likely than a crash. The cluster then
    /// pauses recovery: it does not restart their AUTO_RECREATE sandboxes elsewhere until enough agents return. This
    /// command lifts the pause for the given agents. Each sandbox still waits for its lease to expire, so it never
    /// runs twice. The override lasts until the agent returns.
    #[command(
        after_help = "Examples:\n  sandkeeper agents recover agent-2 agent-3\n  sandkeeper agents recover --all"
    )]
    Recover {
        /// Agent IDs
        #[arg(value_name = "AGENT_ID", required_unless_present = "all", conflicts_with = "all")]
        agent_ids: Vec<String>,
        /// Resume recovery for all agents whose recovery is paused
        #[arg(long)]
        all: bool,
    },
    /// Remove an agent from the cluster
    ///
    /// Removal is refused while the agent has sandboxes, unless you confirm with --fenced that the agent and its
    /// sandboxes are stopped. It is also refused while volumes are pinned to the agent, unless you give up their
    /// newest data with --discard-volumes.
    #[command(
        after_help = "Examples:\n  sandkeeper agents remove agent-2\n  sandkeeper agents remove agent-2 --fenced"
    )]
    Remove {
        /// Agent ID
        agent_id: String,
        /// Confirm that the agent and all its sandboxes are stopped, and release its allocations
        #[arg(long)]
        fenced: bool,
        /// Give up the data that exists only on this agent. Its pinned volumes continue from their last checkpoints, or
        /// empty if they have none
        #[arg(long)]
        discard_volumes: bool,
        /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
        #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
        request_id: String,
    },
}

/// Runs the subcommand.
pub async fn run(args: AgentsArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    match args.command {
        AgentsCommand::List => {
            let response = client.list_agents(context.read()).await?;
            output.response(&response, |response| match response.agents.as_slice() {
                [] => "No agents.".to_owned(),
                agents => rows(agents),
            })
        }
        AgentsCommand::Get { agent_id } => {
            let response = client.get_agent(agent_id, context.read()).await?;
            output.response(&response, |response| response.agent.as_ref().map_or_else(String::new, details))
        }
        AgentsCommand::Cordon { agent_id, reason, request_id } => {
            let response =
                client.cordon_agent(v1::CordonAgentRequest { request_id, agent_id, reason }).await?;
            output.response(&response, |response| rows(response.agent.as_slice()))
        }
        AgentsCommand::Uncordon { agent_id, request_id } => {
            let response = client.uncordon_agent(v1::UncordonAgentRequest { request_id, agent_id }).await?;
            output.response(&response, |response| rows(response.agent.as_slice()))
        }
        AgentsCommand::Drain(args) => drain::run(args, context).await,
        AgentsCommand::Unknown { agent_id } => unknown::list(agent_id, context).await,
        AgentsCommand::Adopt { agent_id, sandbox_ids, .. } => {
            unknown::adopt(agent_id, sandbox_ids, context).await
        }
        AgentsCommand::Rehome { from } => {
            let response = client.rehome_agents(from).await?;
            output.response(&response, |response| {
                let from = &response.from_cluster_id;
                format!("Agents of cluster {from} that reach this cluster's control nodes will switch to it, with \
                 their sandboxes.")
            })
        }
        AgentsCommand::Recover { agent_ids, all } => {
            let response = recover(client, agent_ids, all).await?;
            output.response(&response, |response| match response.agents.as_slice() {
                [] => "Recovery is not paused for any agent.".to_owned(),
                agents => rows(agents),
            })
        }
        AgentsCommand::Remove { agent_id, fenced, discard_volumes, request_id } => {
            let removed = format!("Removed {agent_id}");
            let response = client
                .remove_agent(v1::RemoveAgentRequest { request_id, agent_id, fenced, discard_volumes })
                .await?;
            output.response(&response, |response| {
                format!("{removed}; allocations released: {}", response.released)
            })
        }
    }
}

/// Resumes recovery for the named agents, or for all paused ones, and returns their new state.
async fn recover(
    client: &Client,
    agent_ids: Vec<String>,
    all: bool,
) -> Result<v1::ListAgentsResponse, CliError> {
    let mut agent_ids = agent_ids;
    if all {
        let found = client.list_agents(v1::ReadOptions::default()).await?.agents;
        let paused = found.into_iter().filter(|agent| agent.recovery_paused);
        agent_ids = paused.map(|agent| agent.agent_id).collect();
    }
    let mut recovered = v1::ListAgentsResponse::default();
    for agent_id in agent_ids {
        let request = v1::RecoverAgentRequest { agent_id, ..v1::RecoverAgentRequest::default() };
        let response = match client.recover_agent(request).await {
            // The agent returned or was removed after it was listed.
            Err(ClientError::Refused(refusal))
                if all && matches!(refusal.code, Code::FailedPrecondition | Code::NotFound) =>
            {
                continue;
            }
            response => response?,
        };
        recovered.header = response.header;
        recovered.agents.extend(response.agent);
    }
    Ok(recovered)
}
