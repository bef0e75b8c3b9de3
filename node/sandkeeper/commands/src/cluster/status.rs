//! `sandkeeper cluster status`.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::{CliError, UNAVAILABLE};
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;
use serde::Serialize;

use super::backup_schedule;
use super::health::{Health, Status};
use super::security;
use crate::nodes::problem::{self, Kind, Problem};
use crate::nodes::{self, ShownResponse, Survey};

/// The JSON form of `cluster status`.
#[derive(Serialize)]
struct ShownHealth<'a> {
    /// Whether `problems` is empty.
    healthy: bool,
    has_quorum: bool,
    leader: &'a str,
    /// Whether any node requires TLS and credentials.
    secured: bool,
    problems: &'a [Problem],
    /// Risks, which do not keep the cluster from working.
    warnings: &'a [Problem],
    nodes: Vec<ShownResponse>,
}

/// Prints what is wrong, and then every node's status. Fails if the cluster has lost its quorum.
pub async fn run(context: &Context) -> Result<(), CliError> {
    let survey = Survey::take(context).await?;
    let is_reduced = survey.is_reduced();
    let Health { nodes, has_quorum, leader, problems } =
        if is_reduced { Health::check_reduced(survey).await } else { Health::check(survey).await };
    let now = unix_time::now_nanos();
    let warnings = [
        security::warnings(&nodes, now),
        backup_schedule::warnings(&nodes),
        delay_warning(&nodes).into_iter().collect(),
    ]
    .concat();
    if context.output.is_table() {
        let mut text = if is_reduced { reduced_rows(&nodes) } else { status_rows(&nodes) };
        let backups =
            backup_schedule::status_of(&nodes).and_then(|status| backup_schedule::summary(status, now));
        text.extend(backups.map(|summary| format!("\nBackups: {summary}.")));
        text.extend(nodes.iter().find_map(|node| node.result.as_ref().ok()).and_then(restore_note));
        output::text(&problem::above(&[problems.clone(), warnings].concat(), &text))?;
    } else {
        context.output.value(&ShownHealth {
            healthy: problems.is_empty(),
            has_quorum,
            leader: &leader,
            secured: nodes.iter().flat_map(|node| &node.result).any(|status| status.secured),
            problems: &problems,
            warnings: &warnings,
            nodes: nodes::shown(&nodes)?,
        })?;
    }
    // A degraded cluster still works, so only a lost quorum changes the exit code.
    if problems.iter().any(|problem| problem.kind == Kind::NoQuorum) {
        return Err(CliError::Exit(UNAVAILABLE));
    }
    Ok(())
}

/// Each node's clock skew, as measured by the leader.
pub fn skews(responses: &[Status]) -> BTreeMap<&str, f64> {
    members_of_leader(responses)
        .filter_map(|member| Some((member.name.as_str(), member.clock_skew_seconds?)))
        .collect()
}

/// The members, as the leader sees them.
fn members_of_leader(responses: &[Status]) -> impl Iterator<Item = &v1::Member> {
    let statuses = responses.iter().filter_map(|response| response.result.as_ref().ok());
    // A deposed leader may not have noticed yet, so trust the highest term.
    let newest = statuses.filter(|status| status.state == "leader").max_by_key(|status| status.term);
    newest.into_iter().flat_map(|status| &status.members)
}

/// The first node's warning about its delay. Both ends of a long link have one.
pub fn delay_warning(responses: &[Status]) -> Option<Problem> {
    responses.iter().find_map(|response| {
        let warning = Some(&response.result.as_ref().ok()?.delay_warning).filter(|text| !text.is_empty())?;
        Some(Problem::for_node(Kind::Distant, &response.name, format!("from {}, {warning}", response.name)))
    })
}

/// The role that a node has in its own view.
fn role(status: &v1::GetStatusResponse) -> &'static str {
    match status.members.iter().find(|member| member.node_id == status.node_id) {
        Some(member) if member.role() == v1::MemberRole::Voter => "voter",
        Some(member) if member.non_voter => "non-voter",
        Some(_) => "joining",
        None => human::NONE,
    }
}

/// The round trip from the leader to a node.
fn delay(responses: &[Status], name: &str) -> String {
    let seconds =
        members_of_leader(responses).find(|member| member.name == name).and_then(|it| it.round_trip_seconds);
    seconds.map_or_else(|| human::NONE.to_owned(), |seconds| format!("{:.1}ms", seconds * 1e3))
}

/// Renders the status table with only the columns that a caller limited to a namespace may see.
fn reduced_rows(responses: &[Status]) -> String {
    let row = |response: &Status| match &response.result {
        Ok(status) => {
            vec![response.server.clone(), status.version.clone(), security::mode(status).to_owned()]
        }
        Err(error) => vec![response.server.clone(), format!("unreachable: {error}")],
    };
    output::table(&["ADDRESS", "VERSION", "SECURITY"], responses.iter().map(row))
}

fn status_rows(responses: &[Status]) -> String {
    let skews = skews(responses);
    let row = |response: &Status| {
        let mut row = vec![response.name.clone(), response.server.clone()];
        match &response.result {
            Ok(status) => row.extend([
                status.state.clone(),
                human::or_none(&status.leader),
                status.term.to_string(),
                status.header.as_ref().map_or(0, |header| header.revision).to_string(),
                status.applied_index.to_string(),
                status.snapshot_index.to_string(),
                status.agents_connected.to_string(),
                skews
                    .get(response.name.as_str())
                    .map_or_else(|| human::NONE.to_owned(), |skew| human::skew(*skew)),
                human::duration(Duration::from_secs(status.uptime_seconds)),
                status.version.clone(),
                security::mode(status).to_owned(),
                role(status).to_owned(),
                delay(responses, &response.name),
            ]),
            Err(error) => row.push(format!("unreachable: {error}")),
        }
        row
    };
    let header = [
        "NODE", "ADDRESS", "STATE", "LEADER", "TERM", "REVISION", "APPLIED", "SNAPSHOT", "AGENTS", "CLOCK",
        "UPTIME", "VERSION", "SECURITY", "ROLE", "DELAY",
    ];
    let table = output::table(&header, responses.iter().map(row));
    let fetching = responses.iter().filter_map(|response| {
        let missing = response.result.as_ref().ok()?.history_missing_entries;
        (missing > 0).then(|| {
            format!(
                "{} is fetching older history from its peers: {missing} log entries are missing.",
                response.name
            )
        })
    });
    std::iter::once(table).chain(fetching).chain(pending_upgrade(responses)).collect::<Vec<_>>().join("\n")
}

/// A note about an unfinished upgrade.
pub fn pending_upgrade(responses: &[Status]) -> Option<String> {
    let statuses =
        || responses.iter().filter_map(|response| Some((&response.name, response.result.as_ref().ok()?)));
    let current =
        statuses().map(|(_, status)| status.cluster_version).max().filter(|version| *version > 0)?;
    let newest = statuses().map(|(_, status)| status.reads_cluster_version).max()?;
    let old = statuses().filter(|(_, status)| status.reads_cluster_version <= current);
    let old: Vec<_> = old.map(|(name, _)| name.as_str()).collect();
    let silent = responses.iter().filter(|response| response.result.is_err());
    let silent: Vec<_> = silent.map(|response| response.name.as_str()).collect();
    let what = match (old.as_slice(), silent.as_slice()) {
        _ if newest <= current => return None,
        // The leader raises the version within seconds.
        ([], []) => return None,
        ([], silent) => format!("restart or remove {}", silent.join(", ")),
        (old, _) => format!("upgrade {}", old.join(", ")),
    };
    Some(format!(
        "The cluster version is {current}. Features of version {newest} become available once every control node \
         supports it: {what}."
    ))
}

/// A note about a restore that is unconfirmed, or that still needs the old cluster's objects.
pub fn restore_note(status: &v1::GetStatusResponse) -> Option<String> {
    let restored = status.restored.as_ref()?;
    if restored.confirmed {
        let checkpoints = (restored.inherited_checkpoints > 0).then(|| {
            format!(
                "\nThe checkpoints of {} volumes and snapshots are still objects of the cluster that this one was restored \
                 from ({}). Keep those objects until `sandkeeper volume adopt` has copied them.",
                restored.inherited_checkpoints, restored.from_cluster_id
            )
        });
        let blobs = (restored.inherited_blobs > 0).then(|| {
            format!(
                "\n{} blobs of images are still objects of the cluster that this one was restored from ({}). Keep those \
                 objects until the leader or `sandkeeper volume adopt` has copied them.",
                restored.inherited_blobs, restored.from_cluster_id
            )
        });
        return checkpoints.into_iter().chain(blobs).reduce(|first, second| first + &second);
    }
    let agents = if status.predecessor_id == restored.from_cluster_id {
        "its agents switch over automatically"
    } else {
        "its agents switch over after `sandkeeper agents rehome`"
    };
    Some(format!(
        "\nRestored at {} from cluster {} at revision {}; {agents}. Until you run `sandkeeper cluster \
         confirm-restore`, unknown sandboxes are not terminated, and restored sandboxes are not started or \
         recovered. Add --dry-run to see which egress rules, ports, secrets and tokens come back.",
        human::moment(restored.time),
        restored.from_cluster_id,
        restored.revision
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_clock_skew_from_the_newest_leader() {
        let member = |name: &str, skew| v1::Member {
            name: name.into(),
            node_id: name.into(),
            clock_skew_seconds: skew,
            round_trip_seconds: (name == "n1").then_some(0.0123),
            role: if name == "n3" { v1::MemberRole::Learner } else { v1::MemberRole::Voter }.into(),
            non_voter: name == "n3",
            ..v1::Member::default()
        };
        let response = |name: &str, state: &str, term, members| Status {
            server: format!("{name}:7600"),
            name: name.to_owned(),
            result: Ok(v1::GetStatusResponse {
                node_id: name.into(),
                state: state.into(),
                term,
                leader: "n2".into(),
                members,
                cluster_version: 2,
                reads_cluster_version: if name == "n2" { 3 } else { 2 },
                version: "0.1.0".into(),
                ..v1::GetStatusResponse::default()
            }),
        };
        let responses = [
            response("n1", "leader", 3, vec![member("n1", Some(7.0)), member("n2", Some(8.0))]),
            response(
                "n2",
                "leader",
                4,
                vec![member("n1", Some(-3_600.0)), member("n2", Some(0.0002)), member("n3", None)],
            ),
            response("n3", "learner", 4, vec![member("n3", None)]),
        ];
        insta::assert_snapshot!(status_rows(&responses), @r"
        NODE   ADDRESS   STATE     LEADER   TERM   REVISION   APPLIED   SNAPSHOT   AGENTS   CLOCK    UPTIME   VERSION   SECURITY   ROLE        DELAY
        n1     n1:7600   leader    n2       3      0          0         0          0        -1h      0ms      0.1.0     open       voter       12.3ms
        n2     n2:7600   leader    n2       4      0          0         0          0        +200µs   0ms      0.1.0     open       voter       -
        n3     n3:7600   learner   n2       4      0          0         0          0        -        0ms      0.1.0     open       non-voter   -
        The cluster version is 2. Features of version 3 become available once every control node supports it: upgrade n1, n3.
        ");
    }
}
