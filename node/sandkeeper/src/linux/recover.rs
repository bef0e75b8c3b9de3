//! `sandkeeper cluster recover`.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use anyhow::{Error, anyhow};
use clap::Args;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{self, Output, note, with_progress};
use sandkeeper_cli_base::{human, parse};
use sandkeeper_control::recover::{self, RecoverError, Recovered, Recovery, Survivor};
use sandkeeper_system::unix_time;
use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

const NEXT_STEPS: &str = "Next (see docs/operate/recovery.md):\n  \
    1. Start this node with its usual settings.\n  \
    2. Empty the data directories of the other nodes, and start them. They join this one.\n  \
    3. Take over the agents and their sandboxes: sandkeeper agents rehome\n  \
    4. Review the sandboxes that this node did not know: sandkeeper agents unknown\n  \
    5. Resume normal operation: sandkeeper cluster confirm-restore";

/// Turn a surviving control node into a new cluster after the quorum is lost permanently
///
/// This command works offline, on the data directory of a stopped node. The new cluster has the node's whole state,
/// log and history, a new ID, and this node as its only voter. Changes that only the lost nodes had are lost. The
/// original data is kept in DIR/before-recovery. If the command is interrupted, run it again.
///
/// Use it only if a majority of the nodes cannot come back. Run it on one node: the survivor with the highest last
/// term, and among those the highest last index. See docs/operate/recovery.md for the whole procedure.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper cluster recover --data-dir /var/lib/sandkeeper/server --dry-run\n  \
    sandkeeper cluster recover --data-dir /var/lib/sandkeeper/server"
)]
pub struct RecoverArgs {
    /// Data directory of the stopped node
    #[arg(long, value_name = "DIR", value_parser = parse::path())]
    data_dir: PathBuf,
    /// Verify the directory and show what it has, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The report for JSON and YAML output.
#[derive(Serialize)]
struct Shown<'a> {
    data_dir: &'a PathBuf,
    name: &'a str,
    cluster_id: &'a str,
    secured: bool,
    other_voters: &'a [String],
    last_term: u64,
    last_index: u64,
    not_known_committed: u64,
    revision: u64,
    last_event_time: String,
    sandboxes: usize,
    agents: usize,
    volumes: usize,
    /// `None` in a dry run.
    recovered: Option<ShownRecovered<'a>>,
}

#[derive(Serialize)]
struct ShownRecovered<'a> {
    cluster_id: &'a str,
    node_id: String,
    original_data_dir: &'a PathBuf,
}

pub(super) async fn run(args: RecoverArgs, output: Output) -> Result<(), CliError> {
    let mut interrupt = Interrupt::listen()?;
    let reading = format!("verifying and reading {}", args.data_dir.display());
    let data_dir = args.data_dir.clone();
    if args.dry_run {
        let examine = move |cancel: &CancellationToken| recover::examine(&data_dir, cancel);
        let survivor = step(&reading, &mut interrupt, examine).await?;
        return show(&args, &survivor, None, output);
    }
    if !args.yes && !io::stdin().is_terminal() {
        let why =
            "cannot ask for confirmation, because standard input is not a terminal; pass --yes or --dry-run";
        return Err(CliError::Usage(why.to_owned()));
    }
    // An interrupted recovery was confirmed already, so it is finished without asking.
    let resume = move |cancel: &CancellationToken| recover::resume(&data_dir, cancel);
    let recovered = if let Some(recovered) = step(&reading, &mut interrupt, resume).await? {
        note("finished a recovery that was interrupted");
        recovered
    } else {
        let data_dir = args.data_dir.clone();
        let prepare = move |cancel: &CancellationToken| Recovery::prepare(&data_dir, cancel);
        let recovery = step(&reading, &mut interrupt, prepare).await?;
        if !args.yes {
            interrupt.unless(confirm(recovery.survivor())).await?;
        }
        let commit = move |cancel: &CancellationToken| recovery.commit(unix_time::now_nanos(), cancel);
        step("writing the new cluster", &mut interrupt, commit).await?
    };
    show(&args, &recovered.survivor, Some(&recovered), output)
}

/// Runs blocking work. A signal cancels it and waits for it, so that it removes its temporary files.
async fn step<T: Send + 'static>(
    what: &str,
    interrupt: &mut Interrupt,
    work: impl FnOnce(&CancellationToken) -> Result<T, RecoverError> + Send + 'static,
) -> Result<T, Error> {
    let cancel = CancellationToken::new();
    let token = cancel.clone();
    let mut task = spawn_blocking(move || work(&token));
    let ended = tokio::select! {
        ended = with_progress(what, &mut task) => Some(ended),
        _ = interrupt.received() => None,
    };
    if let Some(ended) = ended {
        return Ok(ended??);
    }
    cancel.cancel();
    task.await??;
    Err(anyhow!("interrupted; run the command again"))
}

async fn confirm(survivor: &Survivor) -> Result<(), Error> {
    note(format!(
        "{}\n\n{}\n\nType the node's name ({}) to make it a new cluster:",
        output::fields(rows(survivor)),
        what_may_be_missing(survivor),
        survivor.name
    ));
    let typed = try_blocking(|| io::stdin().lines().next().transpose()).await??;
    if typed.is_some_and(|typed| typed.trim() == survivor.name) {
        Ok(())
    } else {
        Err(anyhow!("not confirmed; nothing was changed"))
    }
}

fn show(
    args: &RecoverArgs,
    survivor: &Survivor,
    recovered: Option<&Recovered>,
    output: Output,
) -> Result<(), CliError> {
    if output.is_table() {
        let mut rows = rows(survivor);
        if let Some(recovered) = recovered {
            rows.push(("new cluster", recovered.cluster_id.clone()));
            rows.push(("original data", recovered.original.display().to_string()));
        }
        let end = if recovered.is_some() { NEXT_STEPS } else { "This was a dry run. Nothing was changed." };
        return output::text(&format!(
            "{}\n\n{}\n\n{end}",
            output::fields(rows),
            what_may_be_missing(survivor)
        ));
    }
    output.value(&Shown {
        data_dir: &args.data_dir,
        name: &survivor.name,
        cluster_id: &survivor.cluster_id,
        secured: survivor.secured,
        other_voters: &survivor.other_voters,
        last_term: survivor.last_term,
        last_index: survivor.last_index,
        not_known_committed: survivor.not_known_committed,
        revision: survivor.revision,
        last_event_time: human::moment(survivor.last_event_nanos),
        sandboxes: survivor.sandboxes,
        agents: survivor.agents,
        volumes: survivor.volumes,
        recovered: recovered.map(|recovered| ShownRecovered {
            cluster_id: &recovered.cluster_id,
            node_id: recovered.node_id.to_string(),
            original_data_dir: &recovered.original,
        }),
    })
}

fn rows(survivor: &Survivor) -> Vec<(&'static str, String)> {
    vec![
        ("node", survivor.name.clone()),
        ("cluster", survivor.cluster_id.clone()),
        ("other voters", survivor.other_voters.join(", ")),
        ("last term", survivor.last_term.to_string()),
        ("last index", survivor.last_index.to_string()),
        ("undecided entries", survivor.not_known_committed.to_string()),
        ("revision", survivor.revision.to_string()),
        ("last event", human::moment_and_age(survivor.last_event_nanos, unix_time::now_nanos())),
        ("sandboxes", survivor.sandboxes.to_string()),
        ("agents", survivor.agents.to_string()),
        ("volumes", survivor.volumes.to_string()),
    ]
}

fn what_may_be_missing(survivor: &Survivor) -> String {
    let mut lines = vec![format!(
        "Changes after revision {} ({}) are missing, if the other nodes accepted any.",
        survivor.revision,
        human::moment(survivor.last_event_nanos)
    )];
    if survivor.not_known_committed > 0 {
        lines.push("Undecided entries are kept, because they may have been acknowledged.".to_owned());
    }
    lines.push("Unfinished jobs fail, and warm instances become ordinary sandboxes.".to_owned());
    if survivor.secured {
        lines.push(
            "Tokens and SSH keys are disabled until `cluster confirm-restore`, so you need an admin certificate."
                .to_owned(),
        );
    }
    lines.join("\n")
}
