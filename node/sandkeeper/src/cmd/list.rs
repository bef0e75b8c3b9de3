//! `sandkeeper list`.

use clap::{Args, ValueEnum};
use sandkeeper_client::v1;

use super::target;
use crate::context::Context;
use crate::error::CliError;
use crate::parse;

/// List sandboxes
///
/// The list is sorted by namespace and name. It reflects a single revision, even if it takes several pages to read.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper list\n  sandkeeper list -A --phase running,lost\n  \
    sandkeeper list -l team=a --agent agent-1 -o json | jq -r .sandboxes[].name")]
pub struct ListArgs {
    /// List sandboxes in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only sandboxes with this label; repeatable
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE", value_parser = parse::pair)]
    labels: Vec<(String, String)>,
    /// Show only sandboxes in these phases
    #[arg(long = "phase", value_enum, value_delimiter = ',', value_name = "PHASE")]
    phases: Vec<Phase>,
    /// Show only sandboxes on this agent
    #[arg(long, value_name = "AGENT_ID", default_value = "", hide_default_value = true)]
    agent: String,
}

/// The phases in the life of a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// Waiting for capacity
    Pending,
    /// Assigned to an agent, but not yet reported running
    Allocated,
    /// Running
    Running,
    /// Being stopped
    Stopping,
    /// Stopped, with its volumes kept
    Stopped,
    /// Being terminated
    Terminating,
    /// Exited, failed to start, or disappeared
    #[value(alias = "exited")]
    Failed,
    /// Its agent is lost
    Lost,
    /// Removed
    Gone,
}

impl Phase {
    /// As the wire names it.
    pub fn to_wire(self) -> v1::Phase {
        match self {
            Self::Pending => v1::Phase::Pending,
            Self::Allocated => v1::Phase::Allocated,
            Self::Running => v1::Phase::Running,
            Self::Stopping => v1::Phase::Stopping,
            Self::Stopped => v1::Phase::Stopped,
            Self::Terminating => v1::Phase::Terminating,
            Self::Failed => v1::Phase::Failed,
            Self::Lost => v1::Phase::Lost,
            Self::Gone => v1::Phase::Gone,
        }
    }
}

/// Reads all pages and shows them.
pub async fn run(args: ListArgs, context: &Context) -> Result<(), CliError> {
    let namespace = if args.all_namespaces { String::new() } else { context.namespace() };
    let request = v1::ListSandboxesRequest {
        namespace,
        label_selector: args.labels.into_iter().collect(),
        phases: args.phases.into_iter().map(|phase| phase.to_wire().into()).collect(),
        agent_id: args.agent,
        read: Some(context.read()),
        ..v1::ListSandboxesRequest::default()
    };
    let mut answer = context.client.list_all(request).await?;
    // The API sorts by ID, which is meaningless to readers.
    answer.sandboxes.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    context.output.response(&answer, |answer| match answer.sandboxes.as_slice() {
        [] => "No sandboxes.".to_owned(),
        sandboxes => target::rows(sandboxes, args.all_namespaces),
    })
}
