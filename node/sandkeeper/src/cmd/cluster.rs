//! `sandkeeper cluster`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use sandkeeper_client::{Client, v1};
use serde::Serialize;

use super::backup;
use super::comparison::{Comparison, Digests, Verdict};
use super::nodes::{self, NodeResponse, ShownResponse};
use crate::context::Context;
use crate::error::CliError;
use crate::output::with_progress;
use crate::{human, output};

/// A new node must catch up before it can vote.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_mins(2);
/// A snapshot of a million sandboxes takes half a minute, and a backup may have to wait for an earlier one.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);
/// Under heavy writes, several revisions are tried until all nodes report digests for the same one.
const VERIFY_DEADLINE: Duration = Duration::from_mins(1);

/// Inspect and manage the control nodes
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper cluster status\n  sandkeeper cluster add 10.0.0.4:7601\n  \
    sandkeeper cluster transfer-leader node-2\n  sandkeeper cluster verify")]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the status of every control node
    ///
    /// CLOCK is how far the node's clock is ahead of the time that the voters agree on.
    #[command(
        after_help = "Examples:\n  sandkeeper cluster status\n  sandkeeper cluster status -o json | jq -r .nodes[].answer.state"
    )]
    Status,
    /// List control nodes
    #[command(after_help = "Examples:\n  sandkeeper cluster members --consistency local")]
    Members,
    /// Add a control node, which joins as a learner and becomes a voter once it has caught up
    #[command(after_help = "Examples:\n  sandkeeper cluster add 10.0.0.4:7601")]
    Add {
        /// Peer address of the new node, which must already be running
        #[arg(value_name = "HOST:PORT", value_parser = crate::parse::address)]
        peer_address: String,
    },
    /// Remove a control node
    #[command(after_help = "Examples:\n  sandkeeper cluster remove node-4")]
    Remove {
        /// Node name or node ID
        member: String,
    },
    /// Transfer leadership to another control node
    #[command(
        after_help = "Examples:\n  sandkeeper cluster transfer-leader\n  sandkeeper cluster transfer-leader node-2"
    )]
    TransferLeader {
        /// Name or node ID of the new leader [default: the most up-to-date voter]
        #[arg(value_name = "MEMBER", default_value = "", hide_default_value = true)]
        to: String,
    },
    /// Compare the digests of all control nodes at one revision
    ///
    /// The exit code is 1 if two nodes differ, or if no majority responded and the check is inconclusive. It is 3 if
    /// there is no leader.
    #[command(after_help = "Examples:\n  sandkeeper cluster verify")]
    Verify,
    /// Make a control node write a snapshot of its state
    #[command(after_help = "Examples:\n  sandkeeper cluster snapshot --servers 10.0.0.4:7600")]
    Snapshot,
    /// Back up the cluster state to a file
    ///
    /// The backup contains every write acknowledged before it began, but no earlier history. Any control node can
    /// serve it, and writes continue meanwhile. The file is verified after it is written.
    #[command(after_help = "Examples:\n  sandkeeper cluster backup sandkeeper-$(date +%F).sk\n  \
        sandkeeper cluster backup - | gzip > backup.sk.gz")]
    Backup {
        /// File to write, which must not exist; a pipe, or - for standard output
        file: PathBuf,
    },
    /// Create the first data directory of a new cluster from a backup
    ///
    /// This command works offline and changes no running cluster. The new cluster gets its own ID, so the old
    /// cluster's nodes and agents cannot be mistaken for its own. Until you run `cluster confirm-restore`, no sandbox
    /// is terminated for being absent from the backup, and no sandbox in the backup is started or recovered.
    #[command(
        after_help = "Examples:\n  sandkeeper cluster restore backup.sk --data-dir /var/lib/sandkeeper --name node-1\n  \
        sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper"
    )]
    Restore {
        /// Backup written by `cluster backup`: a file, a pipe, or - for standard input
        file: PathBuf,
        /// Data directory to create, which must be empty or not exist
        #[arg(long, value_name = "DIR", value_parser = crate::parse::path())]
        data_dir: PathBuf,
        /// Name of the node that will use the data directory [default: the host name]
        #[arg(long)]
        name: Option<String>,
    },
    /// Confirm a restore and resume normal operation
    ///
    /// Running sandboxes that are not in the restored state are terminated after the grace period. Sandboxes in the
    /// restored state are started and recovered as usual. Run this once the agents have connected (`agents list`) and
    /// you have reviewed `agents unknown`.
    #[command(after_help = "Examples:\n  sandkeeper cluster confirm-restore")]
    ConfirmRestore,
}

/// Runs the subcommand.
pub async fn run(args: ClusterArgs, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    match args.command {
        ClusterCommand::Status => status(context).await,
        ClusterCommand::Verify => verify(context).await,
        ClusterCommand::Members => {
            let answer = context.client.list_members(context.read()).await?;
            output.response(&answer, |answer| rows(&answer.members))
        }
        ClusterCommand::Add { peer_address } => {
            let client = context.client_with_deadline(MEMBERSHIP_DEADLINE);
            let what = format!("waiting for {peer_address} to catch up");
            let answer = with_progress(&what, client.add_member(peer_address)).await?;
            output.response(&answer, |answer| rows(&answer.members))
        }
        ClusterCommand::Remove { member } => {
            let client = context.client_with_deadline(MEMBERSHIP_DEADLINE);
            let answer = with_progress("changing the membership", client.remove_member(member)).await?;
            output.response(&answer, |answer| rows(&answer.members))
        }
        ClusterCommand::TransferLeader { to } => {
            let answer = context.client.transfer_leadership(to).await?;
            output.response(&answer, |answer| format!("{} is the leader", answer.leader))
        }
        ClusterCommand::Snapshot => {
            let client = context.client_with_deadline(SNAPSHOT_DEADLINE);
            let answer = with_progress("waiting for the snapshot", client.trigger_snapshot()).await?;
            output.response(&answer, |answer| {
                format!("took a snapshot up to log index {}", answer.snapshot_index)
            })
        }
        ClusterCommand::Backup { file } => {
            backup::back_up(file, context.client_with_deadline(SNAPSHOT_DEADLINE), output).await
        }
        ClusterCommand::Restore { file, data_dir, name } => {
            backup::restore(file, data_dir, name, output).await
        }
        ClusterCommand::ConfirmRestore => backup::confirm(context).await,
    }
}

/// The JSON form of `cluster status`.
#[derive(Serialize)]
struct Nodes {
    nodes: Vec<ShownResponse>,
}

async fn status(context: &Context) -> Result<(), CliError> {
    let nodes = nodes::all(context).await?;
    let answers = nodes::ask(&nodes, |client: Client| async move { client.status().await }).await;
    if context.output.is_table() {
        let mut text = status_rows(&answers);
        let known = answers.iter().find_map(|answer| answer.result.as_ref().ok());
        text.extend(known.and_then(restore_note));
        return output::text(&text);
    }
    context.output.value(&Nodes { nodes: nodes::shown(&answers)? })
}

async fn verify(context: &Context) -> Result<(), CliError> {
    let client = context.client_with_deadline(VERIFY_DEADLINE);
    let answer = with_progress("comparing the digests", client.verify()).await?;
    context.output.response(&answer, verdict)?;
    match comparison(&answer).verdict {
        Verdict::Identical => Ok(()),
        _ => Err(CliError::Shown),
    }
}

fn comparison(answer: &v1::VerifyResponse) -> Comparison {
    Comparison::new(answer.nodes.iter().map(|node| {
        let digests = (node.history_digest.clone(), node.state_digest.clone());
        let digests = Digests { revision: node.revision, digests };
        (node.name.clone(), node.error.is_empty().then_some(digests))
    }))
}

fn verdict(answer: &v1::VerifyResponse) -> String {
    let mut nodes: Vec<_> = answer.nodes.iter().collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |node: &v1::verify_response::Node| {
        let (history, state) = (human::short(&node.history_digest), human::short(&node.state_digest));
        vec![node.name.clone(), human::number_or_none(node.revision), history, state, node.error.clone()]
    };
    let table = output::table(
        &["NODE", "REVISION", "HISTORY DIGEST", "STATE DIGEST", "ERROR"],
        nodes.into_iter().map(row),
    );
    format!("{table}\n{}", comparison(answer).sentence())
}

fn rows(members: &[v1::Member]) -> String {
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |member: &v1::Member| {
        vec![
            member.name.clone(),
            member.role().as_str_name().trim_start_matches("MEMBER_ROLE_").to_owned(),
            if member.leader { "yes" } else { human::NONE }.to_owned(),
            member.api_address.clone(),
            member.peer_address.clone(),
            member.node_id.clone(),
        ]
    };
    output::table(
        &["NODE", "ROLE", "LEADER", "API ADDRESS", "PEER ADDRESS", "NODE ID"],
        members.into_iter().map(row),
    )
}

/// Each node's clock skew, as measured by the leader.
fn skews(answers: &[NodeResponse<v1::GetStatusResponse>]) -> BTreeMap<&str, f64> {
    let statuses = answers.iter().filter_map(|answer| answer.result.as_ref().ok());
    // A deposed leader may not have noticed yet, so trust the highest term.
    let newest = statuses.filter(|status| status.state == "leader").max_by_key(|status| status.term);
    let members = newest.into_iter().flat_map(|status| &status.members);
    members.filter_map(|member| Some((member.name.as_str(), member.clock_skew_seconds?))).collect()
}

fn status_rows(answers: &[NodeResponse<v1::GetStatusResponse>]) -> String {
    let skews = skews(answers);
    let row = |answer: &NodeResponse<v1::GetStatusResponse>| {
        let mut row = vec![answer.name.clone(), answer.server.clone()];
        match &answer.result {
            Ok(status) => row.extend([
                status.state.clone(),
                human::or_none(&status.leader),
                status.term.to_string(),
                status.header.as_ref().map_or(0, |header| header.revision).to_string(),
                status.applied_index.to_string(),
                status.snapshot_index.to_string(),
                status.agents_connected.to_string(),
                skews
                    .get(answer.name.as_str())
                    .map_or_else(|| human::NONE.to_owned(), |skew| human::skew(*skew)),
                human::duration(Duration::from_secs(status.uptime_seconds)),
                status.version.clone(),
            ]),
            Err(error) => row.push(format!("unreachable: {}", nodes::one_line(error))),
        }
        row
    };
    let header = [
        "NODE", "ADDRESS", "STATE", "LEADER", "TERM", "REVISION", "APPLIED", "SNAPSHOT", "AGENTS", "CLOCK",
        "UPTIME", "VERSION",
    ];
    let table = output::table(&header, answers.iter().map(row));
    let fetching = answers.iter().filter_map(|answer| {
        let missing = answer.result.as_ref().ok()?.history_missing_entries;
        (missing > 0).then(|| {
            format!(
                "{} is fetching older history from its peers: {missing} log entries are missing.",
                answer.name
            )
        })
    });
    let low = answers.iter().filter_map(|answer| low_disk(&answer.name, answer.result.as_ref().ok()?));
    std::iter::once(table)
        .chain(fetching)
        .chain(low)
        .chain(pending_upgrade(answers))
        .collect::<Vec<_>>()
        .join("\n")
}

/// A note about an unfinished upgrade.
fn pending_upgrade(answers: &[NodeResponse<v1::GetStatusResponse>]) -> Option<String> {
    let statuses = || answers.iter().filter_map(|answer| Some((&answer.name, answer.result.as_ref().ok()?)));
    let current =
        statuses().map(|(_, status)| status.cluster_version).max().filter(|version| *version > 0)?;
    let newest = statuses().map(|(_, status)| status.reads_cluster_version).max()?;
    let old = statuses().filter(|(_, status)| status.reads_cluster_version <= current);
    let old: Vec<_> = old.map(|(name, _)| name.as_str()).collect();
    let silent = answers.iter().filter(|answer| answer.result.is_err());
    let silent: Vec<_> = silent.map(|answer| answer.name.as_str()).collect();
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

/// A note about a nearly full disk.
fn low_disk(name: &str, status: &v1::GetStatusResponse) -> Option<String> {
    let follows = if status.state == "leader" {
        "It is the leader, so creates, resets and adoptions are refused."
    } else {
        "Creates will be refused if it becomes the leader or another node also runs low."
    };
    status.disk_low.then(|| {
        format!(
            "{name}: the disk is nearly full: {} free, low-water mark {}. {follows} Free up disk space.",
            human::bytes(status.disk_free_bytes),
            human::bytes(status.disk_low_water_bytes)
        )
    })
}

/// A note about an unconfirmed restore.
fn restore_note(status: &v1::GetStatusResponse) -> Option<String> {
    let restored = status.restored.as_ref().filter(|restored| !restored.confirmed)?;
    let agents = if status.predecessor_id == restored.from_cluster_id {
        "its agents switch over automatically"
    } else {
        "its agents switch over after `sandkeeper agents rehome`"
    };
    Some(format!(
        "\nRestored at {} from a backup of cluster {} at revision {}; {agents}. Until you run `sandkeeper cluster \
         confirm-restore`, unknown sandboxes are not terminated, and sandboxes from the backup are not started or \
         recovered.",
        human::moment(restored.time),
        restored.from_cluster_id,
        restored.revision
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_has_the_clocks_that_the_newest_leader_found() {
        let member = |name: &str, skew| v1::Member {
            name: name.into(),
            clock_skew_seconds: skew,
            ..v1::Member::default()
        };
        let answer = |name: &str, state: &str, term, members| NodeResponse {
            server: format!("{name}:7600"),
            name: name.to_owned(),
            result: Ok(v1::GetStatusResponse {
                state: state.into(),
                term,
                leader: "n2".into(),
                disk_free_bytes: 3 << 20,
                disk_low_water_bytes: 512 << 20,
                disk_low: name != "n3" && term == 4,
                members,
                cluster_version: 2,
                reads_cluster_version: if name == "n2" { 3 } else { 2 },
                version: "0.1.0".into(),
                ..v1::GetStatusResponse::default()
            }),
        };
        let answers = [
            answer("n1", "leader", 3, vec![member("n1", Some(7.0)), member("n2", Some(8.0))]),
            answer(
                "n2",
                "leader",
                4,
                vec![member("n1", Some(-3_600.0)), member("n2", Some(0.0002)), member("n3", None)],
            ),
            answer("n3", "follower", 4, Vec::new()),
        ];
        insta::assert_snapshot!(status_rows(&answers), @r"
        NODE   ADDRESS   STATE      LEADER   TERM   REVISION   APPLIED   SNAPSHOT   AGENTS   CLOCK    UPTIME   VERSION
        n1     n1:7600   leader     n2       3      0          0         0          0        -1h      0ms      0.1.0
        n2     n2:7600   leader     n2       4      0          0         0          0        +200µs   0ms      0.1.0
        n3     n3:7600   follower   n2       4      0          0         0          0        -        0ms      0.1.0
        n2: the disk is nearly full: 3MiB free, low-water mark 512MiB. It is the leader, so creates, resets and adoptions are refused. Free up disk space.
        The cluster version is 2. Features of version 3 become available once every control node supports it: upgrade n1, n3.
        ");
    }

    #[test]
    fn the_verdict_names_those_that_did_not_answer() {
        let node = |name: &str, digest: &str, error: &str| v1::verify_response::Node {
            name: name.into(),
            revision: if error.is_empty() { 7 } else { 0 },
            history_digest: digest.into(),
            state_digest: digest.into(),
            error: error.into(),
        };
        let answer = v1::VerifyResponse {
            revision: 7,
            identical: false,
            nodes: vec![
                node("node-1", "aa", ""),
                node("node-2", "", "connection refused"),
                node("node-3", "aa", ""),
            ],
        };
        assert_eq!(comparison(&answer).verdict, Verdict::Identical);
        insta::assert_snapshot!(verdict(&answer), @r"
        NODE     REVISION   HISTORY DIGEST   STATE DIGEST   ERROR
        node-1   7          aa               aa
        node-2   -          -                -              connection refused
        node-3   7          aa               aa
        Identical among 2 of 3 nodes, at revision 7; node-2 did not respond.
        ");
    }
}
