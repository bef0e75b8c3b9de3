//! Runs many seeds, each in a child process.

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::available_parallelism;

use anyhow::ensure;
use cluster_tests::planted::{ONLY_IN_CAMPAIGNS, signs_of};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use sandkeeper_failpoints::Bug;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use tokio::process::Command;

use crate::faults::Fault;
use crate::options::{Load, Options, Run};
use crate::report::{Report, Totals};

const SEEDS_FOR_A_BUG: u64 = 300;

async fn in_child(run: &Run) -> anyhow::Result<Report> {
    // Unlike its path, this still names the same program after a rebuild.
    let output =
        Command::new("/proc/self/exe").args(run.arguments().split(' ')).arg("--json").output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() != Some(2), "`{}` failed:\n{stderr}", run.replay_command());
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(|_| Report {
        seed: run.seed,
        violation: Some(format!("the simulation hung or crashed ({}) {stderr}", output.status)),
        ..Report::default()
    }))
}

/// Runs `work` for several items at once, and yields the results as they arrive.
fn in_parallel<T, F: Future>(
    options: &Options,
    items: impl Iterator<Item = T>,
    work: impl FnMut(T) -> F,
) -> impl Stream<Item = F::Output> {
    let jobs = options.jobs.or(available_parallelism().ok()).map_or(1, NonZero::get);
    stream::iter(items).map(work).buffer_unordered(jobs)
}

fn runs(options: &Options, default_count: u64) -> impl Iterator<Item = Run> {
    let offsets = 0..options.seeds.map_or(default_count, NonZero::get);
    offsets.map(|offset| Run { seed: options.run.seed.wrapping_add(offset), ..options.run.clone() })
}

/// Returns whether all seeds passed. Only those count in the totals.
pub async fn run_seeds(options: &Options) -> anyhow::Result<bool> {
    let stopped = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register(signal, Arc::clone(&stopped))?;
    }
    let is_stopped = || stopped.load(Ordering::Relaxed);
    let runs = runs(options, options.operations.map_or(1, |_| u64::MAX)).take_while(|_| !is_stopped());
    let mut reports = in_parallel(options, runs, async |run| {
        let mut report = in_child(&run).await?;
        if options.twice && in_child(&run).await?.trace != report.trace {
            report.violation = Some("two runs of this seed have different traces".to_owned());
        }
        anyhow::Ok((run, report))
    });
    let (mut totals, mut passed, mut failed) = (Totals::default(), 0, Vec::new());
    while let Some(result) = reports.next().await {
        let (run, report) = match result {
            // The signal has also reached the child.
            Err(_) if is_stopped() => continue,
            result => result?,
        };
        let line = if options.json {
            serde_json::to_string(&report)?
        } else {
            format!("seed {}: trace {}, {}", run.seed, report.trace, report.totals.summary())
        };
        println!("{line}");
        let outcome = if let Some(violation) = report.violation {
            failed.push(run.seed);
            format!("VIOLATION: {violation}\n  replay: {}", run.replay_command())
        } else {
            passed += 1;
            totals.add(report.totals);
            format!("passed so far: {} and {:.0} CPU seconds", totals.summary(), totals.cpu_seconds)
        };
        if !options.json {
            println!("  {outcome}");
        }
        if options.operations.is_some_and(|enough| totals.sum("operations") >= enough) {
            stopped.store(true, Ordering::Relaxed);
        }
    }
    if !options.json {
        println!(
            "\n{totals} and {:.0} CPU seconds\n{passed} seeds passed, {} failed",
            totals.cpu_seconds,
            failed.len()
        );
        if !failed.is_empty() {
            println!("failed seeds: {failed:?}");
        }
    }
    Ok(failed.is_empty())
}

/// Some bugs need volumes, or busy clients and a certain fault, which few seeds draw together. Explicit `--faults` take precedence.
fn focus(run: Run, bug: Bug) -> Run {
    let (fault, load) = match bug {
        _ if !run.faults.is_empty() => return run,
        Bug::NoFence => (Fault::LateLeader, Load::Medium),
        Bug::AckBeforeFlush
        | Bug::RejectionBeforeCommit
        | Bug::SyncTakenOut
        | Bug::WatchSkipsAtCompaction => (Fault::PowerCutAll, Load::Medium),
        Bug::LeaseFromReceiving => (Fault::LateAgent, Load::Light),
        Bug::BaseRevisionIgnored => (Fault::KillNode, Load::Medium),
        Bug::UnpinnedBeforeUpload | Bug::CollectSharedPacks | Bug::AttachNotExclusive => {
            (Fault::SlowStore, Load::Light)
        }
        Bug::StaleCopyTrusted => (Fault::AgentRollback, Load::Light),
        Bug::StoreNotChecked => (Fault::StoreLosesObject, Load::Light),
        Bug::PlacedOnDeadAgent => (Fault::DeadAgent, Load::Light),
        Bug::TimeNotCorrected => (Fault::AllClocks, Load::Light),
        _ => return run,
    };
    Run { faults: vec![fault], load: run.load.or(Some(load)), ..run }
}

/// Returns whether every bug within reach was found.
pub async fn find_planted_bugs(options: &Options) -> anyhow::Result<bool> {
    let bugs = Bug::ALL.iter().copied().filter(|bug| options.run.bug.is_none_or(|only| only == *bug));
    let mut searches = in_parallel(options, bugs, async |bug| {
        if ONLY_IN_CAMPAIGNS.contains(&bug) {
            return Ok((bug, Some("out of reach".to_owned())));
        }
        let mut seconds = 0.0;
        for run in runs(options, SEEDS_FOR_A_BUG).map(|run| focus(run, bug)) {
            let report = in_child(&Run { bug: Some(bug), ..run.clone() }).await?;
            seconds += report.totals.cpu_seconds;
            // A seed counts only if it violates an invariant that the bug can break, and passes without the bug.
            if let Some(violation) = report.violation
                && signs_of(bug).1.iter().any(|invariant| violation.starts_with(&invariant.to_string()))
                && in_child(&Run { bug: None, ..run.clone() }).await?.violation.is_none()
            {
                let violation = violation.replace('\n', " ");
                return Ok((
                    bug,
                    Some(format!("{seconds:5.1} CPU s  {}\n    {violation:.200}", run.arguments())),
                ));
            }
        }
        anyhow::Ok((bug, None))
    });
    let mut all_found = true;
    while let Some((bug, result)) = searches.try_next().await? {
        println!("{:27} {}", bug.name(), result.as_deref().unwrap_or("NOT FOUND"));
        all_found &= result.is_some();
    }
    Ok(all_found)
}
