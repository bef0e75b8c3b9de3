//! `sandkeeper list`.

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_syntax::selector::{Selector, Test};

use crate::labels::Readings;
use crate::target;

/// List sandboxes
///
/// The list is sorted by namespace and name. It reflects a single revision, even if it takes several pages to read.
///
/// Selectors have the syntax of Kubernetes, and all terms must match. Put a key or value that contains spaces or any of
/// `,=!()<>` in double quotes: `-l 'zones="a,b"'`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper list --mine\n  sandkeeper list -A --phase running,lost\n  \
    sandkeeper list -q --phase failed | xargs -r sandkeeper terminate\n  \
    sandkeeper list -l team=a --agent agent-1 -o json | jq -r .sandboxes[].name")]
pub struct ListArgs {
    /// List sandboxes in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only sandboxes whose labels match, such as `team=a,tier!=web`, `zone in (a,b)`, `gpu` or `!gpu`; repeatable
    #[arg(long = "label", short = 'l', value_name = "SELECTOR")]
    labels: Vec<String>,
    /// Show only sandboxes in these phases
    #[arg(long = "phase", value_enum, value_delimiter = ',', value_name = "PHASE")]
    phases: Vec<Phase>,
    /// Show only sandboxes on this agent
    #[arg(long, value_name = "AGENT_ID", default_value = "", hide_default_value = true)]
    agent: String,
    /// Show only the sandboxes that you own
    #[arg(long)]
    mine: bool,
    /// Show only the sandboxes of the owner with this ID, as `owner list` shows it
    #[arg(long, value_name = "ID", conflicts_with = "mine")]
    owner: Option<String>,
    /// Also show the warm instances of templates
    #[arg(long)]
    warm: bool,
    /// Print only the IDs, one on each line
    #[arg(short, long)]
    quiet: bool,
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
    /// Frozen or saved until it is resumed
    Suspended,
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
    /// The API's value.
    pub fn to_wire(self) -> v1::Phase {
        match self {
            Self::Pending => v1::Phase::Pending,
            Self::Allocated => v1::Phase::Allocated,
            Self::Running => v1::Phase::Running,
            Self::Suspended => v1::Phase::Suspended,
            Self::Stopping => v1::Phase::Stopping,
            Self::Stopped => v1::Phase::Stopped,
            Self::Terminating => v1::Phase::Terminating,
            Self::Failed => v1::Phase::Failed,
            Self::Lost => v1::Phase::Lost,
            Self::Gone => v1::Phase::Gone,
        }
    }
}

/// Reads and prints all pages.
pub async fn run(args: ListArgs, context: &Context) -> Result<(), CliError> {
    if args.quiet && !context.output.is_table() {
        return Err(CliError::Usage("--quiet prints only IDs; remove it or --output".to_owned()));
    }
    // An unset variable in a script must not select everybody's sandboxes.
    if args.owner.as_deref() == Some("") {
        return Err(CliError::Usage("--owner is empty; give an owner's ID".to_owned()));
    }
    let namespace = if args.all_namespaces { String::new() } else { context.namespace() };
    let request = v1::ListSandboxesRequest {
        namespace,
        phases: args.phases.into_iter().map(|phase| phase.to_wire().into()).collect(),
        agent_id: args.agent,
        include_warm: args.warm,
        mine: args.mine,
        owner: args.owner.clone().unwrap_or_default(),
        read: Some(context.read()),
        ..v1::ListSandboxesRequest::default()
    };
    let mut response = select(&context.client, &request, Readings::new(&args.labels)).await?;
    // The API sorts by ID, which is meaningless to readers.
    response.sandboxes.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    if args.quiet {
        return response.sandboxes.iter().try_for_each(|sandbox| output::text(&sandbox.sandbox_id));
    }
    context.output.response(&response, |response| match response.sandboxes.as_slice() {
        [] => "No sandboxes.".to_owned(),
        sandboxes => target::rows_with_owners(sandboxes, args.all_namespaces),
    })
}

/// Lists the sandboxes that the flags select. `zones=a,b` is a selector of two terms, but also one label, so the
/// labels that exist decide. It is an error if both readings match sandboxes.
async fn select(
    client: &Client,
    request: &v1::ListSandboxesRequest,
    readings: Readings,
) -> Result<v1::ListSandboxesResponse, CliError> {
    let list = |selector: &Selector| client.list_all(with_selector(request.clone(), selector));
    let Some(literal) = readings.literal else { return Ok(list(&readings.selector?).await?) };
    let labelled = list(&literal).await?;
    if labelled.sandboxes.is_empty() {
        return Ok(list(&readings.selector?).await?);
    }
    let Ok(selector) = readings.selector else { return Ok(labelled) };
    match list(&selector).await {
        Ok(selected) if !selected.sandboxes.is_empty() => {
            let terms: Vec<_> = selector.0.iter().map(|term| format!("-l '{term}'")).collect();
            Err(CliError::Usage(format!(
                "the selector is ambiguous, because some sandboxes have its text as a label; use -l '{literal}' for \
                 those, or {} for the others",
                terms.join(" ")
            )))
        }
        // A node of release 0.1.0 knows only the literal reading.
        Err(error) if error.code() != Some(Code::Unimplemented) => Err(error.into()),
        _ => Ok(labelled),
    }
}

/// Sends equalities as `label_selector`, which nodes of every release support, and the other terms as `selector`.
fn with_selector(mut request: v1::ListSandboxesRequest, selector: &Selector) -> v1::ListSandboxesRequest {
    let mut rest = Selector(Vec::new());
    for term in &selector.0 {
        if let Test::Equals(value) = &term.test {
            // The map has one value for each key, so another value remains a term.
            let first = request.label_selector.entry(term.key.clone()).or_insert_with(|| value.clone());
            if first == value {
                continue;
            }
        }
        rest.0.push(term.clone());
    }
    v1::ListSandboxesRequest { selector: rest.to_string(), ..request }
}
