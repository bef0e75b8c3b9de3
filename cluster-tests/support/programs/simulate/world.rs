//! Simulated time, and machines with their own clocks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio_util::sync::CancellationToken;
use turmoil_net::{HostId, Net};

use crate::disk::Disk;
use crate::process::{Main, Process};

/// The wall clock at the start.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// How long a service manager waits before it restarts a process that has failed.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// A process that must stop has done so after running for this long. A shutdown takes 12 s at most.
const STOPS_WITHIN: Duration = Duration::from_secs(15);

/// The name of the clients' machine.
pub const CLIENTS: &str = "clients";

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CURRENT: Cell<&'static str> = const { Cell::new("") };
    /// The current address of each machine that has moved, by its first one.
    static MOVED: RefCell<BTreeMap<IpAddr, IpAddr>> = const { RefCell::new(BTreeMap::new()) };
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

/// To the clients, a machine's first address is a name that follows the machine. Nodes and agents use plain addresses.
pub fn resolve(ip: IpAddr) -> IpAddr {
    MOVED.with_borrow(|moved| moved.get(&ip).copied()).filter(|_| current() == CLIENTS).unwrap_or(ip)
}

/// What a machine runs.
pub trait Software {
    /// Whether the first write that fails must stop the process. Otherwise it may.
    const STOPS_AT_DISK_ERROR: bool;

    /// One run of the main process, which shuts down at `stop`.
    fn main(&self, stop: CancellationToken) -> Main;

    /// A process that is never killed or paused.
    fn companion(&self) -> Option<Main> {
        None
    }

    /// Whether a fault other than a disk error explains this exit.
    fn excuses(&self, _error: &anyhow::Error) -> bool {
        false
    }

    /// Discards what a power cut would. The main process is gone.
    fn cut_power(&self);
}

/// An address, with its sockets.
#[derive(Clone, Copy)]
pub struct Place {
    pub ip: IpAddr,
    host: HostId,
}

impl Place {
    pub fn new(net: &mut Net, ip: IpAddr) -> Self {
        Self { ip, host: net.add_host(ip) }
    }
}

/// Faults set the public fields, and the next step acts on them. Faults overlap, so `killed` and `paused` are counts.
pub struct Machine {
    pub name: &'static str,
    pub place: Cell<Place>,
    pub disk: Rc<Disk>,
    /// The process restarts when this returns to zero.
    pub killed: Cell<u32>,
    pub paused: Cell<u32>,
    pub loses_power: Cell<bool>,
    /// Cancelling it restarts the process gracefully.
    pub stop: RefCell<CancellationToken>,
    /// Whether the process may exit with an error. It is restarted, because a majority may still need it.
    pub may_fail: Cell<bool>,
    /// The error of the wall clock.
    pub shift_seconds: Cell<i64>,
    /// The speed of all clocks, relative to the true time.
    pub clock_rate: Cell<f64>,
    /// Clients know the machine by this address.
    first_ip: IpAddr,
    /// The disk's failures at the start of the process, and how long it has run since there were more.
    failures_at_start: Cell<u64>,
    ran_after_failure: Cell<Duration>,
    /// The disk's failures after the previous step.
    failures_seen: Cell<u64>,
    restarts_at: Cell<Duration>,
    first_uptime: Duration,
    elapsed: Cell<Duration>,
    process: RefCell<Option<Process>>,
    companion: RefCell<Option<Process>>,
}

impl Machine {
    pub fn new(net: &mut Net, name: &'static str, ip: IpAddr, uptime: Duration) -> Self {
        Self {
            name,
            place: Place::new(net, ip).into(),
            disk: Rc::default(),
            killed: Cell::default(),
            paused: Cell::default(),
            loses_power: Cell::default(),
            stop: RefCell::default(),
            may_fail: Cell::default(),
            shift_seconds: Cell::default(),
            clock_rate: Cell::new(1.0),
            first_ip: ip,
            failures_at_start: Cell::default(),
            ran_after_failure: Cell::default(),
            failures_seen: Cell::default(),
            restarts_at: Cell::default(),
            first_uptime: uptime,
            elapsed: Cell::default(),
            process: RefCell::default(),
            companion: RefCell::default(),
        }
    }

    pub fn ip(&self) -> IpAddr {
        self.place.get().ip
    }

    /// The machine must be down, because a socket must be closed where it was opened.
    pub fn move_to(&self, place: Place) {
        self.place.set(place);
        MOVED.with_borrow_mut(|moved| moved.insert(self.first_ip, place.ip));
    }

    /// Whether its wall clock is off, or soon will be.
    pub fn has_wrong_time(&self) -> bool {
        self.shift_seconds.get() != 0
            || self.elapsed.get() != now()
            || (self.clock_rate.get() - 1.0).abs() > 0.0
    }

    pub fn is_up(&self) -> bool {
        self.process.borrow().is_some()
    }

    /// Advances the machine's clocks, and gives them, its sockets and its disk to the code that runs next.
    pub fn enter(&self, tick: Duration) {
        let elapsed = self.elapsed.get() + tick.mul_f64(self.clock_rate.get());
        self.elapsed.set(elapsed);
        let epoch = Duration::from_secs(EPOCH.as_secs().saturating_add_signed(self.shift_seconds.get()));
        test_interpose::set_clocks(self.first_uptime + elapsed, epoch + elapsed);
        turmoil_net::set_current(self.place.get().host);
        self.disk.enter();
        CURRENT.set(self.name);
    }

    /// Runs the machine's processes for one tick. Fails if one exits without a fault to explain it.
    pub fn step<S: Software>(&self, software: &S, tick: Duration) -> anyhow::Result<()> {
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
        if process.is_none() && now() >= self.restarts_at.get() {
            self.stop.take();
            self.failures_at_start.set(self.disk.failures());
            self.ran_after_failure.take();
            *process = Some(Process::start(software.main(self.stop.borrow().child_token()))?);
        }
        let Some(running) = process.as_mut().filter(|_| self.paused.get() == 0) else { return Ok(()) };
        let exit = running.step();
        let failures = self.disk.failures();
        // For a process that may survive failures, the time counts from the latest one.
        if self.failures_seen.replace(failures) < failures && !S::STOPS_AT_DISK_ERROR {
            self.ran_after_failure.take();
        }
        let disk_failed = failures > self.failures_at_start.get();
        let is_late = self.ran_after_failure.get() > STOPS_WITHIN;
        let Some(exit) = exit else {
            if disk_failed {
                self.ran_after_failure.update(|time| time + tick);
            }
            let must_stop = is_late && S::STOPS_AT_DISK_ERROR;
            ensure!(!must_stop, "{} still runs {STOPS_WITHIN:?} after a write has failed", self.name);
            return Ok(());
        };
        *process = None;
        match exit {
            _ if self.may_fail.get() => {
                self.restarts_at.set(now() + RESTART_DELAY);
                Ok(())
            }
            Err(error) if (disk_failed && !is_late) || software.excuses(&error) => {
                tracing::info!("exited: {error:#}");
                self.restarts_at.set(now() + RESTART_DELAY);
                Ok(())
            }
            Ok(()) if !self.stop.borrow().is_cancelled() => bail!("{} exited unexpectedly", self.name),
            exit => exit.with_context(|| format!("{} exited unexpectedly", self.name)),
        }
    }
}
