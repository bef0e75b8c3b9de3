//! Simulated time, and machines with their own clocks.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio_util::sync::CancellationToken;
use turmoil_net::{HostId, Net};

use crate::process::{Main, Process};

/// The wall clock at the start.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CURRENT: Cell<&'static str> = const { Cell::new("") };
}

/// The true time since the start.
pub fn now() -> Duration {
    NOW.get()
}

pub fn advance(by: Duration) {
    NOW.set(now() + by);
}

/// The name of the machine whose code runs.
pub fn current() -> &'static str {
    CURRENT.get()
}

/// What a machine runs.
pub trait Software {
    /// One run of the main process, which shuts down at `stop`.
    fn main(&self, stop: CancellationToken) -> Main;

    /// A process that is never killed or paused.
    fn companion(&self) -> Option<Main> {
        None
    }

    /// Discards what a power cut would. The main process is gone.
    fn cut_power(&self);
}

/// Faults set the public fields, and the next step acts on them. Faults overlap, so `killed` and `paused` are counts.
pub struct Machine {
    pub name: &'static str,
    pub ip: IpAddr,
    /// The process restarts when this returns to zero.
    pub killed: Cell<u32>,
    pub paused: Cell<u32>,
    pub loses_power: Cell<bool>,
    /// Cancelling it restarts the process gracefully.
    pub stop: RefCell<CancellationToken>,
    /// Whether the process may exit with an error. It then stays down until this is reset.
    pub may_fail: Cell<bool>,
    /// The error of the wall clock.
    pub shift_seconds: Cell<i64>,
    /// The speed of all clocks, relative to the true time.
    pub clock_rate: Cell<f64>,
    host: HostId,
    first_uptime: Duration,
    elapsed: Cell<Duration>,
    process: RefCell<Option<Process>>,
    companion: RefCell<Option<Process>>,
}

impl Machine {
    pub fn new(net: &mut Net, name: &'static str, ip: IpAddr, uptime: Duration) -> Self {
        Self {
            name,
            ip,
            killed: Cell::default(),
            paused: Cell::default(),
            loses_power: Cell::default(),
            stop: RefCell::default(),
            may_fail: Cell::default(),
            shift_seconds: Cell::default(),
            clock_rate: Cell::new(1.0),
            host: net.add_host(ip),
            first_uptime: uptime,
            elapsed: Cell::default(),
            process: RefCell::default(),
            companion: RefCell::default(),
        }
    }

    pub fn is_up(&self) -> bool {
        self.process.borrow().is_some()
    }

    /// Advances the machine's clocks, and gives them and its sockets to the code that runs next.
    pub fn enter(&self, tick: Duration) {
        let elapsed = self.elapsed.get() + tick.mul_f64(self.clock_rate.get());
        self.elapsed.set(elapsed);
        let epoch = Duration::from_secs(EPOCH.as_secs().saturating_add_signed(self.shift_seconds.get()));
        test_interpose::set_clocks(self.first_uptime + elapsed, epoch + elapsed);
        turmoil_net::set_current(self.host);
        CURRENT.set(self.name);
    }

    /// Runs the machine's processes for one tick. Fails if one exits without a fault to explain it.
    pub fn step(&self, software: &impl Software, tick: Duration) -> anyhow::Result<()> {
        let (mut process, mut companion) = (self.process.borrow_mut(), self.companion.borrow_mut());
        self.enter(tick);
        match &mut *companion {
            Some(companion) => companion.step().unwrap_or(Ok(()))?,
            None => *companion = software.companion().map(Process::start).transpose()?,
        }
        if self.killed.get() > 0 {
            *process = None;
            if self.loses_power.take() {
                software.cut_power();
            }
            return Ok(());
        }
        if process.is_none() && !self.may_fail.get() {
            self.stop.take();
            *process = Some(Process::start(software.main(self.stop.borrow().child_token()))?);
        }
        let running = process.as_mut().filter(|_| self.paused.get() == 0);
        let Some(exit) = running.and_then(Process::step) else { return Ok(()) };
        *process = None;
        match exit {
            _ if self.may_fail.get() => Ok(()),
            Ok(()) if !self.stop.borrow().is_cancelled() => bail!("{} exited unexpectedly", self.name),
            exit => exit.with_context(|| format!("{} exited unexpectedly", self.name)),
        }
    }
}
