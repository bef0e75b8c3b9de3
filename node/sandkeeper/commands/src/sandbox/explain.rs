//! `sandkeeper explain`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::text::escape_line;
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use crate::target::Target;

/// Explain a sandbox's current state and suggest what to do
///
/// For a PENDING sandbox, shows its place in the queue, and what each agent in its pool lacks. For a FAILED or LOST
/// sandbox, shows what happened and what to do next. It also works for removed sandboxes, as far back as the log is
/// retained. Use `history` for the full list of events.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper explain web\n  \
    sandkeeper explain --id e4b85f2f7d8fb1918a47168a87c62761 -o json\n  \
    sandkeeper explain web -o json | jq -r .queue_position\n  \
    sandkeeper explain web -o json | jq -r .agents[].lacks[]")]
pub struct ExplainArgs {
    #[command(flatten)]
    target: Target,
}

/// Prints the explanation.
pub async fn run(args: &ExplainArgs, context: &Context) -> Result<(), CliError> {
    let response = context.client.explain(args.target.resolve(context).await?).await?;
    context.output.response(&response, |response| explanation(response, unix_time::now_nanos()))
}

fn explanation(response: &v1::ExplainSandboxResponse, now: i64) -> String {
    let sandbox = response.sandbox.clone().unwrap_or_default();
    let since =
        if response.since == 0 { String::new() } else { format!(" for {}", human::age(response.since, now)) };
    let mut text = format!(
        "{}/{} is {}{since}.\n{}",
        sandbox.namespace,
        sandbox.name,
        human::phase(&sandbox),
        escape_line(&response.summary)
    );
    if !response.agents.is_empty() {
        let rows = response.agents.iter().map(|agent| {
            let lacks = if agent.lacks.is_empty() {
                "nothing: it has capacity".to_owned()
            } else {
                agent.lacks.join("; ")
            };
            vec![agent.agent_id.clone(), lacks]
        });
        text = format!("{text}\n\n{}", output::table(&["AGENT", "WHAT IS MISSING"], rows).trim_end());
        let more = response.pool_agents.saturating_sub(response.agents.len() as u64);
        if more > 0 {
            text = format!("{text}\nand {more} more agents");
        }
    }
    if !response.advice.is_empty() {
        text.push_str("\n\nWhat to do:");
        for advice in &response.advice {
            text.extend(["\n  - ", &escape_line(advice)]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_explanation_lists_unmet_requirements_and_advice() {
        let lacks = |agent: &str, lacks: &[&str]| v1::AgentExplained {
            agent_id: agent.into(),
            lacks: lacks.iter().map(ToString::to_string).collect(),
        };
        let response = v1::ExplainSandboxResponse {
            sandbox: Some(v1::Sandbox {
                namespace: "default".into(),
                name: "web".into(),
                phase: v1::Phase::Pending.into(),
                ..Default::default()
            }),
            summary: "It waits: no agent has room for it.".into(),
            since: 1_000_000_000,
            agents: vec![
                lacks("a1", &["none of its 4 slots is free", "it has no label gpu=yes"]),
                lacks("a2", &["it is lost"]),
            ],
            pool_agents: 5,
            advice: vec!["make room".into()],
            ..Default::default()
        };
        insta::assert_snapshot!(explanation(&response, 63_000_000_000), @r"
        default/web is PENDING for 1m2s.
        It waits: no agent has room for it.

        AGENT   WHAT IS MISSING
        a1      none of its 4 slots is free; it has no label gpu=yes
        a2      it is lost
        and 3 more agents

        What to do:
          - make room
        ");
    }
}
