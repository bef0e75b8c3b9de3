//! Checks that campaigns find the planted bugs. For each bug, it runs campaigns until one reports a violation. A
//! control campaign with the same binary and no bug must report none.

use std::fmt;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
pub use sandkeeper_failpoints::Bug;
use sandkeeper_failpoints::VARIABLE;
use serde::{Deserialize, Serialize};
use test_wait::blocking::try_for;

use crate::binary::{BINARY, build};
use crate::chaos::violation::Invariant;

/// The bugs in code that the simulator does not run: the freeze of a real file system, and tasks.
pub const ONLY_IN_CAMPAIGNS: [Bug; 3] =
    [Bug::CheckpointWithoutFreeze, Bug::TaskStartedTwice, Bug::TaskByteLost];

/// The length of a campaign. After that, a new seed finds a bug sooner.
const CAMPAIGN: Duration = Duration::from_secs(90);
/// A campaign that overruns by this much is hung.
const HANGS: Duration = Duration::from_secs(300);
/// The recovery time limit. It is generous, because this does not test speed and may run on busy machines.
const WITHIN: &str = "20s";
/// The time limit for a campaign to stop on request.
const ENDS: Duration = Duration::from_secs(30);
/// How many characters of a violation the table shows.
const SHOWN: usize = 110;

/// The search options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The bugs to find.
    pub bugs: Vec<Bug>,
    /// The time limit per bug.
    pub budget: Duration,
    /// The seed of each bug's first campaign.
    pub seed: u64,
    /// Whether to inject all faults, not only those that expose a bug quickly.
    pub all_faults: bool,
    /// The length of the control campaign. Zero skips it.
    pub without: Duration,
    /// Where to save the campaigns' logs and data. `None` discards them.
    pub keep: Option<PathBuf>,
    /// A directory with `campaign` and a `sandkeeper` that has the feature `planted-bugs`. `None` builds them.
    pub programs: Option<PathBuf>,
}

/// The result for one bug, or for the control campaign.
#[derive(Clone, Debug, Serialize)]
pub struct Hunt {
    /// `None` for the control campaign.
    pub bug: Option<&'static str>,
    /// The violation, if any.
    pub found: Option<Found>,
    /// The error of the last campaign that gave no report. Such a campaign proves nothing.
    pub broke_off: Option<String>,
    /// How long all campaigns took.
    pub seconds: f64,
    /// The number of campaigns.
    pub campaigns: u64,
}

/// The first violation.
#[derive(Clone, Debug, Serialize)]
pub struct Found {
    /// The violated invariant.
    pub invariant: String,
    /// What was seen.
    pub what: String,
    /// Since the start of the first campaign.
    pub after_seconds: f64,
    /// The seed of the campaign that found it.
    pub seed: u64,
}

/// The relevant part of a campaign's report.
#[derive(Debug, Deserialize)]
struct Report {
    violations: Vec<Violation>,
}

#[derive(Debug, Deserialize)]
struct Violation {
    invariant: Invariant,
    what: String,
    seconds: f64,
}

/// The faults that expose a bug quickly, and the invariants that it violates. Other violations, such as slow recovery
/// on a busy machine, do not count as finding it.
pub fn signs_of(bug: Bug) -> (&'static [&'static str], &'static [Invariant]) {
    use Invariant::{
        Capacity, Commands, Convergence, Digests, Durable, Images, Linearizable, NewestCheckpoint, OneWriter,
        Progress, RequestIds, SingleLife, StoreDamage, Timely, VolumeData, Watches,
    };
    match bug {
        Bug::NoFence => (&["late-leader"], &[SingleLife, Convergence]),
        Bug::RequestIdsNotReplicated => {
            (&["kill-leader", "transfer", "pause-leader"], &[RequestIds, Durable])
        }
        Bug::AckBeforeFlush => (&["kill-all-slow", "power-cut"], &[Durable, Linearizable, Watches]),
        Bug::RejectionBeforeCommit => {
            (&["partition-leader", "pause-leader", "kill-leader"], &[Durable, Linearizable, RequestIds])
        }
        Bug::LeaseFromReceiving => (&["late-agent"], &[SingleLife]),
        Bug::OldInventoryAsProof => (&["late-agent", "deaf-agent"], &[SingleLife, Convergence]),
        Bug::ReadWithoutReadIndex => (&["partition-leader", "pause-node", "delay"], &[Linearizable]),
        Bug::CapacityAtTerminating | Bug::ReleasedTwice => (&["kill-leader", "transfer"], &[Capacity]),
        Bug::GenerationNotChecked => {
            (&["kill-agent", "pause-agent", "cut-agent", "transfer"], &[SingleLife, Convergence, Capacity])
        }
        Bug::BaseRevisionIgnored => (
            &["kill-leader", "transfer", "pause-leader"],
            &[Durable, Capacity, Digests, Watches, Progress, Linearizable],
        ),
        Bug::SyncTakenOut => (&["power-cut"], &[Durable, Linearizable, Watches]),
        Bug::SnapshotWithoutRequests => (&["snapshot", "empty-disk", "kill-leader"], &[Digests, RequestIds]),
        Bug::NameFreedTooLate => (&["kill-leader", "transfer"], &[Linearizable, RequestIds]),
        Bug::NameFreedTooEarly => {
            (&["kill-agent", "pause-agent", "cut-agent", "transfer"], &[Durable, Linearizable])
        }
        Bug::ApplierOnFollower => (&["transfer", "kill-leader", "agent-storm"], &[Convergence, SingleLife]),
        Bug::WatchSkipsAtCompaction => (&["snapshot", "transfer"], &[Watches]),
        Bug::WatchMissesFirst => (&["kill-leader", "transfer"], &[Watches]),
        Bug::MinRevisionIgnored => (&["delay", "pause-node", "partition-one-way"], &[Linearizable]),
        Bug::RecoveryWithoutLease => (&["kill-agent", "cut-agent"], &[SingleLife]),
        Bug::AgentFromZero => (&["kill-agent"], &[SingleLife, Convergence]),
        Bug::CheckpointWithoutFreeze => (&["transfer"], &[Images]),
        Bug::UnpinnedBeforeUpload => (&["store-outage", "kill-uploading"], &[VolumeData]),
        Bug::CollectSharedPacks => (&["transfer"], &[VolumeData]),
        Bug::AttachNotExclusive => (&["transfer"], &[OneWriter]),
        Bug::StaleCopyTrusted => (&["agent-rollback"], &[NewestCheckpoint]),
        Bug::StoreNotChecked => (&["store-loses-object"], &[StoreDamage]),
        Bug::TaskStartedTwice | Bug::TaskByteLost => (&["agent-storm"], &[Commands]),
        Bug::PlacedOnDeadAgent => (&["dead-agent"], &[Timely]),
        Bug::TimeNotCorrected => (&["all-clocks"], &[Timely]),
    }
}

/// Searches for each bug, and reports each result as it arrives.
///
/// # Errors
/// If a program can't be built or started.
pub fn hunt(options: &Options, tell: impl Fn(&Hunt)) -> anyhow::Result<Vec<Hunt>> {
    let built = options.programs.clone().unwrap_or_else(build_programs);
    let programs = Programs {
        broken: built.join("sandkeeper"),
        campaign: built.join("campaign"),
        keep: options.keep.clone(),
    };
    let mut hunts = Vec::new();
    let mut done = |hunt: Hunt| {
        tell(&hunt);
        hunts.push(hunt);
    };
    for bug in &options.bugs {
        done(programs.hunt(Some(*bug), options, options.budget)?);
    }
    if !options.without.is_zero() {
        done(programs.hunt(None, options, options.without)?);
    }
    Ok(hunts)
}

/// Builds `sandkeeper`, `campaign`, `simulate` and `planted-bugs` with the planted bugs, and returns their directory.
pub fn build_programs() -> PathBuf {
    let arguments = "build --locked --profile planted --package sandkeeper --package cluster-tests --package test-features \
        --features sandkeeper/planted-bugs,cluster-tests/planted-bugs";
    let mut directory = build(&arguments.split(' ').collect::<Vec<_>>(), "sandkeeper");
    directory.pop();
    directory
}

/// The binaries to run.
struct Programs {
    /// The binary with the planted bugs.
    broken: PathBuf,
    campaign: PathBuf,
    keep: Option<PathBuf>,
}

impl Programs {
    /// Runs campaigns until one finds a violation or the budget is spent.
    fn hunt(&self, bug: Option<Bug>, options: &Options, budget: Duration) -> anyhow::Result<Hunt> {
        let began = Instant::now();
        let (faults, signs) = bug.map_or((&[][..], &Invariant::ALL[..]), signs_of);
        let faults = if options.all_faults { &[] } else { faults };
        let name = bug.map(Bug::name);
        let mut campaigns = 0;
        let (mut found, mut broke_off) = (None, None);
        while found.is_none() && began.elapsed() < budget {
            let seed = options.seed + campaigns;
            let before = began.elapsed();
            let left = budget.saturating_sub(before);
            let lasts = if bug.is_some() { left.min(CAMPAIGN) } else { left };
            campaigns += 1;
            match self.campaign(name, seed, (faults, signs), lasts)? {
                Ok(seen) => found = seen,
                Err(why) => broke_off = Some(why),
            }
            if let Some(found) = &mut found {
                found.after_seconds += before.as_secs_f64();
            }
        }
        Ok(Hunt { bug: name, found, broke_off, seconds: began.elapsed().as_secs_f64(), campaigns })
    }

    /// Runs one campaign. Returns its first violation, or why it gave no report.
    fn campaign(
        &self,
        bug: Option<&str>,
        seed: u64,
        (faults, signs): (&[&str], &[Invariant]),
        lasts: Duration,
    ) -> anyhow::Result<Result<Option<Found>, String>> {
        let temporary = tempfile::tempdir()?;
        let kept = match &self.keep {
            Some(keep) => keep.join(format!("{}-{seed}", bug.unwrap_or("none"))),
            None => temporary.path().to_owned(),
        };
        std::fs::create_dir_all(&kept).with_context(|| kept.display().to_string())?;
        let (out, log) = (temporary.path().join("report.json"), kept.join("campaign.log"));
        let mut command = Command::new(&self.campaign);
        command.args(["--json", "--within", WITHIN, "--seed", &seed.to_string()]);
        command.args(["--duration", &format!("{}ms", lasts.as_millis())]).arg("--keep").arg(&kept);
        let signs_by_number: Vec<_> = signs.iter().map(|sign| sign.number()).collect();
        command.args(["--stop-at", &signs_by_number.join(",")]);
        if !faults.is_empty() {
            command.args(["--faults", &faults.join(",")]);
        }
        command.env(BINARY, &self.broken).env_remove(VARIABLE);
        command.envs(bug.map(|bug| (VARIABLE, bug)));
        command.stdin(Stdio::null()).stdout(File::create(&out)?).stderr(File::create(&log)?).process_group(0);
        let mut child = command.spawn().context("cannot start the campaign")?;
        let ended = wait(&mut child, lasts + HANGS)?;
        let report = std::fs::read(&out)?;
        let log = || std::fs::read_to_string(&log).unwrap_or_default().trim().to_owned();
        Ok(match (ended, serde_json::from_slice::<Report>(&report)) {
            (Some(_), Ok(report)) => {
                let seen = report.violations.into_iter().filter(|seen| signs.contains(&seen.invariant));
                let first = seen.min_by(|a, b| a.seconds.total_cmp(&b.seconds));
                Ok(first.map(|Violation { invariant, what, seconds }| Found {
                    invariant: invariant.title().to_owned(),
                    what,
                    after_seconds: seconds,
                    seed,
                }))
            }
            (Some(status), Err(_)) => Err(format!("{status}: {}", log())),
            (None, _) => Err(format!("timed out: {}", log())),
        })
    }
}

/// Waits until the campaign exits. `None` if it had to be killed, with its children.
fn wait(child: &mut Child, limit: Duration) -> anyhow::Result<Option<ExitStatus>> {
    if let Ok(status) = try_for(limit, || child.try_wait().transpose()) {
        return Ok(Some(status?));
    }
    // Let it stop its children, if it still can.
    let group = Pid::from_raw(child.id().cast_signed());
    kill(group, Signal::SIGTERM)?;
    let _ = try_for(ENDS, || child.try_wait().transpose());
    // The group may be empty by now.
    let _ = killpg(group, Signal::SIGKILL);
    child.wait()?;
    Ok(None)
}

impl Hunt {
    /// Whether the bug was found or, without a bug, a complete campaign found nothing.
    pub fn is_good(&self) -> bool {
        match self.bug {
            Some(_) => self.found.is_some(),
            None => self.found.is_none() && self.broke_off.is_none(),
        }
    }

    /// The text to show if nothing was found.
    fn nothing(&self) -> String {
        let broke_off = self.broke_off.as_ref().map(|why| format!("; one aborted: {}", shortened(why)));
        let (seconds, campaigns) = (self.seconds, self.campaigns);
        format!("nothing in {seconds:.0} s ({campaigns} campaigns{})", broke_off.unwrap_or_default())
    }
}

impl fmt::Display for Hunt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.bug.unwrap_or("no bug");
        match &self.found {
            Some(found) => {
                let Found { invariant, what, after_seconds, seed } = found;
                write!(f, "{name}: {invariant} after {after_seconds:.1} s (seed {seed}): {}", shortened(what))
            }
            None => write!(f, "{name}: {}", self.nothing()),
        }
    }
}

fn shortened(what: &str) -> String {
    let line = what.replace('\n', " ");
    if line.chars().count() <= SHOWN { line } else { line.chars().take(SHOWN).chain(['…']).collect() }
}

/// Formats all results.
pub fn table(hunts: &[Hunt]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table.set_header(["bug", "found by", "after", "seed", "violation"]);
    for hunt in hunts {
        let name = hunt.bug.unwrap_or("no bug");
        match &hunt.found {
            Some(found) => table.add_row([
                name,
                &found.invariant,
                &format!("{:.1} s", found.after_seconds),
                &found.seed.to_string(),
                &shortened(&found.what),
            ]),
            None => table.add_row([name, "nothing", "", "", &hunt.nothing()]),
        };
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::faults::KINDS;

    fn hunted(bug: Option<&'static str>, found: bool) -> Hunt {
        let found = found.then(|| Found {
            invariant: "I9".into(),
            what: "a gap\nof two".into(),
            after_seconds: 7.0,
            seed: 3,
        });
        Hunt { bug, found, broke_off: None, seconds: 60.0, campaigns: 2 }
    }

    #[test]
    fn an_aborted_campaign_is_inconclusive() {
        let broke_off = |bug| Hunt { broke_off: Some("killed".into()), ..hunted(bug, false) };
        assert!(!broke_off(Some("x")).is_good() && !broke_off(None).is_good());
        let told = broke_off(None).to_string();
        assert_eq!(told, "no bug: nothing in 60 s (2 campaigns; one aborted: killed)");
    }

    #[test]
    fn a_bug_must_be_found_and_the_control_must_find_nothing() {
        assert!(hunted(Some("x"), true).is_good() && hunted(None, false).is_good());
        assert!(!hunted(Some("x"), false).is_good() && !hunted(None, true).is_good());
        assert_eq!(hunted(Some("x"), true).to_string(), "x: I9 after 7.0 s (seed 3): a gap of two");
    }

    #[test]
    fn every_bug_names_existing_faults() {
        for bug in Bug::ALL {
            let (faults, signs) = signs_of(*bug);
            assert!(!faults.is_empty() && !signs.is_empty());
            assert!(faults.iter().all(|fault| KINDS.iter().any(|kind| kind.name == *fault)), "{faults:?}");
        }
    }
}
