//! `sandkeeper agents unknown` and `agents adopt`: sandboxes that agents run, but that are not in the cluster's state.

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::v1;

/// Lists unknown sandboxes. An empty `agent_id` selects all agents.
pub async fn list(agent_id: String, context: &Context) -> Result<(), CliError> {
    let response = context.client.list_unknown(agent_id).await?;
    context.output.response(&response, unknown_text)
}

/// Adopts an agent's sandboxes. An empty `sandbox_ids` selects all that can be adopted.
pub async fn adopt(agent_id: String, sandbox_ids: Vec<String>, context: &Context) -> Result<(), CliError> {
    let namespace = context.namespace();
    let request = v1::AdoptSandboxesRequest { agent_id, namespace, sandbox_ids };
    let response = context.client.adopt_sandboxes(request).await?;
    context.output.response(&response, adoption_table)?;
    let all_adopted = response.adoptions.iter().all(|adoption| adoption.refused.is_empty());
    if all_adopted { Ok(()) } else { Err(CliError::Shown) }
}

fn unknown_text(response: &v1::ListUnknownResponse) -> String {
    let mut lines = match (response.sandboxes.is_empty(), response.unheard_agents) {
        (false, _) => vec![table(response)],
        (true, 0) => vec!["No unknown sandboxes.".to_owned()],
        (true, _) => {
            vec!["No unknown sandboxes on the agents that have reported.".to_owned()]
        }
    };
    if response.more {
        lines.push("The list is truncated. Name an agent, or resolve these sandboxes first.".to_owned());
    }
    match response.unheard_agents {
        0 => {}
        unheard => lines.push(format!(
            "Agents that have not reported their sandboxes: {unheard}. They are lost (see `agents list`) or have \
             not reconnected since the last election."
        )),
    }
    lines.join("\n")
}

fn table(response: &v1::ListUnknownResponse) -> String {
    let orphan = if response.restore_unconfirmed {
        "orphan: removed after `cluster confirm-restore`"
    } else {
        "orphan: removed after the grace period"
    };
    let row = |unknown: &v1::UnknownSandbox| {
        let (label, outcome) = match unknown.origin() {
            v1::SandboxOrigin::Unlabelled => ("none", "left running; can be adopted"),
            v1::SandboxOrigin::Other => ("another cluster's", "left running"),
            v1::SandboxOrigin::Unspecified | v1::SandboxOrigin::Ours => ("ours", orphan),
        };
        vec![
            unknown.agent_id.clone(),
            unknown.sandbox_id.clone(),
            unknown.generation.to_string(),
            label.to_owned(),
            outcome.to_owned(),
        ]
    };
    let header = ["AGENT", "SANDBOX", "GENERATION", "LABEL", "WHAT BECOMES OF IT"];
    output::table(&header, response.sandboxes.iter().map(row))
}

fn adoption_table(response: &v1::AdoptSandboxesResponse) -> String {
    if response.adoptions.is_empty() {
        return "Nothing to adopt: see `sandkeeper agents unknown`.".to_owned();
    }
    let row = |adoption: &v1::adopt_sandboxes_response::Adoption| {
        let result = match adoption.refused.as_str() {
            "" => "adopted".to_owned(),
            why => format!("refused: {why}"),
        };
        vec![adoption.sandbox_id.clone(), result]
    };
    output::table(&["SANDBOX", "RESULT"], response.adoptions.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_sandboxes_are_listed_with_their_outcome() {
        let unknown = |sandbox_id: &str, origin: v1::SandboxOrigin| v1::UnknownSandbox {
            agent_id: "agent-1".into(),
            sandbox_id: sandbox_id.into(),
            generation: 1,
            origin: origin.into(),
        };
        let sandboxes = vec![
            unknown("legacy", v1::SandboxOrigin::Unlabelled),
            unknown("e4b85f2f7d8fb1918a47168a87c62761", v1::SandboxOrigin::Ours),
            unknown("theirs", v1::SandboxOrigin::Other),
        ];
        let response =
            v1::ListUnknownResponse { sandboxes, more: true, ..v1::ListUnknownResponse::default() };
        insta::assert_snapshot!(unknown_text(&response), @r"
        AGENT     SANDBOX                            GENERATION   LABEL               WHAT BECOMES OF IT
        agent-1   legacy                             1            none                left running; can be adopted
        agent-1   e4b85f2f7d8fb1918a47168a87c62761   1            ours                orphan: removed after the grace period
        agent-1   theirs                             1            another cluster's   left running
        The list is truncated. Name an agent, or resolve these sandboxes first.
        ");
        let restored = v1::ListUnknownResponse { restore_unconfirmed: true, more: false, ..response };
        assert!(unknown_text(&restored).contains("orphan: removed after `cluster confirm-restore`"));
        let nothing = |unheard_agents| {
            unknown_text(&v1::ListUnknownResponse { unheard_agents, ..v1::ListUnknownResponse::default() })
        };
        insta::assert_snapshot!(nothing(0), @"No unknown sandboxes.");
        insta::assert_snapshot!(nothing(2), @r"
        No unknown sandboxes on the agents that have reported.
        Agents that have not reported their sandboxes: 2. They are lost (see `agents list`) or have not reconnected since the last election.
        ");
        let adoption = |refused: &str| v1::adopt_sandboxes_response::Adoption {
            sandbox_id: "legacy".into(),
            refused: refused.into(),
        };
        let adoptions = vec![adoption(""), adoption("agent agent-1 has no free slot")];
        insta::assert_snapshot!(adoption_table(&v1::AdoptSandboxesResponse { adoptions, header: None }), @r"
        SANDBOX   RESULT
        legacy    adopted
        legacy    refused: agent agent-1 has no free slot
        ");
    }
}
