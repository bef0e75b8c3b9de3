//! The agent's sandboxes, and the capacity that they use.

mod display;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::boottime::BootTime;
use crate::capacity::Capacity;
use crate::lease::LeaseTerms;
use crate::spec::{EgressPlan, Overcommit, SandboxSpec, SavedMemory, Size};

/// What a create command asks for: a sandbox's spec, and the terms under which it may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The sandbox's spec.
    pub spec: Arc<SandboxSpec>,
    /// When it expires, if ever.
    pub expires_at: Option<BootTime>,
    /// The expiry in Unix nanoseconds, as the cluster has recorded it. It is only reported, and is unknown after a restart.
    pub expire_time: Option<i64>,
    /// When it must be dead without contact with a leader. `None`: it may keep running.
    pub lease: Option<LeaseTerms>,
    /// The send time of the newest heartbeat that the command's session had acknowledged before the command, if any. A
    /// lease starts from it.
    pub heard: Option<BootTime>,
    /// The sandbox is reported as idle when nobody has used it for this long. It is unknown after a restart, until
    /// the leader sends it again.
    pub idle_timeout: Option<Duration>,
}

/// A sandbox that the agent knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    /// Its desired spec, expiry and lease.
    pub order: Order,
    /// The lease that its guard enforces.
    pub guarded: Option<LeaseTerms>,
    /// The generation that it is known by: the order's, or a higher one that a terminate command named.
    pub generation: u64,
    /// Its lifecycle phase.
    pub phase: Phase,
    /// The agent has stopped it, or is stopping it, because it expired.
    pub expired: bool,
    /// It was killed because its lease expired.
    pub lease_over: bool,
    /// Why it was killed, if that was for a shortage.
    pub kill: Option<Kill>,
    /// The deadline of its start. `None`: no limit.
    pub start_by: Option<BootTime>,
    /// What its start is waiting for, or why its repeated probe fails, for users. Empty: nothing is known.
    pub waits_for: String,
    /// The leader wants its readiness probe repeated while it runs.
    pub keep_probing: bool,
    /// The grace period that a terminate command has set.
    pub grace: Option<Duration>,
    /// Whether its processes are frozen, or have to be.
    pub freeze: Freeze,
    /// The progress of saving its memory, which follows a freeze if it has a machine volume.
    pub save: Save,
    /// The idle count in progress.
    pub idle_count: Option<IdleCount>,
    /// Nobody has used it for its idle timeout.
    pub idle: bool,
    /// The progress of changing its egress rules.
    pub egress: Egress,
    /// The size that the runtime enforces. It differs from the spec's until a resize is complete.
    pub size: Size,
    /// A resize is in progress.
    pub is_resizing: bool,
}

/// The state of a sandbox's egress rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Egress {
    /// The digest of the plan that it has, or starts with.
    pub enforced: u64,
    /// A change is in progress.
    pub is_changing: bool,
    /// The newest plan, if its change has not begun.
    pub wanted: Option<EgressPlan>,
}

impl Egress {
    /// Whether a newer plan is not in force yet.
    pub fn is_outdated(&self) -> bool {
        self.is_changing || self.wanted.as_ref().is_some_and(|plan| plan.digest != self.enforced)
    }
}

/// The freeze state of a sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freeze {
    /// The leader wants it frozen.
    pub wanted: bool,
    /// The result of the last completed freeze or thaw.
    pub frozen: bool,
    /// The freeze (`true`) or thaw in progress. There is at most one.
    pub pending: Option<bool>,
}

impl Freeze {
    /// Whether any of its processes may be frozen now.
    pub fn may_be_frozen(self) -> bool {
        self.frozen || self.pending.is_some()
    }
}

/// The progress of saving a frozen sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Save {
    /// No save has begun since the last freeze.
    #[default]
    NotStarted,
    /// The runtime is saving it, or has done so and will report the exit. It cannot be thawed meanwhile.
    Started,
    /// The save has failed for this reason. The sandbox stays frozen, and the next freeze tries again.
    Failed(String),
}

impl Save {
    /// The status reason after a failure.
    pub fn failure(&self) -> Option<String> {
        let Self::Failed(reason) = self else { return None };
        Some(format!("cannot save the memory: {reason}"))
    }
}

/// One count of a sandbox's idle time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdleCount {
    /// When it started, which distinguishes it from earlier counts.
    pub since: BootTime,
    /// The idle timeout.
    pub timeout: Duration,
}

/// A sandbox's lifecycle phase on this agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The placeholder: the runtime is starting it.
    Creating {
        /// Its start has timed out, and is being cancelled.
        late: bool,
    },
    /// Its workload has been started, and has not been ready yet.
    Probing,
    /// It runs.
    Running,
    /// It is being stopped. Its record will stay.
    Ending {
        /// Why its start failed, or it is evicted. `None`: it expired.
        failure: Option<String>,
    },
    /// It is being removed.
    Stopping {
        /// Its start has not returned yet. The removal begins after that.
        creating: bool,
        /// Its workload had already exited, so the leader has released its resources.
        ended: bool,
        /// The next generation, which is started as soon as this one is gone.
        next: Option<Order>,
    },
    /// The workload has ended. The record stays until it is terminated.
    Exited {
        /// The exit code, or 128 plus the signal's number.
        exit_code: Option<i32>,
        /// How it ended, for users.
        reason: String,
        /// The saved memory, if the workload exited because it was saved.
        saved_memory: Option<SavedMemory>,
    },
    /// It could not be started, and nothing of it is left. The record stays until it is terminated, so that every
    /// inventory repeats what happened.
    Failed(StartFailure),
}

/// Why a sandbox could not be started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartFailure {
    /// The reason, for users.
    pub reason: String,
    /// This host is at fault, not the sandbox, so another host may succeed.
    pub elsewhere: bool,
    /// The memory that it was to continue from is damaged, missing or used up.
    pub memory_lost: bool,
    /// That memory was intact, so its other copies can still be restored.
    pub memory_consumed: bool,
    /// The writable layer that it was to continue with is gone.
    pub layer_lost: bool,
}

/// Who has killed a sandbox for a shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kill {
    /// The agent.
    Evicted,
    /// The kernel.
    OutOfMemory,
}

impl Sandbox {
    /// A placeholder for `order`.
    pub fn creating(order: Order) -> Self {
        let generation = order.spec.generation;
        let of_networks = || order.spec.egress.as_ref().map_or(0, |_| EgressPlan::UNKNOWN);
        let enforced = order.spec.egress_plan.as_ref().map_or_else(of_networks, |plan| plan.digest);
        Self {
            generation,
            size: order.spec.size(),
            is_resizing: false,
            order,
            egress: Egress { enforced, ..Egress::default() },
            guarded: None,
            phase: Phase::Creating { late: false },
            expired: false,
            lease_over: false,
            kill: None,
            start_by: None,
            waits_for: String::new(),
            keep_probing: false,
            grace: None,
            freeze: Freeze::default(),
            save: Save::NotStarted,
            idle_count: None,
            idle: false,
        }
    }

    /// Like [`Self::creating`], with a start timeout that begins now.
    pub fn starting(order: Order, now: BootTime) -> Self {
        let start_by = order.spec.start_timeout.map(|timeout| now.after(timeout));
        Self { start_by, ..Self::creating(order) }
    }

    /// The time between SIGTERM and SIGKILL; `None`: the agent's.
    pub fn grace(&self) -> Option<Duration> {
        self.grace.or(self.order.spec.termination_grace)
    }

    /// Whether it is reported as frozen. During a thaw, neither a resume nor a new suspend is confirmed.
    pub fn is_frozen(&self) -> bool {
        let Freeze { wanted, frozen, pending } = self.freeze;
        self.phase == Phase::Running && frozen && !(wanted && pending == Some(false))
    }

    /// Whether its readiness probe is being repeated.
    pub fn repeats_probe(&self) -> bool {
        self.keep_probing && self.phase == Phase::Running
    }

    /// A copy of this sandbox in another phase.
    pub fn in_phase(&self, phase: Phase) -> Self {
        Self { phase, ..self.clone() }
    }

    /// The order of the generation that waits for this one to be gone.
    pub fn next(&self) -> Option<&Order> {
        match &self.phase {
            Phase::Stopping { next, .. } => next.as_ref(),
            _ => None,
        }
    }

    /// The capacity that it uses. An ended sandbox uses none, because the leader has released it.
    fn holds(&self) -> Capacity {
        match &self.phase {
            Phase::Creating { .. }
            | Phase::Probing
            | Phase::Running
            | Phase::Ending { .. }
            | Phase::Stopping { ended: false, next: None, .. } => self.order.spec.needs(),
            Phase::Stopping { ended: true, next: Some(next), .. } => next.spec.needs(),
            Phase::Stopping { ended: false, next: Some(next), .. } => {
                // The two generations never run at once, so the larger need covers both.
                let old = self.order.spec.needs();
                let new = next.spec.needs();
                Capacity {
                    slots: 1,
                    cpu_millis: old.cpu_millis.max(new.cpu_millis),
                    memory_bytes: old.memory_bytes.max(new.memory_bytes),
                }
            }
            Phase::Stopping { ended: true, next: None, .. } | Phase::Exited { .. } | Phase::Failed(_) => {
                Capacity::default()
            }
        }
    }

    /// The specs of its generations that have not ended.
    fn live_specs(&self) -> impl Iterator<Item = &SandboxSpec> {
        let ended = match &self.phase {
            Phase::Exited { .. } | Phase::Failed(_) => true,
            Phase::Stopping { ended, .. } => *ended,
            Phase::Creating { .. } | Phase::Probing | Phase::Running | Phase::Ending { .. } => false,
        };
        let own = (!ended).then_some(&self.order);
        own.into_iter().chain(self.next()).map(|order| &*order.spec)
    }

    fn ports(&self) -> BTreeSet<u16> {
        self.live_specs().flat_map(SandboxSpec::published).map(|(_, host_port)| host_port).collect()
    }

    fn overcommit(&self) -> Overcommit {
        self.live_specs().map(SandboxSpec::overcommit).max().unwrap_or_default()
    }

    fn is_leased(&self) -> bool {
        let next = self.next().and_then(|order| order.lease);
        self.order.lease.or(self.guarded).or(next).is_some()
    }

    /// When the agent must stop it or cancel its start. A probe enforces its own deadline.
    fn deadline(&self) -> Option<BootTime> {
        match self.phase {
            Phase::Creating { late: false } => self.start_by,
            Phase::Probing | Phase::Running => self.order.expires_at,
            _ => None,
        }
    }
}

/// All sandboxes of the agent. Totals, ports and deadlines are updated on each change, so no query scans the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    sandboxes: HashMap<String, Sandbox>,
    used: Capacity,
    ports: BTreeMap<u16, String>,
    deadlines: BTreeSet<(BootTime, String)>,
    /// How many are under a lease.
    leased: usize,
    /// How many reserve less than one of their limits.
    overcommitted: usize,
    /// How many of those reserve less than their memory limit.
    overcommitted_memory: usize,
}

impl Table {
    /// The sandbox of this id.
    pub fn get(&self, sandbox_id: &str) -> Option<&Sandbox> {
        self.sandboxes.get(sandbox_id)
    }

    /// All of them, by id.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Sandbox)> {
        // Sort on demand: this runs once per term, while lookups by id are frequent.
        let sorted: BTreeMap<_, _> =
            self.sandboxes.iter().map(|(id, sandbox)| (id.as_str(), sandbox)).collect();
        sorted.into_iter()
    }

    /// All of them, in no particular order.
    pub fn unordered(&self) -> impl Iterator<Item = &Sandbox> {
        self.sandboxes.values()
    }

    /// How many there are.
    #[allow(clippy::len_without_is_empty, reason = "nothing would call it")]
    pub fn len(&self) -> usize {
        self.sandboxes.len()
    }

    /// The capacity that all sandboxes use.
    pub fn used(&self) -> Capacity {
        self.used
    }

    /// The capacity that all other sandboxes use.
    pub fn used_by_others(&self, sandbox_id: &str) -> Capacity {
        self.get(sandbox_id).map_or(self.used, |sandbox| minus(self.used, sandbox.holds()))
    }

    /// The sandbox that holds a host port.
    pub fn port_holder(&self, port: u16) -> Option<&str> {
        self.ports.get(&port).map(String::as_str)
    }

    /// The sandboxes that have expired or whose start has timed out, longest overdue first.
    pub fn overdue(&self, now: BootTime) -> impl Iterator<Item = &str> {
        self.deadlines.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| id.as_str())
    }

    /// Whether any sandbox has a desired or enforced lease.
    pub fn is_leased(&self) -> bool {
        self.leased > 0
    }

    /// The highest overcommit of any sandbox.
    pub fn overcommit(&self) -> Overcommit {
        match (self.overcommitted, self.overcommitted_memory) {
            (0, _) => Overcommit::None,
            (_, 0) => Overcommit::Cpu,
            _ => Overcommit::Memory,
        }
    }

    /// The earliest deadline.
    pub fn next_deadline(&self) -> Option<BootTime> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Adds the sandbox, or replaces the one of the same id.
    pub fn put(&mut self, sandbox: Sandbox) {
        let id = sandbox.order.spec.sandbox_id.clone();
        self.remove(&id);
        let holds = sandbox.holds();
        self.used.slots = self.used.slots.saturating_add(holds.slots);
        self.used.cpu_millis = self.used.cpu_millis.saturating_add(holds.cpu_millis);
        self.used.memory_bytes = self.used.memory_bytes.saturating_add(holds.memory_bytes);
        for port in sandbox.ports() {
            self.ports.insert(port, id.clone());
        }
        if let Some(deadline) = sandbox.deadline() {
            self.deadlines.insert((deadline, id.clone()));
        }
        self.leased += usize::from(sandbox.is_leased());
        self.overcommitted += usize::from(sandbox.overcommit() != Overcommit::None);
        self.overcommitted_memory += usize::from(sandbox.overcommit() == Overcommit::Memory);
        self.sandboxes.insert(id, sandbox);
    }

    /// Forgets the sandbox.
    pub fn remove(&mut self, sandbox_id: &str) {
        let Some(sandbox) = self.sandboxes.remove(sandbox_id) else { return };
        self.used = minus(self.used, sandbox.holds());
        for port in sandbox.ports() {
            self.ports.remove(&port);
        }
        if let Some(deadline) = sandbox.deadline() {
            self.deadlines.remove(&(deadline, sandbox_id.to_owned()));
        }
        self.leased -= usize::from(sandbox.is_leased());
        self.overcommitted -= usize::from(sandbox.overcommit() != Overcommit::None);
        self.overcommitted_memory -= usize::from(sandbox.overcommit() == Overcommit::Memory);
    }
}

fn minus(a: Capacity, b: Capacity) -> Capacity {
    Capacity {
        slots: a.slots.saturating_sub(b.slots),
        cpu_millis: a.cpu_millis.saturating_sub(b.cpu_millis),
        memory_bytes: a.memory_bytes.saturating_sub(b.memory_bytes),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::spec::Reservation;

    fn order(id: u8, generation: u64, port: u16, expires_at: Option<u64>) -> Order {
        Order {
            spec: Arc::new(SandboxSpec {
                sandbox_id: format!("s{id}"),
                generation,
                ports: vec![port],
                cpu_millis: u64::from(id) + generation,
                memory_bytes: 10 * generation,
                reservation: (id > 2).then_some(Reservation { cpu_millis: 1, memory_bytes: 10 }),
                ..SandboxSpec::default()
            }),
            expires_at: expires_at.map(BootTime),
            expire_time: None,
            lease: None,
            heard: None,
            idle_timeout: None,
        }
    }

    fn any_sandbox() -> impl Strategy<Value = Sandbox> {
        (0u8..5, 1u64..4, 0usize..8, proptest::option::of(0u64..10)).prop_map(
            |(id, generation, phase, expires_at)| {
                let port = 100 + u16::from(id);
                let next = order(id, generation + 1, 200 + u16::from(id), None);
                let phase = match phase {
                    0 => Phase::Creating { late: false },
                    1 => Phase::Running,
                    2 => Phase::Ending { failure: None },
                    3 => Phase::Stopping { creating: false, ended: false, next: None },
                    4 => Phase::Stopping { creating: true, ended: false, next: Some(next) },
                    5 => Phase::Stopping { creating: false, ended: true, next: None },
                    6 => Phase::Exited { exit_code: Some(1), reason: String::new(), saved_memory: None },
                    _ => Phase::Failed(StartFailure::default()),
                };
                Sandbox { phase, ..Sandbox::creating(order(id, generation, port, expires_at)) }
            },
        )
    }

    proptest! {
        /// After any puts and removals, the totals match the table's contents.
        #[test]
        fn sums_follow_every_change(
            steps in proptest::collection::vec(
                prop_oneof![3 => any_sandbox().prop_map(Ok), 1 => (0u8..5).prop_map(Err)],
                0..60,
            )
        ) {
            let mut table = Table::default();
            for step in steps {
                match step {
                    Ok(sandbox) => table.put(sandbox),
                    Err(id) => table.remove(&format!("s{id}")),
                }
                let mut fresh = Table::default();
                for (_, sandbox) in table.iter() {
                    fresh.put(sandbox.clone());
                }
                prop_assert_eq!(&fresh, &table);
                let slots = table.iter().filter(|(_, sandbox)| sandbox.holds().slots == 1).count();
                prop_assert_eq!(table.used().slots, slots as u64);
                let cpu: u64 = table.iter().map(|(_, sandbox)| sandbox.holds().cpu_millis).sum();
                prop_assert_eq!(table.used().cpu_millis, cpu);
            }
        }
    }

    #[test]
    fn an_agent_is_overcommitted_until_its_last_such_sandbox_has_ended() {
        let mut table = Table::default();
        for (id, generation, expected) in
            [(1, 2, Overcommit::None), (3, 1, Overcommit::Cpu), (4, 2, Overcommit::Memory)]
        {
            table.put(Sandbox::creating(order(id, generation, id.into(), None)));
            assert_eq!(table.overcommit(), expected);
        }
        assert_eq!(table.used(), Capacity { slots: 3, cpu_millis: 5, memory_bytes: 40 });
        table.put(table.get("s4").unwrap().in_phase(Phase::Failed(StartFailure::default())));
        assert_eq!(table.overcommit(), Overcommit::Cpu);
        table.remove("s3");
        assert_eq!(table.overcommit(), Overcommit::None);
    }

    #[test]
    fn only_running_sandboxes_are_overdue() {
        let mut table = Table::default();
        for (id, deadline) in [(1, 30), (2, 10), (3, 20)] {
            let sandbox = Sandbox::creating(order(id, 1, id.into(), Some(deadline)));
            table.put(sandbox.in_phase(if id == 3 {
                Phase::Ending { failure: None }
            } else {
                Phase::Running
            }));
        }
        assert_eq!(table.next_deadline(), Some(BootTime(10)));
        assert_eq!(table.overdue(BootTime(9)).count(), 0);
        assert_eq!(table.overdue(BootTime(30)).collect::<Vec<_>>(), ["s2", "s1"]);
    }
}
