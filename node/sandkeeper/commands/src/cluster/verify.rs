//! `sandkeeper cluster verify`.

use std::time::Duration;

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::output::{self, with_progress};
use sandkeeper_client::v1;
use serde::Serialize;

use crate::cluster::comparison::{Comparison, Digests, Verdict};
use crate::nodes::Given;
use crate::nodes::problem::{self, Kind, Problem};

/// Under heavy writes, several revisions are tried until all nodes report digests for the same one.
const DEADLINE: Duration = Duration::from_mins(1);

/// The JSON form of `cluster verify`.
#[derive(Serialize)]
struct ShownVerification {
    #[serde(flatten)]
    response: Shown,
    problems: Vec<Problem>,
}

/// Has one node collect the digests of all members. The peer protocol checks each member's identity.
pub async fn run(context: &Context) -> Result<(), CliError> {
    // The call may take long, so it would not give up on a frozen node soon.
    let given = Given::probe(context).await?;
    let deadline = context.chosen_deadline().unwrap_or(DEADLINE);
    let client = context.client_of(given.responsive())?.with_deadline(deadline);
    let response = with_progress("comparing the digests", client.verify()).await?;
    let comparison = comparison(&response);
    let failed = response.nodes.iter().filter(|node| !node.error.is_empty()).map(|node| {
        let message = format!("{} sent no digests: {}.", node.name, node.error);
        Problem::for_node(Kind::Unreachable, &node.name, message)
    });
    let problems: Vec<_> = comparison.problem().into_iter().chain(given.foreign()).chain(failed).collect();
    if context.output.is_table() {
        context.output.response(&response, |response| problem::above(&problems, &verdict(response)))?;
    } else {
        context.output.value(&ShownVerification { response: Shown::new(&response)?, problems })?;
    }
    if comparison.verdict == Verdict::Identical { Ok(()) } else { Err(CliError::Shown) }
}

fn comparison(response: &v1::VerifyResponse) -> Comparison {
    Comparison::new(response.nodes.iter().map(|node| {
        let digests = Digests {
            revision: node.revision,
            history: node.history_digest.clone(),
            state: node.state_digest.clone(),
        };
        (node.name.clone(), node.error.is_empty().then_some(digests))
    }))
}

fn verdict(response: &v1::VerifyResponse) -> String {
    let mut nodes: Vec<_> = response.nodes.iter().collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |node: &v1::verify_response::Node| {
        let history = human::short(&node.history_digest);
        let state = human::short(&node.state_digest);
        vec![node.name.clone(), human::number_or_none(node.revision), history, state, node.error.clone()]
    };
    let table = output::table(
        &["NODE", "REVISION", "HISTORY DIGEST", "STATE DIGEST", "ERROR"],
        nodes.into_iter().map(row),
    );
    format!("{table}\n{}", comparison(response).sentence())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_names_unresponsive_nodes() {
        let node = |name: &str, digest: &str, error: &str| v1::verify_response::Node {
            name: name.into(),
            revision: if error.is_empty() { 7 } else { 0 },
            history_digest: digest.into(),
            state_digest: digest.into(),
            error: error.into(),
        };
        let response = v1::VerifyResponse {
            revision: 7,
            identical: false,
            nodes: vec![
                node("node-1", "aa", ""),
                node("node-2", "", "connection refused"),
                node("node-3", "aa", ""),
            ],
        };
        assert_eq!(comparison(&response).verdict, Verdict::Identical);
        insta::assert_snapshot!(verdict(&response), @r"
        NODE     REVISION   HISTORY DIGEST   STATE DIGEST   ERROR
        node-1   7          aa               aa
        node-2   -          -                -              connection refused
        node-3   7          aa               aa
        Identical among 2 of 3 nodes, at revision 7; node-2 did not respond.
        ");
    }
}
