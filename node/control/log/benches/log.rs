//! Compares the log store with the disk's limit in one run. The baseline is a preallocated file that one
//! thread writes, with one `fdatasync` for all waiting records. Both get the same records from the same
//! number of writers. Each writer waits until its record is durable before it writes the next. The benchmark
//! reports the rate, and the time to make a group of records durable: a write and an `fdatasync`, plus, for
//! the log, each flush of a sealed database. The records are sandbox lifecycle entries, which the log
//! compresses. `--noise 256` uses incompressible records instead.
//!
//! ```text
//! cargo bench -p sandkeeper-control-log --bench log
//! cargo bench -p sandkeeper-control-log --bench log -- --writers 256 --rounds 9 --directory /mnt/disk
//! ```
#![allow(missing_docs, reason = "a program")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program that reports")]
#![allow(clippy::unwrap_used, reason = "a fault ends it")]

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use futures::FutureExt as _;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;
use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::{EntryData, LogEntry, LogId, TypeConfig};
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use test_lives::{Lives, Population};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// As in `sandkeeper`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The size of the raw file. Writes wrap around at its end.
const RAW_BYTES: usize = 64 << 20;
/// How many records may wait for the raw file's thread: as many as for the log's.
const QUEUE: usize = 1024;
const WARM_UP_BYTES: usize = 1 << 20;
/// The number of distinct records, which are reused in a cycle. It exceeds any compression window.
const RECORDS: usize = 50_000;

/// Measure the log store beside a raw file
#[derive(Debug, Parser)]
struct Args {
    /// Numbers of writers, each at most 1024
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 64, 256])]
    writers: Vec<usize>,
    /// Rounds, in which each is measured once, in turns. The medians are told
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds for each
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Records of as many random bytes, which can't be compressed [default: entries of sandboxes' lives]
    #[arg(long)]
    noise: Option<usize>,
    /// Where the files are made [default: the directory for temporary files]
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Cargo says so
    #[arg(long, hide = true)]
    bench: bool,
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug)]
struct Found {
    per_second: f64,
    p50: Duration,
    p99: Duration,
    groups: Groups,
}

/// Statistics of group commits.
#[derive(Clone, Copy, Debug, Default)]
struct Groups {
    count: u64,
    /// The total time spent making groups durable.
    syncing: Duration,
}

/// A record that is waiting to become durable.
type Waiting = (Bytes, oneshot::Sender<()>);

/// The preallocated file and its thread.
struct Raw {
    queue: mpsc::Sender<Waiting>,
    thread: JoinHandle<Groups>,
}

impl Raw {
    fn start(path: &Path) -> Self {
        let mut file = File::create(path).unwrap();
        // Zeros, not holes: writing must not allocate.
        file.write_all(&vec![0; RAW_BYTES]).unwrap();
        file.sync_all().unwrap();
        let (queue, waiting) = mpsc::channel(QUEUE);
        let thread = std::thread::spawn(move || write_raw(&file, waiting));
        Self { queue, thread }
    }

    async fn append(&self, record: Bytes) {
        let (done, flushed) = oneshot::channel();
        self.queue.send((record, done)).await.unwrap();
        flushed.await.unwrap();
    }
}

/// Group commit, as the log's writer does it.
fn write_raw(file: &File, mut waiting: mpsc::Receiver<Waiting>) -> Groups {
    let (mut at, mut bytes, mut flushed) = (0, Vec::new(), Vec::new());
    let mut groups = Groups::default();
    while let Some((record, done)) = waiting.blocking_recv() {
        bytes.extend_from_slice(&record);
        flushed.push(done);
        while flushed.len() < QUEUE
            && let Ok((record, done)) = waiting.try_recv()
        {
            bytes.extend_from_slice(&record);
            flushed.push(done);
        }
        if at + bytes.len() > RAW_BYTES {
            at = 0;
        }
        let began = Instant::now();
        file.write_all_at(&bytes, at as u64).unwrap();
        file.sync_data().unwrap();
        groups.syncing += began.elapsed();
        groups.count += 1;
        at += bytes.len();
        bytes.clear();
        // A writer whose time is up has stopped waiting.
        for done in flushed.drain(..) {
            let _ = done.send(());
        }
    }
    groups
}

/// The log store. Raft appends in order from a single task, so here an index is assigned and queued under one
/// lock. The queue has capacity for every writer, so an append never waits and the lock is held briefly.
struct Log {
    store: Mutex<(LogStore, u64)>,
    /// The groups committed before the measurement.
    before: Groups,
}

impl Log {
    fn open(directory: &Path) -> Self {
        let store = LogStore::open(directory, LogOptions::default()).unwrap();
        Self { store: Mutex::new((store, 0)), before: Groups::default() }
    }

    fn groups(&self) -> Groups {
        let stats = self.store.lock().0.stats();
        Groups { count: stats.groups, syncing: Duration::from_nanos(stats.fsync_nanos) }
    }

    async fn append(&self, record: Bytes) {
        let (sender, flushed) = TypeConfig::oneshot();
        let payload = EntryPayload::Normal(EntryData::from_bytes(record));
        {
            let mut store = self.store.lock();
            let (store, next) = &mut *store;
            let entry = LogEntry { log_id: LogId::new(1.into(), *next), payload };
            *next += 1;
            let queued = store.append([entry], IOFlushed::signal(sender)).now_or_never();
            queued.expect("the queue has room for all writers").unwrap();
        }
        flushed.await.unwrap().unwrap();
    }

    /// Writes until the log's files have stopped growing, because the raw file is preallocated.
    async fn warm_up(mut self) -> Self {
        for _ in 0..2 * LogOptions::default().database_bytes / WARM_UP_BYTES as u64 {
            self.append(noise(WARM_UP_BYTES).into()).await;
        }
        self.before = self.groups();
        self
    }
}

/// The log store or the raw file.
enum Contender {
    Raw(Raw),
    Log(Log),
}

impl Contender {
    async fn append(&self, record: Bytes) {
        match self {
            Self::Raw(raw) => raw.append(record).await,
            Self::Log(log) => log.append(record).await,
        }
    }

    async fn stop(self) -> Groups {
        match self {
            Self::Raw(Raw { queue, thread }) => {
                drop(queue);
                tokio::task::spawn_blocking(move || thread.join()).await.unwrap().unwrap()
            }
            Self::Log(log) => {
                let (all, before) = (log.groups(), log.before);
                let (store, _) = log.store.into_inner();
                store.shutdown().await.unwrap();
                Groups {
                    count: all.count - before.count,
                    syncing: all.syncing.saturating_sub(before.syncing),
                }
            }
        }
    }
}

/// The records, written in a cycle. They are encoded in advance, as by Raft's callers. Both contenders get
/// the same bytes and copy them once.
struct Records {
    all: Vec<Bytes>,
    next: AtomicUsize,
}

impl Records {
    fn new(args: &Args) -> Self {
        let all = if let Some(length) = args.noise {
            (0..RECORDS).map(|_| noise(length).into()).collect()
        } else {
            let mut lives = Lives::new(Population::default());
            (0..RECORDS).map(|_| lives.decide().encoded().clone()).collect()
        };
        Self { all, next: AtomicUsize::new(0) }
    }

    fn next(&self) -> Bytes {
        self.all[self.next.fetch_add(1, Ordering::Relaxed) % self.all.len()].clone()
    }

    /// Their mean length.
    fn bytes(&self) -> usize {
        self.all.iter().map(Bytes::len).sum::<usize>() / self.all.len()
    }
}

fn noise(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rand::fill(&mut bytes[..]);
    bytes
}

async fn measure(contender: Contender, args: &Args, records: &Arc<Records>, writers: usize) -> Found {
    let contender = Arc::new(contender);
    let until = Instant::now() + Duration::from_secs_f64(args.seconds);
    let mut tasks = JoinSet::new();
    let began = Instant::now();
    for _ in 0..writers {
        let (contender, records) = (Arc::clone(&contender), Arc::clone(records));
        tasks.spawn(async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let began = Instant::now();
                contender.append(records.next()).await;
                took.push(began.elapsed());
            }
            took
        });
    }
    let mut took = tasks.join_all().await.concat();
    let per_second = took.len() as f64 / began.elapsed().as_secs_f64();
    let contender = Arc::into_inner(contender).expect("the writers have ended");
    let groups = contender.stop().await;
    took.sort_unstable();
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
    Found { per_second, p50: at(0.5), p99: at(0.99), groups }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The medians over all rounds.
fn medians(found: &[Found]) -> [f64; 4] {
    let of = |value: fn(&Found) -> f64| median(found.iter().map(value).collect());
    [
        of(|found| found.per_second),
        of(|found| found.p50.as_secs_f64() * 1e3),
        of(|found| found.p99.as_secs_f64() * 1e3),
        of(|found| found.groups.syncing.as_secs_f64() * 1e3 / found.groups.count as f64),
    ]
}

async fn rounds(args: &Args, records: &Arc<Records>, writers: usize) -> Vec<[Found; 2]> {
    let directory = match &args.directory {
        Some(directory) => tempfile::tempdir_in(directory).unwrap(),
        None => tempfile::tempdir().unwrap(),
    };
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        eprint!("\r{writers} writers, round {} of {}   ", round + 1, args.rounds);
        let raw = Contender::Raw(Raw::start(&directory.path().join("raw")));
        let raw = measure(raw, args, records, writers).await;
        let log = Log::open(&directory.path().join(format!("log-{round}"))).warm_up().await;
        let log = Contender::Log(log);
        let log = measure(log, args, records, writers).await;
        rounds.push([raw, log]);
    }
    rounds
}

#[tokio::main]
async fn main() {
    let args = Args::parse();
    assert!(args.rounds > 0 && args.seconds > 0.0 && args.noise != Some(0), "nothing to measure");
    let records = Arc::new(Records::new(&args));
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table.set_header([
        "WRITERS",
        "RAW/S",
        "LOG/S",
        "LOG OF RAW",
        "RAW P50 P99",
        "LOG P50 P99",
        "RAW SYNC",
        "LOG SYNC",
    ]);
    for writers in args.writers.clone() {
        let rounds = rounds(&args, &records, writers).await;
        let of = |place: usize| medians(&rounds.iter().map(|round| round[place]).collect::<Vec<_>>());
        let ratio = median(rounds.iter().map(|[raw, log]| log.per_second / raw.per_second).collect());
        let ([raw, raw_p50, raw_p99, raw_sync], [log, log_p50, log_p99, log_sync]) = (of(0), of(1));
        table.add_row([
            writers.to_string(),
            format!("{raw:.0}"),
            format!("{log:.0}"),
            format!("{:.0}%", ratio * 100.0),
            format!("{raw_p50:.2} {raw_p99:.2} ms"),
            format!("{log_p50:.2} {log_p99:.2} ms"),
            format!("{raw_sync:.2} ms"),
            format!("{log_sync:.2} ms"),
        ]);
    }
    eprintln!();
    let (bytes, what) = (records.bytes(), args.noise.map_or("entries of sandboxes' lives", |_| "noise"));
    println!("{bytes} bytes a record ({what}); medians of {} rounds of {} s", args.rounds, args.seconds);
    println!("{table}");
    println!(
        "SYNC: from the write of a group until it is durable; the log has others to write beside it, for sled"
    );
}
