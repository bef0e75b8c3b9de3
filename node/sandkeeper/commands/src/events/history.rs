//! `sandkeeper history`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::{v1, versions};

use super::text::EventDescriber;
use crate::target;

const ACCESS_EVENTS: [v1::EventType; 6] = [
    v1::EventType::ClusterSecured,
    v1::EventType::TokenCreated,
    v1::EventType::TokenRevoked,
    v1::EventType::JoinTokenUsed,
    v1::EventType::CertificatesRevoked,
    v1::EventType::QuotaSet,
];
const SSH_EVENTS: [v1::EventType; 3] =
    [v1::EventType::SshKeyAdded, v1::EventType::SshKeyRemoved, v1::EventType::SshHostKeyCreated];
const EGRESS_EVENTS: [v1::EventType; 5] = [
    v1::EventType::SecretSet,
    v1::EventType::SecretDeleted,
    v1::EventType::EgressPolicySet,
    v1::EventType::EgressPolicyDeleted,
    v1::EventType::EgressAuthoritySet,
];
const PEOPLE_EVENTS: [v1::EventType; 6] = [
    v1::EventType::IssuerSet,
    v1::EventType::IssuerDeleted,
    v1::EventType::SignedIn,
    v1::EventType::OwnerOffboarded,
    v1::EventType::OwnerUnblocked,
    v1::EventType::PrivacySet,
];

/// Show the events of a sandbox, a volume, an agent or a namespace, with time, actor and reason
///
/// Events are read from the replicated log, so removed sandboxes are included, as far back as the log is retained.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper history web\n  sandkeeper history --id e4b85f2f7d8fb1918a47168a87c62761\n  \
    sandkeeper history --volume data\n  sandkeeper history --agent agent-1 --limit 20\n  sandkeeper history --access\n  \
    sandkeeper history -n prod -o json"
)]
pub struct HistoryArgs {
    /// Show every sandbox that has had this name, in order, or the one with this ID [default: the whole namespace]
    #[arg(value_name = "NAME", conflicts_with_all = ["sandbox_id", "agent"])]
    name: Option<String>,
    /// Show the sandbox with this ID
    #[arg(long = "id", value_name = "SANDBOX_ID", conflicts_with = "agent")]
    sandbox_id: Option<String>,
    /// Show this agent and every sandbox that it ran
    #[arg(long, value_name = "AGENT_ID")]
    agent: Option<String>,
    /// Show every volume that has had this name, such as data or dev.home
    #[arg(long, value_name = "NAME", conflicts_with_all = ["name", "sandbox_id", "agent"])]
    volume: Option<String>,
    /// Show sign-ins, offboardings, and the changes to tokens, issuers, revocations, quotas, SSH keys, secrets, egress policies and
    /// the cluster's security
    #[arg(long, conflicts_with_all = ["name", "sandbox_id", "agent", "volume"])]
    access: bool,
    /// Show at most this many of the newest events, up to 5,000
    #[arg(long, default_value_t = 1000)]
    limit: u32,
    /// Show only events before this revision, to page back through the history
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    before: u64,
}

/// Reads and prints the events.
pub async fn run(args: HistoryArgs, context: &Context) -> Result<(), CliError> {
    let mut types = Vec::new();
    if args.access {
        context.client.require_version(versions::SECURITY, "--access").await?;
        types.extend(ACCESS_EVENTS.map(i32::from));
        // Ask only for the types that the cluster knows.
        if context.client.has_version(versions::BOXES).await? {
            types.extend(SSH_EVENTS.map(i32::from));
        }
        if context.client.has_version(versions::EGRESS_NAMES).await? {
            types.extend(EGRESS_EVENTS.map(i32::from));
        }
        if context.client.has_version(versions::TEAMS).await? {
            types.push(v1::EventType::TokenRotated.into());
        }
        if context.client.has_version(versions::KEY_ROTATION).await? {
            types.push(v1::EventType::SecretsReencrypted.into());
        }
        if context.client.has_version(versions::PEOPLE).await? {
            types.extend(PEOPLE_EVENTS.map(i32::from));
        }
    }
    let by_id = args.sandbox_id.is_some() || args.agent.is_some() || args.access;
    let filter = v1::EventFilter {
        namespace: if by_id { String::new() } else { context.namespace() },
        name: args.name.unwrap_or_default(),
        sandbox_id: args.sandbox_id.unwrap_or_default(),
        agent_id: args.agent.unwrap_or_default(),
        types,
        volume: args.volume.unwrap_or_default(),
    };
    let has_one_subject = !filter.sandbox_id.is_empty() || !filter.name.is_empty() || args.access;
    let request = v1::ListEventsRequest {
        filter: Some(target::resolve_filter(filter, context).await?),
        limit: args.limit,
        read: Some(context.read()),
        before_revision: args.before,
    };
    let response = context.client.events(request).await?;
    context.output.response(&response, |response| event_table(&response.events, !has_one_subject))?;
    if let Some(first) = response.events.first().filter(|_| response.truncated && context.output.is_table()) {
        let revision = first.revision;
        note(format!("Older events may still be in the log. To see them, add --before {revision}"));
    }
    Ok(())
}

/// One row per event: its time, the time since the previous one, the actor and a description.
fn event_table(events: &[v1::Event], with_subject: bool) -> String {
    if events.is_empty() {
        return "No events.".to_owned();
    }
    let mut header = vec!["TIME", "DELTA", "REVISION", "BY", "WHAT HAPPENED"];
    if with_subject {
        header.insert(3, "SANDBOX");
    }
    let mut describer = EventDescriber::default();
    let mut before = None;
    let rows = events.iter().map(|event| {
        let mut row = vec![
            human::moment(event.time),
            before.map_or_else(|| human::NONE.to_owned(), |before| human::delta(event.time - before)),
            event.revision.to_string(),
            human::or_none(&event.actor),
            describer.describe(event),
        ];
        if with_subject {
            row.insert(3, human::or_none(&event.name));
        }
        before = Some(event.time);
        row
    });
    output::table(&header, rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::text::reason;

    #[test]
    fn the_table_describes_events_in_order() {
        let at = |revision, milliseconds: i64, kind: v1::EventType, reason: &str| v1::Event {
            revision,
            time: 1_700_000_000_000_000_000 + milliseconds * 1_000_000,
            r#type: kind.into(),
            actor: "alice".into(),
            reason: reason.into(),
            name: "web".into(),
            generation: 1,
            agent_id: "agent-1".into(),
            ..Default::default()
        };
        let failed =
            v1::Event { exit_code: Some(3), ..at(9, 65_000, v1::EventType::SandboxFailed, "it exited") };
        let events = [
            at(4, 0, v1::EventType::SandboxCreated, ""),
            at(6, 12, v1::EventType::SandboxRunning, "reported by its agent"),
            failed,
        ];
        insta::assert_snapshot!(event_table(&events, false), @r"
        TIME                       DELTA     REVISION   BY      WHAT HAPPENED
        2023-11-14 22:13:20.000Z   -         4          alice   created
        2023-11-14 22:13:20.012Z   +12.0ms   6          alice   generation 1 running on agent-1: reported by its agent
        2023-11-14 22:14:25.000Z   +1m4s     9          alice   generation 1 failed on agent-1 after 1m4s: it exited (exit code 3)
        ");
        assert!(event_table(&events, true).lines().nth(1).unwrap().contains("web"));
        let said = v1::Event { reason: "exited with code 3".into(), ..events[2].clone() };
        assert_eq!(reason(&said), "exited with code 3");
        let other =
            v1::Event { reason: "exited with code 13".into(), exit_code: Some(3), ..Default::default() };
        assert_eq!(reason(&other), "exited with code 13 (exit code 3)");
    }
}
