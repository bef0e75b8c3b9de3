//! `sandkeeper capacity`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::{CliError, UNAVAILABLE};
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::{Client, v1};
use sandkeeper_vocabulary::capabilities::RESERVATIONS;
use serde::Serialize;
use tokio::time::sleep;

use super::agent_view;
use crate::cluster::comparison::{Comparison, Digests, Verdict};
use crate::nodes::problem::{self, Kind, Problem};
use crate::nodes::{self, NodeResponse, ShownResponse, Survey};

/// Digests are comparable only at one revision, so the nodes of a busy cluster are queried up to this many times.
const ROUNDS: usize = 10;
/// The pause between rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Show total, allocated and free capacity
///
/// Allocated CPU and memory are the sums of the sandboxes' reservations. A reservation equals the limit, unless a quota
/// has an overcommit ratio. If an agent has devices, the column DEVICES shows how many are held and how many it offers.
///
/// With --every-node, the command queries each control node separately and prints the responses side by side with
/// their digests, so you can check that the nodes agree. The exit code is 1 if two nodes differ or no majority
/// responded, and 3 if there is no leader.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper capacity\n  sandkeeper capacity --every-node\n  \
    sandkeeper capacity -o json | jq .free.slots")]
pub struct CapacityArgs {
    /// Query every control node separately and compare the responses
    #[arg(long)]
    every_node: bool,
}

/// Reads the capacity from one node or from all.
pub async fn run(args: &CapacityArgs, context: &Context) -> Result<(), CliError> {
    if args.every_node {
        return every_node(context).await;
    }
    let response = context.client.capacity(context.read()).await?;
    context.output.response(&response, summary)
}

/// The capacity as tables: totals, agents and digests.
pub fn summary(response: &v1::GetCapacityResponse) -> String {
    // Disk is shown only if some agent has disk space for volumes.
    let columns = if response.total.is_some_and(|total| total.disk_bytes > 0) { 5 } else { 4 };
    let row = |name: &str, capacity: Option<v1::Capacity>| {
        let capacity = capacity.unwrap_or_default();
        let cpu = human::cpu(capacity.cpu_millis);
        let memory = human::bytes(capacity.memory_bytes);
        [name.to_owned(), capacity.slots.to_string(), cpu, memory, human::bytes(capacity.disk_bytes)]
            [..columns]
            .to_vec()
    };
    let totals = output::table(
        &["", "SLOTS", "CPU", "MEMORY", "DISK"][..columns],
        [row("total", response.total), row("allocated", response.allocated), row("free", response.free)],
    );
    let mut agents =
        if response.agents.is_empty() { "No agents.".to_owned() } else { agent_view::rows(&response.agents) };
    if response.more_agents > 0 {
        agents = format!("{agents}\nand {} more: sandkeeper agents list", response.more_agents);
    }
    let counted =
        response.agents.iter().any(|agent| agent_view::has_feature(agent, RESERVATIONS)).then(|| {
            ("counted", "reservations, which are below the limits if a quota overcommits".to_owned())
        });
    let digests = output::fields(counted.into_iter().chain([
        ("sandboxes", format!("{} ({} waiting for capacity)", response.sandboxes, response.pending)),
        ("revision", response.revision.to_string()),
        ("history digest", response.history_digest.clone()),
        ("state digest", response.state_digest.clone()),
    ]));
    format!("{totals}\n\n{agents}\n\n{digests}")
}

/// The JSON form of `--every-node`.
#[derive(Serialize)]
struct SideBySide {
    /// Whether a majority responded, all with the same digests at the same revision.
    identical: bool,
    problems: Vec<Problem>,
    nodes: Vec<ShownResponse>,
}

type Responses = Vec<NodeResponse<v1::GetCapacityResponse>>;

async fn every_node(context: &Context) -> Result<(), CliError> {
    let survey = Survey::take(context).await?;
    survey.require_members(context).await?;
    let responses = at_one_revision(&survey, context).await;
    let comparison = compare(&responses);
    let failed = survey.nodes.iter().zip(&responses).filter_map(|(node, response)| {
        let why = response.result.as_ref().err().filter(|_| node.result.is_ok())?;
        Some(Problem::for_node(Kind::NotReady, &node.name, format!("{} sent no capacity: {why}.", node.name)))
    });
    let problems: Vec<_> =
        comparison.problem().into_iter().chain(survey.problems.iter().cloned()).chain(failed).collect();
    if context.output.is_table() {
        output::text(&problem::above(&problems, &side_by_side(&responses)))?;
        output::text(&comparison.sentence())?;
    } else {
        let identical = comparison.verdict == Verdict::Identical;
        context.output.value(&SideBySide { identical, problems, nodes: nodes::shown(&responses)? })?;
        if !identical {
            note(comparison.sentence());
        }
    }
    match comparison.verdict {
        Verdict::NoResponse => Err(CliError::Exit(UNAVAILABLE)),
        Verdict::Different | Verdict::Minority => Err(CliError::Shown),
        Verdict::Identical | Verdict::DifferentRevisions => Ok(()),
    }
}

/// Asks the nodes until they respond at one revision, or for [`ROUNDS`] rounds.
async fn at_one_revision(survey: &Survey, context: &Context) -> Responses {
    let read = context.read();
    // The read may have to wait for an election.
    let deadline = context.client.deadline();
    let capacity = async |client: &Client| client.with_deadline(deadline).capacity(read).await;
    let mut nodes = survey.nodes.clone();
    let mut responses = nodes::ask(&nodes, survey.timeout, &capacity).await;
    for _ in 1..ROUNDS {
        if compare(&responses).verdict != Verdict::DifferentRevisions {
            break;
        }
        sleep(ROUND_PAUSE).await;
        // Do not ask a node again after it has failed.
        for (node, response) in nodes.iter_mut().zip(responses) {
            if let Err(why) = response.result {
                node.result = Err(why);
            }
        }
        responses = nodes::ask(&nodes, survey.timeout, &capacity).await;
    }
    responses
}

fn compare(responses: &Responses) -> Comparison {
    Comparison::new(responses.iter().map(|response| {
        let digests = response.result.as_ref().ok().map(|capacity| Digests {
            revision: capacity.revision,
            history: capacity.history_digest.clone(),
            state: capacity.state_digest.clone(),
        });
        (response.name.clone(), digests)
    }))
}

fn side_by_side(responses: &Responses) -> String {
    let row = |response: &NodeResponse<v1::GetCapacityResponse>| {
        let mut row = vec![response.name.clone(), response.server.clone()];
        match &response.result {
            Ok(capacity) => {
                let slots = |capacity: Option<v1::Capacity>| capacity.unwrap_or_default().slots.to_string();
                row.extend([slots(capacity.total), slots(capacity.allocated), slots(capacity.free)]);
                row.extend([capacity.revision.to_string()]);
                row.extend([human::short(&capacity.history_digest), human::short(&capacity.state_digest)]);
            }
            Err(error) => {
                row.extend(std::iter::repeat_n(human::NONE.to_owned(), 4));
                row.push(error.to_string());
            }
        }
        row
    };
    let header =
        ["NODE", "ADDRESS", "SLOTS", "ALLOCATED", "FREE", "REVISION", "HISTORY DIGEST", "STATE DIGEST"];
    output::table(&header, responses.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(name: &str, revision: u64, digest: &str) -> NodeResponse<v1::GetCapacityResponse> {
        let capacity = v1::GetCapacityResponse {
            total: Some(v1::Capacity { slots: 8, ..Default::default() }),
            allocated: Some(v1::Capacity { slots: 3, ..Default::default() }),
            free: Some(v1::Capacity { slots: 5, ..Default::default() }),
            revision,
            history_digest: format!("h{digest}"),
            state_digest: format!("s{digest}"),
            ..Default::default()
        };
        NodeResponse { server: format!("{name}:7600"), name: name.into(), result: Ok(capacity) }
    }

    fn silent(name: &str) -> NodeResponse<v1::GetCapacityResponse> {
        let result = Err(nodes::NodeError("no control node could serve the request".to_owned()));
        NodeResponse { server: format!("{name}:7600"), name: name.into(), result }
    }

    #[test]
    fn the_summary_says_when_it_counts_reservations() {
        let summary_with = |feature: &str| {
            let capabilities =
                Some(v1::Capabilities { features: vec![feature.into()], ..Default::default() });
            let agents = vec![v1::Agent { capabilities, ..Default::default() }];
            summary(&v1::GetCapacityResponse { agents, ..Default::default() })
        };
        assert!(summary_with(RESERVATIONS).contains("\ncounted          reservations,"));
        assert!(!summary_with("images").contains("reservations"));
    }

    #[test]
    fn nodes_are_compared_in_one_table() {
        let responses = vec![response("node-1", 7, "1"), response("node-2", 7, "1"), silent("node-3")];
        let text = format!("{}\n{}", side_by_side(&responses), compare(&responses).sentence());
        insta::assert_snapshot!(text, @r"
        NODE     ADDRESS       SLOTS   ALLOCATED   FREE   REVISION   HISTORY DIGEST                            STATE DIGEST
        node-1   node-1:7600   8       3           5      7          h1                                        s1
        node-2   node-2:7600   8       3           5      7          h1                                        s1
        node-3   node-3:7600   -       -           -      -          no control node could serve the request
        Identical among 2 of 3 nodes, at revision 7; node-3 did not respond.
        ");
    }
}
