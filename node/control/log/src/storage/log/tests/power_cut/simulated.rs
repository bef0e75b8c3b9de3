//! Simulates power cuts between any two system calls of a recorded process, using the disk model.
//!
//! A store goes through several process runs, some of which end as if by kill -9. Each run is recorded and replayed
//! with many cuts. At each cut, a possible disk image is written to a directory and opened by a real store. After a few
//! runs, the test continues from the image of one cut.

use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::cached::Fate;
use super::disk::{Disk, Image};
use super::oracle::{Line, Oracle};
use super::trace::{Act, Call, Moment, Trace, recorder, require_strace};
use super::victim::{Life, Sizes};
use super::*;

const CUTS: &str = "SANDKEEPER_SIMULATED_POWER_CUTS";
const SEED: &str = "SANDKEEPER_POWER_CUT_SEED";
const CUTS_OF_A_LIFE: usize = 25;
/// The number of runs before the test continues from the image of a cut.
const LIVES: usize = 2;

/// A directory in memory, if there is such a thing: nothing here depends on a real disk.
fn in_memory() -> TempDir {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    tempfile::Builder::new().prefix("power-cut-").tempdir_in(parent).unwrap()
}

fn write(image: &Image, to: &Path) {
    // Directories come before their contents.
    for (path, content) in image {
        match content {
            None => fs::create_dir_all(to.join(path)).unwrap(),
            Some(content) => fs::write(to.join(path), content).unwrap(),
        }
    }
}

/// The state from which the next run continues.
#[derive(Default)]
struct Left {
    image: Image,
    has: State,
}

struct Simulation {
    rng: StdRng,
    fsync: bool,
    cuts: u64,
    calls: usize,
    acknowledged: u64,
    failures: Vec<String>,
    left: Left,
}

/// Asserts that the model matches the real disk. A failure shows the difference and the last calls.
fn assert_same(model: &Image, real: &Image, trace: &Trace) {
    let differs = model.keys().chain(real.keys()).find(|path| model.get(*path) != real.get(*path));
    let Some(path) = differs else { return };
    let (model, real) = (model.get(path).cloned().flatten(), real.get(path).cloned().flatten());
    let (model, real) = (model.unwrap_or_default(), real.unwrap_or_default());
    let from = model.iter().zip(&real).position(|(one, other)| one != other);
    let done = |call: &&Call| {
        matches!(call.act, Act::Resize { .. } | Act::Write { at: Some(_), .. } | Act::Rename { .. })
    };
    let last: Vec<_> = trace.calls.iter().filter(done).rev().take(40).map(describe_call).collect();
    panic!(
        "{}: the model has {} bytes, the disk {}, other ones from {from:?} on; the newest call first:\n{}",
        path.display(),
        model.len(),
        real.len(),
        last.join("\n")
    );
}

fn describe_call(call: &Call) -> String {
    let what = match &call.act {
        Act::Write { fd, data, at } => format!("write to {fd}: {} bytes at {at:?}", data.len()),
        Act::Resize { fd, len } => format!("resize {fd}: {len}"),
        act => format!("{act:?}"),
    };
    format!("{what}: {:?}", call.result)
}

impl Simulation {
    /// Cuts the power `cuts` times, or until there are `enough` failures.
    fn run(cuts: u64, seed: u64, fsync: bool, enough: usize) -> Self {
        let mut simulation = Self {
            rng: StdRng::seed_from_u64(seed),
            fsync,
            cuts: 0,
            calls: 0,
            acknowledged: 0,
            failures: Vec::new(),
            left: Left::default(),
        };
        while simulation.cuts < cuts && simulation.failures.len() < enough {
            simulation.lives();
        }
        simulation
    }

    fn lives(&mut self) {
        let machine = in_memory();
        let left = std::mem::take(&mut self.left);
        write(&left.image, machine.path());
        let (mut disk, mut oracle) = (Disk::of(machine.path()), Oracle::default());
        oracle.restart(left.has);
        for _ in 0..LIVES {
            let trace = self.record(machine.path());
            let lived = self.replay(&trace, &mut disk, &mut oracle);
            if let Err(failure) = lived {
                // A killed process lost acknowledged data.
                self.failures.push(failure);
                return;
            }
            assert_same(&disk.now(), &Disk::of(machine.path()).now(), &trace);
        }
        self.acknowledged += oracle.acknowledged;
    }

    fn record(&mut self, directory: &Path) -> Trace {
        let file = tempfile::NamedTempFile::new_in(directory.parent().unwrap()).unwrap();
        let recorder = recorder(file.path().to_str().unwrap());
        let (sizes, most) = match self.rng.random_range(0..16) {
            0 => (Sizes::Churn, 160),
            1 | 2 => (Sizes::Large, 80),
            _ => (Sizes::Small, 80),
        };
        let dies_at = if self.rng.random_bool(0.5) { self.rng.random_range(5..most) } else { 0 };
        let operations = if dies_at > 0 { u64::MAX } else { self.rng.random_range(10..most) };
        let life = Life { seed: self.rng.random(), operations, dies_at, fsync: self.fsync, sizes };
        let words: Vec<&str> = recorder.iter().map(String::as_str).collect();
        let ended = life.command(&words, &directory.join("log")).output().unwrap();
        assert!(ended.status.success(), "{life:?}: {}", String::from_utf8_lossy(&ended.stderr));
        Trace::parse(&fs::read_to_string(file.path()).unwrap())
    }

    fn replay(&mut self, trace: &Trace, disk: &mut Disk, oracle: &mut Oracle) -> Result<(), String> {
        let mut cuts: Vec<usize> =
            (0..CUTS_OF_A_LIFE).map(|_| self.rng.random_range(0..trace.moments.len())).collect();
        cuts.sort_unstable();
        let mut printed = String::new();
        self.calls += trace.calls.len();
        for (number, step) in trace.moments.iter().enumerate() {
            match step {
                Moment::Begin(call) => disk.begin(*call, &trace.calls[*call]),
                Moment::End(call) => {
                    let call_number = *call;
                    let call = &trace.calls[call_number];
                    disk.end(call_number, call);
                    if let (Act::Write { fd: 1, data, .. }, Some(written)) = (&call.act, call.result) {
                        printed.push_str(std::str::from_utf8(&data[..written as usize]).unwrap());
                        while let Some(end) = printed.find('\n') {
                            let line: String = printed.drain(..=end).collect();
                            Line::decode(&line).map_or(Ok(()), |line| oracle.hear(line))?;
                        }
                    }
                }
            }
            let here = cuts.partition_point(|cut| *cut <= number);
            for _ in cuts.drain(..here) {
                self.cut(disk, oracle);
            }
        }
        disk.process_ended();
        Ok(())
    }

    fn cut(&mut self, disk: &Disk, oracle: &Oracle) {
        let fate = Fate::random(&mut self.rng);
        let image = disk.cut(&fate, &mut self.rng);
        let machine = in_memory();
        write(&image, machine.path());
        self.cuts += 1;
        let found =
            recover(&machine.path().join("log")).and_then(|(found, _)| oracle.check(&found).map(|()| found));
        match found {
            Ok(has) => self.left = Left { image, has },
            Err(failure) => {
                let what = format!("cut {} ({fate:?}): {failure}", self.cuts);
                if self.fsync {
                    let kept = in_memory().keep();
                    write(&image, &kept);
                    eprintln!("{what}; what was on the disk is in {}", kept.display());
                }
                self.failures.push(what);
            }
        }
    }

    fn report(&self, began: Instant) -> String {
        let Self { cuts, calls, acknowledged, failures, .. } = self;
        format!(
            "{cuts} simulated power cuts in {calls} recorded system calls with {acknowledged} acknowledged operations: \
             {} lost something or did not open; {:.0} s",
            failures.len(),
            began.elapsed().as_secs_f64()
        )
    }
}

#[test]
#[ignore = "needs strace"]
fn simulated_cuts_lose_nothing_that_was_acknowledged() {
    require_strace();
    let (cuts, seed, began) = (number(CUTS, 100), number(SEED, rand::random()), Instant::now());
    let simulation = Simulation::run(cuts, seed, true, 20);
    eprintln!("{}", simulation.report(began));
    assert!(simulation.failures.is_empty(), "{SEED}={seed}: {:#?}", simulation.failures);
    assert!(simulation.acknowledged > cuts / 4, "the victim got on");
}

#[test]
#[ignore = "needs strace"]
fn simulated_cuts_without_the_fsync_lose_acknowledged_entries() {
    require_strace();
    let (cuts, seed, began) = (number(CUTS, 50), number(SEED, rand::random()), Instant::now());
    let simulation = Simulation::run(cuts, seed, false, usize::MAX);
    eprintln!("without fsync: {}", simulation.report(began));
    // A loss is either silent or detected at startup. Which kind occurs in 50 cuts is random.
    let is_loss = |failure: &&String| {
        failure.contains("was acknowledged") || failure.contains("acknowledged entries are lost")
    };
    let lost = simulation.failures.iter().filter(is_loss).count();
    assert!(lost > 0, "{SEED}={seed}: {:#?}", simulation.failures);
}
