//! Runs one seed. That takes a whole process, because libraries keep counters and generators in static variables.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{env, fs, panic, thread};

use anyhow::{Context as _, anyhow, ensure};
use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::chaos::timeline::Timeline;
use cluster_tests::chaos::violation::{Breach, Invariant};
use nix::sys::resource::{Resource, setrlimit};
use nix::time::ClockId;
use nix::unistd::alarm;
use sandkeeper_client::v1;
use sandkeeper_failpoints::Mark;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

use crate::cluster::{Cluster, one_of, until};
use crate::faults::{Injector, millis};
use crate::options::{Load, Options, Run};
use crate::process::Process;
use crate::report::{Report, Totals};
use crate::{log, rounds, sockets, world};

/// SIGALRM ends the process if a simulated second takes this many real ones, as in a deadlock or a busy loop.
const HUNG_SECONDS: u32 = 120;
/// Unoptimized futures are large.
const STACK_BYTES: usize = 64 << 20;
/// How many of the last lines of the timeline a violation shows, besides the faults and the lines about its sandbox.
const LAST_LINES: usize = 20;

static PANIC: OnceLock<String> = OnceLock::new();

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let keep = options.keep.as_ref().map(std::path::absolute).transpose()?;
    if let Some(keep) = &keep {
        fs::create_dir_all(keep).with_context(|| format!("cannot create {}", keep.display()))?;
    }
    // The first signal ends the run, so that its files are removed. A second one kills the process.
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_default(signal, Arc::clone(&interrupted))?;
        flag::register(signal, Arc::clone(&interrupted))?;
    }
    // Syncs cost nothing in memory. Paths are relative, so that the directory's name cannot reach the trace.
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    env::set_current_dir(&directory)?;
    // Connection limits derive from this one.
    setrlimit(Resource::RLIMIT_NOFILE, 1_024, 1_024).context("cannot set the open file limit to 1024")?;
    if keep.is_some() {
        log::start(options.log.clone().unwrap_or_default())?;
    }
    // Messages, timers and crashes must also arrive during a write.
    sandkeeper_async::run_inline(|| rand::random_bool(0.1).then(|| millis(1..50)));
    sandkeeper_transport::dial_through(&sockets::Dialer);
    #[cfg(feature = "planted-bugs")]
    options.run.bug.map(sandkeeper_failpoints::plant);
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        PANIC.get_or_init(|| format!("{} {panic}", world::current()));
        print(panic);
    }));

    let run = options.run.clone();
    let simulation =
        thread::Builder::new().stack_size(STACK_BYTES).spawn(move || simulate(run, &interrupted))?.join();
    alarm::cancel();
    if let Some(keep) = keep {
        for file in [log::FILE, "history.log", "operations.log"] {
            fs::copy(file, keep.join(file)).with_context(|| format!("cannot write to {}", keep.display()))?;
        }
    }
    let mut report = simulation.map_err(|_| anyhow!("the simulator panicked"))??;
    report.totals.cpu_seconds = Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?).as_secs_f64();
    Ok(report)
}

fn simulate(run: Run, interrupted: &AtomicBool) -> anyhow::Result<Report> {
    let seed = run.seed;
    test_interpose::seed(seed);
    test_interpose::set_clocks(Duration::ZERO, Duration::ZERO);
    let size = run.nodes.unwrap_or(one_of(&[3, 3, 5]));
    let has_volumes = run.has_volumes()?.unwrap_or(rand::random());
    let cluster = Cluster::draw(size, has_volumes, run.load == Some(Load::Dense));
    // Never dropped, because a socket must be closed on its own machine.
    let cluster: &Cluster = Box::leak(Box::new(cluster));
    let oracle = Arc::new(Oracle::new(Timeline::new(Path::new("."))?));
    let faults = Rc::new(RefCell::default());
    let clients = Box::pin(test(run, cluster, Arc::clone(&oracle), Rc::clone(&faults)));
    let clients = Box::leak(Box::new(Process::start(clients)?));

    let violations = oracle.violated();
    let result = loop {
        ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
        if world::now().subsec_nanos() == 0 {
            alarm::set(HUNG_SECONDS);
        }
        let stepped = cluster.step();
        for agent in &cluster.agents {
            agent.host.report(&oracle);
        }
        let end = stepped.err().map(Err).or_else(|| clients.step());
        match (PANIC.get(), end) {
            (Some(panic), _) => break Err(anyhow!(panic)),
            (None, Some(result)) => break result,
            (None, None) if *violations.borrow() > 0 => break Ok(()),
            (None, None) => {}
        }
    };
    if let Err(error) = result {
        let what = format!("{error:#}");
        let invariant = if what.contains("has diverged") { Invariant::Digests } else { Invariant::Progress };
        oracle.checked(invariant, Err(Breach::of(invariant, what)));
    }
    let violation = oracle.violations().into_iter().next();
    Ok(Report {
        seed,
        trace: cluster.network.borrow().trace(),
        violation: violation
            .map(|found| format!("{} at {:.3} s: {}", found.invariant, found.seconds, found.what)),
        timeline: excerpt(&fs::read_to_string(oracle.write_timeline()?)?),
        totals: totals(&oracle, faults.take()),
    })
}

/// The clients' process.
async fn test(
    run: Run,
    cluster: &Cluster,
    oracle: Arc<Oracle>,
    faults: Rc<RefCell<BTreeMap<String, u64>>>,
) -> anyhow::Result<()> {
    let client = cluster.client();
    until("all agents have registered", async || {
        client
            .capacity(v1::ReadOptions::default())
            .await
            .is_ok_and(|view| view.agents.len() == cluster.agents.len())
    })
    .await?;
    match run.scenario {
        Some(scenario) => scenario.run(&Injector { cluster, oracle: &oracle }).await,
        None => Box::pin(rounds::run(&run, cluster, &oracle, &faults)).await,
    }
}

/// Shortens the oracle's timeline of the first violation.
fn excerpt(timeline: &str) -> Vec<String> {
    let lines: Vec<_> = timeline.lines().skip(2).take_while(|line| !line.starts_with("VIOLATION")).collect();
    let shown = lines.iter().enumerate().filter(|(index, line)| {
        line.starts_with('*') || line.contains(" == ") || index + LAST_LINES >= lines.len()
    });
    shown.map(|(_, line)| (*line).to_owned()).collect()
}

fn totals(oracle: &Oracle, faults: BTreeMap<String, u64>) -> Totals {
    let counts = oracle.counts();
    let operations = [
        ("written", counts.acknowledged),
        ("read", counts.read),
        ("rejected", counts.refused),
        ("unknown", counts.unknown),
    ];
    let counters = [
        ("operations", operations.map(|(name, count)| (name.to_owned(), count)).into()),
        ("faults", faults),
        ("events", oracle.event_counts()),
        ("rejections", oracle.refusal_counts()),
        ("marks", Mark::ALL.iter().map(|mark| (mark.name().to_owned(), mark.count())).collect()),
    ];
    let counters = counters.map(|(group, counts)| (group.to_owned(), counts)).into();
    Totals { simulated_seconds: world::now().as_secs_f64(), cpu_seconds: 0.0, counters }
}
