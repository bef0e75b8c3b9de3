//! Restores every recorded checkpoint, verifies it again while it must be kept, and compares it with the write logs.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::Client;
use sandkeeper_store::{CheckpointRef, Progress, Store};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::invariants::checkpoints::{self, Loss};
use super::invariants::{newest_checkpoint, one_writer, store_damage, torn_records, volume_data};
use super::oracle::Oracle;
use super::report::Activity;
use super::violation::{Breach, Invariant};
use super::volumes::evidence::Evidence;
use super::volumes::model::Counts;
use super::volumes::objects;
use super::volumes::settings::RETENTION;
use super::volumes::write_log::{Position, Runs};

/// The time between two rounds.
const PAUSE: Duration = Duration::from_millis(500);
/// The time between two verifications of one checkpoint.
const VERIFY_EVERY: Duration = Duration::from_secs(4);
/// How long a round waits for a linearizable read and the history up to it. The last round has no successor.
const DEADLINE: Duration = Duration::from_secs(1);
const LAST_DEADLINE: Duration = Duration::from_secs(30);

/// Checks an image, and returns its last intact record and the length of a torn one after it.
pub type Inspect = fn(&Path) -> anyhow::Result<(Position, usize)>;

/// The simulator has only one thread.
fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if sandkeeper_async::runs_inline() { work() } else { tokio::task::block_in_place(work) }
}

/// A checkpoint that the store may still have to keep.
struct Watched {
    /// Its index in the model.
    index: usize,
    reference: CheckpointRef,
    /// The state referred to it at this time or later.
    referenced_at: Duration,
    /// When it was last read in full.
    read_at: Option<Duration>,
    loss: Option<Loss>,
}

/// The state of the audit.
pub struct Audit {
    oracle: Arc<Oracle>,
    client: Client,
    store: Store,
    inspect: Inspect,
    write_logs: PathBuf,
    /// The file that checkpoints are restored to.
    scratch: PathBuf,
    watched: Vec<Watched>,
    /// The number of checkpoints that were ever watched.
    known: usize,
    /// When the last successful linearizable read began.
    sampled_at: Duration,
    /// The last record of each restored checkpoint.
    contents: HashMap<String, Position>,
    /// The length of the torn record in each checkpoint that ends with one.
    torn: HashMap<String, usize>,
    /// The error of each checkpoint that needs an object that a fault has damaged.
    damaged: HashMap<String, String>,
    runs: Runs,
    /// The checks that were reported, and whether they passed.
    reported: HashMap<(Invariant, String), bool>,
    objects: BTreeSet<PathBuf>,
    activity: Activity,
}

impl Audit {
    /// Prepares the audit of a store. `inspect` checks each restored image.
    pub fn new(
        oracle: Arc<Oracle>,
        client: Client,
        store: Store,
        write_logs: PathBuf,
        inspect: Inspect,
    ) -> Self {
        Self {
            oracle,
            client,
            scratch: store.url().as_directory().unwrap_or(&write_logs).with_file_name("restored.img"),
            store,
            inspect,
            write_logs,
            watched: Vec::new(),
            known: 0,
            sampled_at: Duration::ZERO,
            contents: HashMap::new(),
            torn: HashMap::new(),
            damaged: HashMap::new(),
            runs: Runs::default(),
            reported: HashMap::new(),
            objects: BTreeSet::new(),
            activity: Activity::default(),
        }
    }

    /// Runs rounds until the future is dropped.
    pub async fn run(audit: Arc<Mutex<Self>>) {
        loop {
            audit.lock().await.round(false).await;
            sleep(PAUSE).await;
        }
    }

    /// What the volumes have done so far.
    pub fn activity(&self) -> Activity {
        let counts = self.oracle.with_fold(|fold| fold.volumes().counts);
        let repairs = self.oracle.with_fold(|fold| fold.volumes().damage.repairs.len() as u64);
        let records = self.runs.by_name.values().map(|run| run.wrote.len() as u64).sum();
        let Counts { moves, clones, broken_pins } = counts;
        Activity {
            records,
            checkpoints: self.known as u64,
            moves,
            clones,
            broken_pins,
            repairs,
            ..self.activity
        }
    }

    /// Checks what is new or due. The `last` round runs when nothing changes any more, and checks everything.
    pub async fn round(&mut self, last: bool) {
        self.watch_new();
        let mut watched = std::mem::take(&mut self.watched);
        for checkpoint in watched.iter_mut().filter(|checkpoint| checkpoint.loss.is_none()) {
            let due = checkpoint.read_at.is_none_or(|at| at + VERIFY_EVERY < self.oracle.now());
            if due || last {
                self.read(checkpoint, last).await;
            }
        }
        self.watched = watched;
        if let Err(error) = self.judge_losses(if last { LAST_DEADLINE } else { DEADLINE }).await
            && last
        {
            let what = format!("cannot tell which checkpoints are referenced after the last fault: {error}");
            self.oracle.checked(Invariant::Progress, Err(Breach::of(Invariant::Progress, what)));
        }
        block_in_place(|| {
            self.count_collected();
            self.judge_data(last);
        });
    }

    fn watch_new(&mut self) {
        self.oracle.with_fold(|fold| {
            for (index, recorded) in fold.volumes().checkpoints.iter().enumerate().skip(self.known) {
                let (reference, referenced_at) = (recorded.reference(), self.sampled_at);
                self.watched.push(Watched { index, reference, referenced_at, read_at: None, loss: None });
                self.known = index + 1;
            }
        });
    }

    /// Restores a checkpoint the first time, and only verifies it later.
    async fn read(&mut self, checkpoint: &mut Watched, last: bool) {
        let Watched { reference, read_at, .. } = &*checkpoint;
        let read = match read_at {
            None => self.store.download(reference, &self.scratch, None, &Progress::default()).await,
            Some(_) => self.store.verify(reference).await,
        };
        match read {
            Ok(stored) => {
                self.oracle.checked(Invariant::VolumeData, Ok(()));
                if read_at.is_none() {
                    self.inspect(&reference.name, stored.is_blank());
                }
                checkpoint.read_at = Some(self.oracle.now());
            }
            Err(error) if error.is_damage() || last => {
                checkpoint.loss = Some(Loss { seen_at: self.oracle.now(), error: error.to_string() });
            }
            // The next round tries again after an outage.
            Err(_) => {}
        }
    }

    fn inspect(&mut self, name: &str, is_blank: bool) {
        let content = if is_blank {
            Ok((Position::default(), 0))
        } else {
            block_in_place(|| (self.inspect)(&self.scratch))
        };
        self.activity.restores += 1;
        let result = match content {
            Ok((content, torn_bytes)) => {
                if torn_bytes > 0 {
                    self.activity.torn_records += 1;
                    self.torn.insert(name.to_owned(), torn_bytes);
                }
                self.contents.insert(name.to_owned(), content);
                Ok(())
            }
            Err(error) => Err(Breach::of(Invariant::Images, format!("checkpoint {name}: {error:#}"))),
        };
        self.oracle.checked(Invariant::Images, result);
    }

    /// Learns from a linearizable read which checkpoints are still referenced. Then it reports the losses, and stops
    /// watching the checkpoints whose retention is over.
    async fn judge_losses(&mut self, deadline: Duration) -> anyhow::Result<()> {
        let began = self.oracle.now();
        let revision = self.oracle.catch_up(&self.client, deadline).await?;
        // A checkpoint that is not watched after this is newer than the read.
        self.watch_new();
        self.sampled_at = began;
        let shifted_until = self.oracle.notes().clock_shifted_until;
        self.watched.retain_mut(|checkpoint| {
            let dropped = self.oracle.with_fold(|fold| fold.volumes().checkpoints[checkpoint.index].dropped);
            if dropped.is_none_or(|dropped| dropped > revision) {
                checkpoint.referenced_at = began;
            }
            let Some(loss) = &checkpoint.loss else {
                return checkpoint.read_at.is_none() || began < checkpoint.referenced_at + RETENTION;
            };
            let name = &checkpoint.reference.name;
            if self.oracle.notes().damage_in(&loss.error).is_some() {
                self.damaged.insert(name.clone(), loss.error.clone());
                return false;
            }
            let kept = checkpoints::kept(name, loss, checkpoint.referenced_at, RETENTION, shifted_until);
            self.oracle.checked(Invariant::VolumeData, kept);
            false
        });
        Ok(())
    }

    fn count_collected(&mut self) {
        self.objects.extend(self.store.url().as_directory().into_iter().flat_map(objects::objects));
        let before = self.objects.len();
        // During an outage, the lookup fails.
        self.objects.retain(|object| !matches!(object.try_exists(), Ok(false)));
        self.activity.collected_objects += (before - self.objects.len()) as u64;
    }

    fn judge_data(&mut self, last: bool) {
        self.runs.refresh(&self.write_logs);
        let (model, revision) = self.oracle.with_fold(|fold| (fold.volumes().clone(), fold.head()));
        // A fault is noted before it can have an effect, so the notes are read last.
        let notes = self.oracle.notes().clone();
        let evidence = Evidence { model: &model, runs: &self.runs, contents: &self.contents, notes: &notes };
        let promises = notes.promises.iter().filter(|promise| promise.revision <= revision);
        let mut data = volume_data::histories(&evidence);
        data.extend(promises.filter_map(|promise| volume_data::promise(&evidence, promise)));
        let mut writers = one_writer::overlapping(&model, &self.runs);
        if last {
            writers.extend(one_writer::unattached(&model, &self.runs));
        }
        // A writer may log its failure after the checkpoint that holds the torn record.
        let torn = if last { torn_records::explained(&evidence, &self.torn) } else { Vec::new() };
        for (invariant, checks) in [
            (Invariant::Images, torn),
            (Invariant::VolumeData, data),
            (Invariant::OneWriter, writers),
            (Invariant::NewestCheckpoint, newest_checkpoint::histories(&evidence)),
            (Invariant::StoreDamage, store_damage::histories(&evidence, &self.damaged)),
        ] {
            for (subject, result) in checks {
                if self.reported.insert((invariant, subject), result.is_ok()) != Some(result.is_ok()) {
                    self.oracle.checked(invariant, result);
                }
            }
        }
    }
}
