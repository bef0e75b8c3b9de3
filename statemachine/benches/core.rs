//! Measures the state machine's cost per entry over sandbox lifecycles (create, running report, terminate, absent
//! report): deciding, encoding, decoding, and applying on a serving replica and on a starting one. Also measures the
//! cost per sandbox of a snapshot.
//!
//! ```text
//! cargo bench -p sandkeeper-statemachine --bench core
//! cargo bench -p sandkeeper-statemachine --bench core -- --entries 1000000 --live 100000 --agents 10000
//! cargo bench -p sandkeeper-statemachine --bench core -- --only-placement
//! ```
#![allow(missing_docs, reason = "a program")]
#![allow(clippy::print_stdout, reason = "a program that reports")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it measures")]

use std::time::{Duration, Instant};

use clap::Parser;
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use sandkeeper_statemachine::{Applied, Draft, Entry, State};
use test_lives::{Counting, Lives, Population, TERM};

/// The same allocator as the product, because allocation is a quarter of the cost of deciding a create.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Entries that a replica applies before it publishes the state.
const BATCH: usize = 64;

/// Measure the core
#[derive(Debug, Parser)]
struct Args {
    /// Entries
    #[arg(long, default_value_t = 200_000)]
    entries: usize,
    /// Sandboxes that live at a time
    #[arg(long, default_value_t = 10_000)]
    live: u64,
    /// Agents
    #[arg(long, default_value_t = 100)]
    agents: u64,
    /// Rounds, in which each is measured once, in turns. The medians are told
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Only what it costs to decide a create, with 10 to 10,000 agents: JSON, pairs of agents and microseconds
    #[arg(long)]
    only_placement: bool,
    /// Cargo says so
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let args = Args::parse();
    if args.only_placement {
        let figures = [10, 100, 1_000, 10_000]
            .map(|agents| format!("[{agents}, {:.2}]", placement(agents, args.rounds)));
        println!("[{}]", figures.join(", "));
        return;
    }
    let mut measured: Vec<(&str, Vec<f64>)> = Vec::new();
    for _ in 0..args.rounds {
        let began = Instant::now();
        let mut lives = Lives::new(Population { agents: args.agents, live: args.live });
        let entries: Vec<Entry> = (0..args.entries).map(|_| lives.decide()).collect();
        let decided = began.elapsed();
        let mut note = |what, count: usize, took: Duration| {
            note(&mut measured, what, took.as_secs_f64() / count as f64);
        };
        note("entry: decide, and fold into the working copy", entries.len(), decided);
        note("entry: decode", entries.len(), timed(|| decode(&entries)));
        note(
            "entry: fold, serving: 64 between two copies",
            entries.len(),
            timed(|| fold(&entries, lives.state())),
        );
        note(
            "entry: fold, starting: a bare state, made whole at the end",
            entries.len(),
            timed(|| refold(&entries, lives.state())),
        );
        let (sandboxes, mut chunks) = (lives.state().sandbox_count(), Vec::new());
        let written = timed(|| chunks = lives.state().snapshot_chunks().collect());
        note("sandbox: write into a snapshot", sandboxes, written);
        note("sandbox: read from it", sandboxes, timed(|| read(chunks, lives.state())));
    }
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY).set_header(["", "µs each", "each second"]);
    for (what, mut each) in measured {
        each.sort_by(f64::total_cmp);
        let each = each[each.len() / 2];
        table.add_row([what.to_owned(), format!("{:.2}", each * 1e6), format!("{:.0}", 1.0 / each)]);
    }
    println!("{} entries, {} sandboxes live at a time, {} agents", args.entries, args.live, args.agents);
    println!("{table}");
}

fn note(measured: &mut Vec<(&'static str, Vec<f64>)>, what: &'static str, each: f64) {
    match measured.iter_mut().find(|(known, _)| *known == what) {
        Some((_, all)) => all.push(each),
        None => measured.push((what, vec![each])),
    }
}

fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

/// Microseconds per create, over 500 entries of 64 creates as a busy leader batches them. That fills ten agents.
fn placement(agents: u64, rounds: usize) -> f64 {
    const DRAFTS: usize = 500;
    let mut lives = Lives::new(Population { agents, live: 1 });
    // Create the cluster and register its agents.
    (0..=agents).for_each(|_| drop(lives.decide()));
    let creates = lives.creates((DRAFTS * BATCH) as u64);
    let mut took: Vec<_> = (0..rounds)
        .map(|_| {
            let mut state = lives.state().clone();
            timed(|| {
                for batch in creates.chunks(BATCH) {
                    // Moved, as the decider moves its working copy.
                    let now = state.last_time().plus(1);
                    let mut draft = Draft::new(std::mem::take(&mut state), now);
                    for create in batch {
                        assert!(draft.decide(create, &mut Counting::default()).is_ok());
                    }
                    state = draft.seal(TERM).1;
                }
            })
        })
        .collect();
    took.sort();
    took[took.len() / 2].as_secs_f64() * 1e6 / creates.len() as f64
}

fn decode(entries: &[Entry]) {
    for entry in entries {
        assert_eq!(
            Entry::decode(entry.encoded()).map(|decoded| decoded.base_revision),
            Ok(entry.base_revision)
        );
    }
}

fn refold(entries: &[Entry], expected: &State) {
    let mut state = State::new().bare();
    for entry in entries {
        assert!(matches!(state.apply(entry, TERM), Applied::Done { .. }));
    }
    assert_eq!(state.whole().expect("it was folded").state_digest(), expected.state_digest());
}

fn read(chunks: Vec<Vec<u8>>, expected: &State) {
    let state = State::from_snapshot_chunks(chunks.into_iter().map(Ok::<_, !>));
    assert_eq!(state.expect("it was written").state_digest(), expected.state_digest());
}

fn fold(entries: &[Entry], expected: &State) {
    let (mut state, mut published) = (State::new(), State::new());
    for batch in entries.chunks(BATCH) {
        for entry in batch {
            assert!(matches!(state.apply(entry, TERM), Applied::Done { .. }));
        }
        published = state.clone();
    }
    assert_eq!(published.state_digest(), expected.state_digest());
}
