//! `sandkeeper watch`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::text::escape_line;
use sandkeeper_client::v1;

use super::text::reason;
use super::volume_text;
use crate::target;

/// Stream events as they happen, without gaps, even if a control node fails
///
/// With -o json, each event is one line.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper watch\n  sandkeeper watch web --from 1\n  \
    sandkeeper watch -n prod --type sandbox-failed,sandbox-lost -o json | jq -r .name")]
pub struct WatchArgs {
    /// Show only events of sandboxes with this name or ID
    #[arg(value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Start at this revision [default: now]
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    from: u64,
    /// Show only events of the sandbox with this ID
    #[arg(long = "id", value_name = "SANDBOX_ID", default_value = "", hide_default_value = true)]
    sandbox_id: String,
    /// Show only events of this agent
    #[arg(long, value_name = "AGENT_ID", default_value = "", hide_default_value = true)]
    agent: String,
    /// Show only events of volumes with this name
    #[arg(long, value_name = "NAME", conflicts_with_all = ["name", "sandbox_id", "agent"])]
    volume: Option<String>,
    /// Show only events of these types, such as sandbox-created or agent-lost
    #[arg(long = "type", value_delimiter = ',', value_name = "KIND", value_parser = event_type)]
    types: Vec<v1::EventType>,
}

/// Prints events until it is stopped.
pub async fn run(args: WatchArgs, context: &Context) -> Result<(), CliError> {
    let filter = target::resolve_filter(filter(&args, context), context).await?;
    let mut watch = context.client.watch(args.from, filter);
    if context.output.is_table() {
        output::text(&line(["REVISION", "TIME", "EVENT", "SANDBOX", "AGENT", "GEN", "ACTOR", "REASON"]))?;
    }
    loop {
        for event in watch.next().await?.events {
            context.output.item(&event, event_line)?;
        }
    }
}

fn filter(args: &WatchArgs, context: &Context) -> v1::EventFilter {
    let by_id = !args.sandbox_id.is_empty() || (!args.agent.is_empty() && args.name.is_empty());
    v1::EventFilter {
        // Ids are cluster-wide. Agent events have no namespace, so they are shown only if no namespace is selected.
        namespace: match context.chosen_namespace() {
            _ if by_id => String::new(),
            None if args.name.is_empty() && args.volume.is_none() => String::new(),
            _ => context.namespace(),
        },
        name: args.name.clone(),
        sandbox_id: args.sandbox_id.clone(),
        agent_id: args.agent.clone(),
        volume: args.volume.clone().unwrap_or_default(),
        types: args.types.iter().map(|kind| (*kind).into()).collect(),
    }
}

fn event_line(event: &v1::Event) -> String {
    let subject =
        if event.name.is_empty() { String::new() } else { format!("{}/{}", event.namespace, event.name) };
    // No column names a volume or a snapshot, so the last one describes such an event.
    let details: Vec<_> = volume_text::describe(event)
        .into_iter()
        .chain([reason(event)])
        .filter(|part| !part.is_empty())
        .collect();
    line([
        &event.revision.to_string(),
        &human::moment(event.time),
        &human::event_type(event),
        &human::or_none(&subject),
        &human::or_none(&event.agent_id),
        &human::number_or_none(event.generation),
        &human::or_none(&event.actor),
        &details.join(": "),
    ])
}

/// The columns have fixed widths, because later events are not known yet.
fn line([revision, time, event, subject, agent, generation, actor, reason]: [&str; 8]) -> String {
    let line = format!(
        "{revision:<9} {time:<24}  {event:<20}  {subject:<24}  {agent:<14}  {generation:<4} {actor:<18}  {reason}"
    );
    // Escape line breaks, so that a caller's text cannot look like another event.
    escape_line(line.trim_end()).into_owned()
}

/// Parses an event type, such as `sandbox-created` or `SANDBOX_CREATED`.
fn event_type(text: &str) -> Result<v1::EventType, String> {
    let name = format!("EVENT_TYPE_{}", text.to_uppercase().replace('-', "_"));
    match v1::EventType::from_str_name(&name) {
        Some(kind) if kind != v1::EventType::Unspecified => Ok(kind),
        _ => Err(format!("`{text}` is not an event type; expected one of: {}", kinds())),
    }
}

fn kinds() -> String {
    let all = (1..=127).filter_map(|number| v1::EventType::try_from(number).ok());
    let name = |kind: v1::EventType| {
        kind.as_str_name().trim_start_matches("EVENT_TYPE_").to_lowercase().replace('_', "-")
    };
    all.map(name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::test_line::{Cli, Command};

    #[tokio::test]
    async fn ids_are_cluster_wide_and_names_are_namespaced() {
        let namespace = |line: &[&str]| {
            let cli = Cli::try_parse_from([&["sandkeeper", "watch"], line].concat()).unwrap();
            let Command::Watch(args) = cli.command else { panic!("not a watch") };
            filter(&args, &Context::new(cli.globals).unwrap()).namespace
        };
        assert_eq!(namespace(&["-n", "prod"]), "prod");
        assert_eq!(namespace(&["-n", "prod", "--agent", "a1"]), "");
        assert_eq!(namespace(&["-n", "prod", "--id", "x"]), "");
        assert_eq!(namespace(&["web", "-n", "prod", "--agent", "a1"]), "prod");
        assert_eq!(namespace(&["web"]), "default");
        assert_eq!(namespace(&["--volume", "data"]), "default");
        assert_eq!(namespace(&["web", "-n", ""]), "default", "an empty one is none");
        assert_eq!(namespace(&[]), "");
    }

    #[test]
    fn event_types_are_parsed_by_name() {
        assert_eq!(event_type("sandbox-created"), Ok(v1::EventType::SandboxCreated));
        assert_eq!(event_type("AGENT_LOST"), Ok(v1::EventType::AgentLost));
        let error = event_type("nonsense").unwrap_err();
        assert!(
            error.contains("sandbox-created, sandbox-allocated") && error.contains("requests-pruned"),
            "{error}"
        );
        assert!(event_type("unspecified").is_err());
    }

    #[test]
    fn each_event_takes_one_line() {
        let event = v1::Event {
            revision: 7,
            time: 1_700_000_000_000_000_000,
            r#type: v1::EventType::SandboxFailed.into(),
            namespace: "default".into(),
            name: "web".into(),
            agent_id: "agent-1".into(),
            generation: 1,
            actor: "agent agent-1".into(),
            exit_code: Some(1),
            ..Default::default()
        };
        let line = event_line(&event);
        assert_eq!(
            line.split_whitespace().collect::<Vec<_>>().join(" "),
            "7 2023-11-14 22:13:20.000Z sandbox failed default/web agent-1 1 agent agent-1 exit code 1"
        );
    }
}
