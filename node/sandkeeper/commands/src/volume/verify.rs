//! `sandkeeper volume verify` and `sandkeeper volume adopt`.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::anyhow;
use clap::{ArgGroup, Args};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, ByteCount, Step, note, with_steps};
use sandkeeper_client::VolumeResultStream;
use sandkeeper_client::v1::{self, CheckpointHealth};

/// Check that the volume store has the data of volumes, snapshots and images
///
/// By default the command checks that every object exists and has the right size, and changes nothing. It exits with 1
/// if something is damaged. A control node does the reading, so you need no credentials for the store.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("what").required(true).multiple(true)))]
#[command(
    after_help = "Examples:\n  sandkeeper volume verify dev.home\n  sandkeeper volume verify --all\n  \
    sandkeeper volume verify --all --read-data --repair"
)]
pub struct VerifyArgs {
    /// Volumes to check
    #[arg(value_name = "NAME", group = "what")]
    names: Vec<String>,
    /// Snapshot to check; can be repeated
    #[arg(long, value_name = "SNAPSHOT", group = "what")]
    snapshot: Vec<String>,
    /// Check every volume, snapshot and blob (of images, builds and jobs) in all namespaces, and list only what is or was damaged
    #[arg(long, group = "what", conflicts_with_all = ["names", "snapshot"])]
    all: bool,
    /// Also read all data and verify its hashes, which finds corrupt objects
    #[arg(long)]
    read_data: bool,
    /// Record the damage, and wait until agents have repaired it from their copies
    #[arg(long)]
    repair: bool,
}

/// Runs `volume verify`.
pub async fn run(args: VerifyArgs, context: &Context) -> Result<(), CliError> {
    let VerifyArgs { names, snapshot, all, read_data, repair } = args;
    let request = v1::VerifyVolumesRequest {
        namespace: context.namespace(),
        volumes: names,
        snapshots: snapshot,
        all,
        read_data,
        repair,
    };
    let found = collect("checking", context.client.verify_volumes(request).await?).await?;
    let how = if read_data {
        format!("read {}", human::bytes(found.read_bytes))
    } else {
        "compared sizes only".to_owned()
    };
    context
        .output
        .response(&found, |found| table(found, !all, &format!("Checked {} ({how})", amount(found))))?;
    let inherited: BTreeSet<_> = found.results.iter().map(|result| result.inherited_from.as_str()).collect();
    for cluster in inherited.into_iter().filter(|cluster| !cluster.is_empty()) {
        note(format!("Some data is in objects of cluster {cluster}; `sandkeeper volume adopt` copies them."));
    }
    let advice = if repair {
        "put the objects back and run this again, or revert or delete what is damaged"
    } else {
        "add --repair to repair from the agents' copies"
    };
    require_undamaged(&found, advice)
}

/// Runs `volume adopt`.
pub async fn adopt(context: &Context) -> Result<(), CliError> {
    let found = collect("copying", context.client.adopt_volumes().await?).await?;
    let summary = format!("Went through {} and copied {}", amount(&found), human::bytes(found.read_bytes));
    context.output.response(&found, |found| table(found, false, &summary))?;
    require_undamaged(
        &found,
        "run `sandkeeper volume verify --all --read-data --repair`, and then this command again",
    )?;
    let restore = context.client.status().await?.restored;
    // An older node leaves the blobs to the leader.
    let left = restore.as_ref().map_or(0, |restore| restore.inherited_blobs);
    if left > 0 && !found.results.iter().any(|result| result.is_blob) {
        return Err(anyhow!(
            "{left} blobs of images are not copied yet; keep the old cluster's objects, and run this again after \
             `sandkeeper cluster confirm-restore`"
        ).into());
    }
    note(if restore.is_some_and(|restore| !restore.confirmed) {
        "Keep the old cluster's objects: they may have checkpoints that are not salvaged yet. Run this again after \
         `sandkeeper cluster confirm-restore`."
    } else {
        "No volume, snapshot or image depends on another cluster's objects. Backups from before now still do."
    });
    Ok(())
}

/// Reads the stream to its end, with progress.
async fn collect(verb: &str, mut stream: VolumeResultStream) -> Result<v1::VolumeResults, CliError> {
    let all = RefCell::new(v1::VolumeResults::default());
    let step = || {
        let all = all.borrow();
        Step {
            what: format!("{verb}, {} of {} done", all.results.len(), all.total),
            bytes: ByteCount { done: all.read_bytes, total: 0 },
        }
    };
    let read = async {
        while let Some(v1::VolumeResults { results, total, read_bytes }) = stream.next().await? {
            let mut all = all.borrow_mut();
            all.results.extend(results);
            all.total = total;
            all.read_bytes = read_bytes;
        }
        Ok::<_, CliError>(())
    };
    with_steps(step, read).await?;
    let all = all.into_inner();
    if all.results.len() as u64 != all.total {
        return Err(anyhow!(
            "the node stopped after {} of {} items; run the command again",
            all.results.len(),
            all.total
        )
        .into());
    }
    Ok(all)
}

fn count(found: &v1::VolumeResults, health: CheckpointHealth) -> usize {
    found.results.iter().filter(|result| result.health() == health).count()
}

fn kind(result: &v1::VolumeResult) -> &'static str {
    match (result.is_blob, result.is_snapshot) {
        (true, _) => "blob",
        (_, true) => "snapshot",
        _ => "volume",
    }
}

fn amount(found: &v1::VolumeResults) -> String {
    let counted =
        |name: &str| human::count(found.results.iter().filter(|result| kind(result) == name).count(), name);
    if found.results.iter().any(|result| result.is_blob) {
        return format!("{}, {} and {}", counted("volume"), counted("snapshot"), counted("blob"));
    }
    format!("{} and {}", counted("volume"), counted("snapshot"))
}

fn require_undamaged(found: &v1::VolumeResults, advice: &str) -> Result<(), CliError> {
    const FOR_BLOBS: &str = "put the objects back if you can, and run `sandkeeper volume verify --all --read-data \
        --repair`; then import, push or build the images that are still damaged again, or delete and prune them";
    let problem = |(is_blob, what, advice): (bool, &str, &str)| {
        let all = found.results.iter().filter(|result| result.is_blob == is_blob);
        let damaged = all.clone().filter(|result| result.health() == CheckpointHealth::Damaged).count();
        (damaged > 0).then(|| format!("{damaged} of {} {what}; {advice}", all.count()))
    };
    let kinds =
        [(false, "checkpoints cannot be restored", advice), (true, "blobs cannot be read", FOR_BLOBS)];
    let problems: Vec<_> = kinds.into_iter().filter_map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(anyhow!("{}", problems.join("\n")).into()) }
}

fn table(found: &v1::VolumeResults, with_healthy: bool, summary: &str) -> String {
    let shown = found.results.iter().filter(|result| with_healthy || !result.damage.is_empty());
    let row = |result: &v1::VolumeResult| {
        let images = if result.images.is_empty() {
            String::new()
        } else {
            format!("part of {}", result.images.join(", "))
        };
        let details: Vec<_> = [&*result.damage, &*result.repair_error, &*images]
            .into_iter()
            .filter(|text| !text.is_empty())
            .collect();
        vec![
            result.namespace.clone(),
            result.name.clone(),
            kind(result).to_owned(),
            result.health().as_str_name().trim_start_matches("CHECKPOINT_HEALTH_").to_owned(),
            human::or_none(&details.join("; ")),
        ]
    };
    let rows: Vec<_> = shown.map(row).collect();
    let damaged = count(found, CheckpointHealth::Damaged);
    let repaired = count(found, CheckpointHealth::Repaired);
    let summary = format!("{summary}: {damaged} damaged, {repaired} repaired.");
    if rows.is_empty() {
        return summary;
    }
    format!("{}\n{summary}", output::table(&["NAMESPACE", "NAME", "KIND", "STATUS", "DAMAGE"], rows))
}
