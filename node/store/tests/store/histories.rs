//! Random histories of edits, checkpoints, snapshots and collections.

use std::fs;
use std::ops::Range;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sandkeeper_store::{Checkpoint, Progress, Roots};

use crate::fixture::{BLOCK, Fixture, roots};

const SIZE: u64 = 8 * BLOCK + 5000;

#[derive(Clone, Debug)]
enum Step {
    Write(Range<u64>),
    Hole(Range<u64>),
    /// Uploads and records a checkpoint. With `collect_first`, a retention passes before it is recorded.
    Checkpoint {
        hinted: bool,
        collect_first: bool,
    },
    Snapshot,
    DropSnapshot(usize),
    /// Replaces the image with that of a snapshot, under a new owner.
    Fork(usize),
    Collect {
        days: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let range = || (0..SIZE, 1..4 * BLOCK).prop_map(|(start, length)| start..SIZE.min(start + length));
    prop_oneof![
        4 => range().prop_map(Step::Write),
        1 => range().prop_map(Step::Hole),
        4 => any::<(bool, bool)>().prop_map(|(hinted, collect_first)| Step::Checkpoint { hinted, collect_first }),
        1 => Just(Step::Snapshot),
        1 => (0..4_usize).prop_map(Step::DropSnapshot),
        1 => (0..2_usize).prop_map(Step::Fork),
        2 => (0..10_u64).prop_map(|days| Step::Collect { days }),
    ]
}

/// A recorded checkpoint, and the hash of its image.
type Recorded = (Checkpoint, blake3::Hash);

struct History {
    f: Fixture,
    head: Recorded,
    snapshots: Vec<Recorded>,
    /// The ranges that were edited since `head`.
    changed: Vec<Range<u64>>,
    day: u64,
}

impl History {
    async fn apply(&mut self, step: Step) {
        match step {
            Step::Write(range) => {
                self.f.write(range.clone());
                self.changed.push(range);
            }
            Step::Hole(range) => {
                self.f.punch_hole(range.clone());
                self.changed.push(range);
            }
            Step::Checkpoint { hinted, collect_first } => {
                let (upload, changed) =
                    (self.f.next_upload(Some(&self.head.0)), std::mem::take(&mut self.changed));
                let upload = if hinted { upload.with_changed(changed) } else { upload };
                let (checkpoint, content) = (self.f.run(upload).await.unwrap(), self.f.content());
                assert_eq!(checkpoint.is_none(), content == self.head.1);
                if collect_first {
                    self.collect(0, self.f.target.sequence).await;
                    self.collect(8, self.f.target.sequence).await;
                }
                if let Some(checkpoint) = checkpoint {
                    self.head = (checkpoint, content);
                }
            }
            Step::Snapshot => self.snapshots.push(self.head.clone()),
            Step::DropSnapshot(index) if index < self.snapshots.len() => drop(self.snapshots.remove(index)),
            Step::Fork(index) if index < self.snapshots.len() => {
                self.head = self.snapshots[index].clone();
                self.changed.clear();
                (self.f.target.owner, self.f.target.sequence) = (uuid::Uuid::new_v4(), 0);
                let Fixture { store, image, .. } = &self.f;
                store
                    .download(&self.head.0.reference, image, Some(image), &Progress::default())
                    .await
                    .unwrap();
                assert_eq!(self.f.content(), self.head.1);
            }
            Step::DropSnapshot(_) | Step::Fork(_) => {}
            Step::Collect { days } => self.collect(days, self.f.target.sequence + 1).await,
        }
    }

    /// Collects, and restores every referenced checkpoint.
    async fn collect(&mut self, days: u64, first_open: u64) {
        self.day += days;
        let recorded: Vec<_> = self.snapshots.iter().chain([&self.head]).collect();
        let checkpoints: Vec<_> = recorded.iter().map(|(checkpoint, _)| checkpoint).collect();
        let roots = Roots { open_uploads: [(self.f.target.owner, first_open)].into(), ..roots(&checkpoints) };
        self.f.collect(self.day, roots).await.unwrap();
        for (checkpoint, content) in recorded {
            assert_eq!(self.f.restore(checkpoint).await.unwrap(), *content);
        }
    }
}

async fn run(steps: Vec<Step>) {
    let mut f = Fixture::directory().await;
    f.file().set_len(SIZE).unwrap();
    let head = (f.change(0..6 * BLOCK, None).await, f.content());
    let mut history = History { f, head, snapshots: Vec::new(), changed: Vec::new(), day: 0 };
    for step in steps.into_iter().chain([Step::Collect { days: 0 }, Step::Collect { days: 8 }]) {
        history.apply(step).await;
    }

    // Without references, nothing remains but the marker of the store.
    let History { f, day, .. } = history;
    for day in [day, day + 8] {
        f.collect(day, Roots::default()).await.unwrap();
    }
    assert_eq!(fs::read_dir(f.store.url().as_directory().unwrap()).unwrap().count(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 12,
        rng_seed: RngSeed::Fixed(25),
        failure_persistence: None,
        max_shrink_iters: 100,
        ..ProptestConfig::default()
    })]

    #[test]
    fn referenced_checkpoints_always_restore(steps in prop::collection::vec(step(), 20..40)) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run(steps));
    }
}
