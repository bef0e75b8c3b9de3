//! `sandkeeper inspect`.

pub mod verification;

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::output::{self, Output, note, with_progress};
use sandkeeper_cli_base::{human, parse};
use sandkeeper_commands::fleet::capacity;
use sandkeeper_commands::target;
use sandkeeper_commands::volume::view;
use sandkeeper_control::inspect::{InspectError, InspectedSnapshot, Inspection, inspect};
use sandkeeper_proto::v1;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Show the state in a stopped control node's data directory, optionally at an earlier revision
///
/// The state is rebuilt from the newest snapshot at or before the revision, plus the later log entries that this
/// directory records as committed. The data directory is not modified: the log is read from a temporary copy in TMPDIR
/// (default /tmp), which is removed afterwards. Stop the node first, or inspect a copy of its data directory.
/// Sandboxes and volumes of all namespaces are shown unless you set --namespace.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper inspect /var/lib/sandkeeper\n  \
    sandkeeper inspect /var/lib/sandkeeper --at 4711 -n prod\n  \
    sandkeeper inspect ./node-1 -o json | jq -r .sandboxes[].sandbox_id\n  \
    sandkeeper inspect /var/lib/sandkeeper --verify\n  \
    sandkeeper inspect ./node-1 --verify -o json | jq .problems")]
pub struct InspectArgs {
    /// Data directory of the control node
    #[arg(value_parser = parse::path())]
    data_dir: PathBuf,
    /// Revision to show, as printed by `history` and `watch` [default: the newest known to be committed]
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    /// Check every block, snapshot, record and digest instead. Lists each problem with its location, and exits with 1
    /// if there is any. Needs space in TMPDIR for one log database (up to 70 MiB)
    #[arg(long, conflicts_with = "at")]
    verify: bool,
}

/// Reads a data directory and prints its contents. A given namespace limits the sandboxes shown.
pub async fn run(args: &InspectArgs, globals: &Globals) -> Result<(), CliError> {
    if args.data_dir.metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(CliError::Failed(anyhow!(
            "{} is a file or a pipe, but `inspect` reads a data directory; to inspect a backup, first restore it \
             with `sandkeeper cluster restore`",
            args.data_dir.display()
        )));
    }
    if args.verify {
        return verification::run(&args.data_dir, globals).await;
    }
    let found = Box::pin(read(args)).await?;
    for problem in &found.problems {
        note(format!("warning: {problem}"));
    }
    let namespace = globals.namespace.as_deref().filter(|namespace| !namespace.is_empty());
    let output = Output::new(globals.output);
    if output.is_table() {
        output::text(&render(&found, &args.data_dir, namespace))
    } else {
        output.value(&ShownInspection::new(&found, &args.data_dir, namespace)?)
    }
}

async fn read(args: &InspectArgs) -> Result<Inspection, CliError> {
    let cancel = CancellationToken::new();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let what = format!("reading {}", args.data_dir.display());
    let reading = with_progress(&what, inspect(&args.data_dir, args.at, cancel.clone()));
    tokio::pin!(reading);
    let read = tokio::select! {
        read = &mut reading => read,
        _ = interrupt.recv() => { cancel.cancel(); reading.await }
        _ = terminate.recv() => { cancel.cancel(); reading.await }
    };
    read.map_err(|error| match error {
        InspectError::Cancelled => CliError::Failed(anyhow!("interrupted")),
        error => CliError::Failed(error.into()),
    })
}

/// The JSON form of an inspection. 64-bit integers are strings, as in the API's messages.
#[derive(Serialize)]
struct ShownInspection {
    data_dir: String,
    name: String,
    node_id: String,
    cluster_id: String,
    revision: String,
    /// The time of the last event, in Unix nanoseconds.
    time: String,
    /// Empty at a revision inside a log entry, where the hash chain has no value.
    history_digest: String,
    state_digest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_revision: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    applied_index: Option<String>,
    log: ShownLog,
    snapshots: Vec<ShownSnapshot>,
    problems: Vec<String>,
    /// As printed by `cluster members`.
    #[serde(flatten)]
    members: Shown,
    /// As printed by `capacity`.
    capacity: Shown,
    /// As printed by `list`.
    #[serde(flatten)]
    sandboxes: Shown,
    /// As printed by `volume list`.
    #[serde(flatten)]
    volumes: Shown,
    /// As printed by `volume snapshot list`. The key `snapshots` holds the state snapshots.
    volume_snapshots: Vec<Shown>,
}

#[derive(Serialize)]
struct ShownLog {
    #[serde(skip_serializing_if = "Option::is_none")]
    first_index: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_index: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    purged_index: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    committed_index: Option<String>,
    not_known_committed: String,
    term: String,
}

#[derive(Serialize)]
struct ShownSnapshot {
    index: String,
    term: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
    bytes: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl ShownInspection {
    fn new(found: &Inspection, data_dir: &Path, namespace: Option<&str>) -> Result<Self, CliError> {
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        let state = &found.state;
        let log = &found.log;
        let snapshot = |snapshot: &InspectedSnapshot| ShownSnapshot {
            index: snapshot.id.index.to_string(),
            term: snapshot.id.term.to_string(),
            revision: text(snapshot.revision),
            bytes: snapshot.bytes.to_string(),
            problem: snapshot.problem.clone(),
        };
        // The header's fields appear once, at the top level.
        let mut members = found.list_members();
        let mut sandboxes = found.list_sandboxes(namespace);
        members.header = None;
        sandboxes.header = None;
        let volumes = v1::ListVolumesResponse { header: None, ..found.list_volumes(namespace) };
        let volume_snapshots = found.list_volume_snapshots(namespace).snapshots;
        Ok(Self {
            data_dir: data_dir.display().to_string(),
            name: found.identity.name.clone(),
            node_id: found.identity.node_id.to_string(),
            cluster_id: found.identity.cluster_id.clone().unwrap_or_default(),
            revision: state.revision().to_string(),
            time: state.last_time().0.to_string(),
            history_digest: found.history_digest.map_or_else(String::new, |digest| digest.to_string()),
            state_digest: state.state_digest().to_string(),
            oldest_revision: text(found.oldest),
            applied_index: text(found.applied_index),
            log: ShownLog {
                first_index: text(log.first_index),
                last_index: text(log.last_index),
                purged_index: text(log.purged_index),
                committed_index: text(log.committed_index),
                not_known_committed: log.not_known_committed.to_string(),
                term: log.term.to_string(),
            },
            snapshots: found.snapshots.iter().map(snapshot).collect(),
            problems: found.problems.clone(),
            members: Shown::new(&members)?,
            capacity: Shown::new(&found.get_capacity())?,
            sandboxes: Shown::new(&sandboxes)?,
            volumes: Shown::new(&volumes)?,
            volume_snapshots: volume_snapshots.iter().map(Shown::new).collect::<Result<_, _>>()?,
        })
    }
}

/// The human-readable form of an inspection.
fn render(found: &Inspection, data_dir: &Path, namespace: Option<&str>) -> String {
    let sandboxes = found.list_sandboxes(namespace).sandboxes;
    let sandboxes = match (sandboxes.as_slice(), namespace) {
        ([], None) => "No sandboxes.".to_owned(),
        ([], Some(namespace)) => format!("No sandboxes in namespace {namespace}."),
        (sandboxes, _) => target::rows(sandboxes, true),
    };
    let mut capacity = found.get_capacity();
    if found.history_digest.is_none() {
        "none: this revision lies within a log entry".clone_into(&mut capacity.history_digest);
    }
    let mut parts = vec![node_summary(found, data_dir), capacity::summary(&capacity), sandboxes];
    let volumes = found.list_volumes(namespace).volumes;
    let snapshots = found.list_volume_snapshots(namespace).snapshots;
    // Ages are relative to the revision shown.
    let time = found.state.last_time().0;
    if !volumes.is_empty() {
        parts.push(format!("Volumes:\n{}", view::rows(&volumes, true, time)));
    }
    if !snapshots.is_empty() {
        parts.push(format!("Volume snapshots:\n{}", view::snapshot_rows(&snapshots, true, time)));
    }
    parts.join("\n\n")
}

/// The node's identity, and the range of its log and snapshots.
fn node_summary(found: &Inspection, data_dir: &Path) -> String {
    let identity = &found.identity;
    let log = &found.log;
    let number = |number: Option<u64>| number.map_or_else(|| human::NONE.to_owned(), |it| it.to_string());
    let mut entries = match (log.first_index, log.last_index) {
        (Some(first), Some(last)) => {
            format!("entries {first} to {last}, committed up to {}", number(log.committed_index))
        }
        _ => "empty".to_owned(),
    };
    if log.not_known_committed > 0 {
        entries = format!("{entries}; {} not known to be committed", log.not_known_committed);
    }
    let members: Vec<_> = found.members.iter().map(|member| member.name.as_str()).collect();
    let snapshots: Vec<_> = found.snapshots.iter().map(snapshot).collect();
    let oldest = found.oldest.map_or_else(|| human::NONE.to_owned(), |oldest| format!("revision {oldest}"));
    let time = match found.state.revision() {
        0 => human::NONE.to_owned(),
        _ => human::moment(found.state.last_time().0),
    };
    output::fields([
        ("data directory", data_dir.display().to_string()),
        ("node", format!("{} ({})", identity.name, identity.node_id)),
        ("cluster", human::or_none(identity.cluster_id.as_deref().unwrap_or_default())),
        ("control nodes", human::or_none(&members.join(", "))),
        ("log", entries),
        ("snapshots", if snapshots.is_empty() { "none".to_owned() } else { snapshots.join("; ") }),
        ("reaches back to", oldest),
        ("shown up to", format!("log entry {}", number(found.applied_index))),
        ("last event", time),
    ])
}

fn snapshot(snapshot: &InspectedSnapshot) -> String {
    let index = snapshot.id.index;
    let bytes = human::bytes(snapshot.bytes);
    match (snapshot.revision, &snapshot.problem) {
        (Some(revision), _) => format!("revision {revision} (entry {index}, {bytes})"),
        (None, Some(_)) => format!("entry {index}, CORRUPT"),
        (None, None) => format!("entry {index}, {bytes}"),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_control::storage::identity::NodeIdentity;

    use super::*;

    async fn new_node() -> (tempfile::TempDir, Inspection) {
        let dir = tempfile::tempdir().unwrap();
        let identity = NodeIdentity { node_id: 7, cluster_id: None, name: "node-1".into() };
        identity.save(dir.path()).unwrap();
        let found = inspect(dir.path(), None, CancellationToken::new()).await.unwrap();
        (dir, found)
    }

    #[tokio::test]
    async fn a_new_node_has_empty_state() {
        let (_dir, found) = new_node().await;
        let empty = "0".repeat(64);
        let text = render(&found, Path::new("node-1"), Some("prod")).replace(&empty, "NOTHING");
        insta::assert_snapshot!(text, @r"
        data directory    node-1
        node              node-1 (7)
        cluster           -
        control nodes     -
        log               empty
        snapshots         none
        reaches back to   revision 0
        shown up to       log entry -
        last event        -

                    SLOTS   CPU   MEMORY
        total       0       0     0B
        allocated   0       0     0B
        free        0       0     0B

        No agents.

        sandboxes        0 (0 waiting for capacity)
        revision         0
        history digest   NOTHING
        state digest     NOTHING

        No sandboxes in namespace prod.
        ");
    }

    #[tokio::test]
    async fn uncommitted_entries_and_corrupt_snapshots_are_reported() {
        let (_dir, mut found) = new_node().await;
        found.log.first_index = Some(30);
        found.log.last_index = Some(42);
        found.log.committed_index = Some(40);
        found.log.not_known_committed = 2;
        let one = |index: u64, revision: Option<u64>, problem: Option<&str>| InspectedSnapshot {
            id: serde_json::from_value(serde_json::json!({ "index": index, "term": 3 })).unwrap(),
            revision,
            bytes: 2048,
            problem: problem.map(str::to_owned),
        };
        found.snapshots = vec![one(35, None, Some("it is cut off")), one(29, Some(50), None)];
        found.history_digest = None;
        let text = render(&found, Path::new("d"), None);
        for line in [
            "entries 30 to 42, committed up to 40; 2 not known to be committed",
            "entry 35, CORRUPT; revision 50 (entry 29, 2KiB)",
            "none: this revision lies within a log entry",
        ] {
            assert!(text.contains(line), "{line} is missing in: {text}");
        }
    }

    #[tokio::test]
    async fn json_output_has_the_api_fields() {
        let (dir, found) = new_node().await;
        let value = serde_json::to_value(ShownInspection::new(&found, dir.path(), None).unwrap()).unwrap();
        assert_eq!(
            (&value["name"], &value["node_id"], &value["revision"]),
            (&"node-1".into(), &"7".into(), &"0".into())
        );
        assert_eq!(value["sandboxes"], serde_json::json!([]));
        assert_eq!(value["members"], serde_json::json!([]));
        assert_eq!([&value["volumes"], &value["volume_snapshots"]], [&serde_json::json!([]); 2]);
        assert_eq!(value["capacity"]["total"]["slots"], "0");
        assert_eq!(value["log"]["not_known_committed"], "0");
        assert!(value["log"].get("last_index").is_none(), "there is no entry");
    }
}
