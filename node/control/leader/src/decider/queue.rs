//! The queue in front of the decider: bounded by commands and by bytes.
//!
//! The commands of agents, operators and the leader go first. Namespaces follow in [turns](super::turns). Under
//! [backpressure](super::backpressure), only those of agents and the leader are taken.
//!
//! The order alone does not protect a quiet namespace, because its command would still share an entry with a flood, and
//! wait behind the flood's entries on every node. So while a busy and a quiet namespace contend, one entry is in flight
//! at a time, and it has one turn of each namespace. The flood then waits here, where it can be overtaken.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use parking_lot::Mutex;
use sandkeeper_statemachine::{Actor, Label, Request, Role, Term};
use sandkeeper_telemetry::trace::{Span, TraceContext};
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::backpressure::Backpressure;
use super::gathering::{ENOUGH, Gathering, RECHECK, is_saturated};
use super::shares::{SHARE_COMMANDS, Share, Shares};
use super::turns::Turns;
use super::weight::{weight_of, work_of};
use super::{Answer, Undecided};

/// The most queued commands: a third of a second of work at full speed. A longer queue would only add latency. Agents and the
/// leader may queue this many too, whatever clients have queued.
pub const MAX_QUEUED_COMMANDS: usize = 8_192;

/// The most queued bytes.
pub const MAX_QUEUED_BYTES: usize = 16 * 1024 * 1024;

/// Both limits are divided by this to get a reserve for terminations, which free capacity.
const RESERVE_DIVISOR: usize = 8;

/// The most queued commands that are new work, such as creates and starts.
pub const MAX_QUEUED_NEW_WORK: usize = MAX_QUEUED_COMMANDS - MAX_QUEUED_COMMANDS / RESERVE_DIVISOR;

/// The part of the reserve that quiet namespaces may use when others have filled the queue.
pub(crate) const QUIET_RESERVE: usize = MAX_QUEUED_COMMANDS / RESERVE_DIVISOR / 2;

/// The backlog up to which a namespace may use [`QUIET_RESERVE`], in creates.
pub(crate) const QUIET_BACKLOG: usize = 16;

/// The queue is full: try again in a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the leader's command queue is full; try again shortly")]
pub struct Full;

/// A command that waits to be decided.
#[derive(Debug)]
pub struct Queued {
    /// The command.
    pub request: Arc<Request>,
    /// The time after which the command is dropped undecided.
    pub deadline: Instant,
    /// If set, the command depends on observations by this term's leader, and no other may decide it.
    pub term: Option<Term>,
    /// The response channel.
    pub reply: oneshot::Sender<Answer>,
    /// The span that submitted it, if it is traced.
    pub(super) trace: Option<TraceContext>,
    bytes: usize,
    /// Its estimated cost, where one create counts as 1.
    pub(super) work: u64,
    /// Orders the commands of operators among those of agents.
    arrival: u64,
    /// Its part of the namespace's share, if it comes from a user and frees no capacity.
    _share: Option<Share>,
}

impl Queued {
    /// Responds that it was not decided, and why.
    pub(super) fn give_up(self, why: &str) {
        // The caller may be gone.
        let _ = self.reply.send(Err(Undecided(why.into())));
    }
}

/// The sending half; cheap to clone.
#[derive(Clone, Debug)]
pub struct QueueSender {
    waiting: Arc<Mutex<Waiting>>,
    shares: Shares,
    wake: mpsc::Sender<()>,
}

/// The decider's half.
#[derive(Debug)]
pub struct CommandQueue {
    waiting: Arc<Mutex<Waiting>>,
    woken: mpsc::Receiver<()>,
    /// The runtimes that submit most commands.
    feeders: Vec<RuntimeMetrics>,
    backpressure: Option<Backpressure>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// The commands of clients that belong to no namespace's turn.
    operators: VecDeque<Queued>,
    /// The commands of agents and the leader.
    internal: VecDeque<Queued>,
    tenants: Turns<Queued>,
    bytes: usize,
    work: u64,
    arrivals: u64,
    gathering: Gathering,
    /// How many commands the decider waits for, so that it is woken only once.
    wanted: Option<usize>,
    /// Whether clients' commands are held back.
    holds_clients: bool,
}

/// What the decider waits for.
enum Wait {
    Commands,
    /// Commands, or the end of the [gathering](super::gathering).
    Gathering,
}

impl Waiting {
    fn len(&self) -> usize {
        self.operators.len() + self.internal.len() + self.tenants.len()
    }

    /// The number of commands that are not held back.
    fn available(&self) -> usize {
        if self.holds_clients { self.internal.len() } else { self.len() }
    }

    /// The next command. While namespaces contend, `turn_end` limits each to one turn; see [`Turns::contention`].
    fn pop(&mut self, turn_end: Option<u64>) -> Option<Queued> {
        let arrival = |queue: &VecDeque<Queued>| queue.front().map_or(u64::MAX, |queued| queued.arrival);
        if self.holds_clients || arrival(&self.internal) < arrival(&self.operators) {
            return self.internal.pop_front();
        }
        self.operators.pop_front().or_else(|| self.tenants.pop(turn_end))
    }

    /// See [`CommandQueue::take`].
    fn take(
        &mut self,
        in_flight: usize,
        max_commands: usize,
        max_bytes: usize,
        is_saturated: bool,
    ) -> Result<Vec<Queued>, Wait> {
        self.wanted = None;
        let now = Instant::now();
        let turn_end = self.tenants.contention(now);
        // While namespaces contend, one entry is in flight at a time.
        if turn_end.is_some() && in_flight > 0 {
            return Err(Wait::Commands);
        }
        // A further entry is worth its fixed cost only with as many commands as are in flight.
        let least = in_flight.clamp(1, ENOUGH as usize);
        if self.available() < least {
            self.wanted = Some(least);
            return Err(Wait::Commands);
        }
        let work = if self.holds_clients { self.internal.len() as u64 } else { self.work };
        if turn_end.is_none() && self.gathering.waits(work, is_saturated, now) {
            self.wanted = Some(ENOUGH as usize);
            return Err(Wait::Gathering);
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < max_commands
            && bytes < max_bytes
            && let Some(next) = self.pop(turn_end)
        {
            bytes += next.bytes;
            self.work -= next.work;
            taken.push(next);
        }
        self.bytes -= bytes;
        self.gathering.taken(taken.len());
        Ok(taken)
    }
}

/// A new queue.
pub fn queue() -> (QueueSender, CommandQueue) {
    let (wake, woken) = mpsc::channel(1);
    let queue = CommandQueue { waiting: Arc::default(), woken, feeders: Vec::new(), backpressure: None };
    (QueueSender { waiting: Arc::clone(&queue.waiting), shares: Shares::new(SHARE_COMMANDS), wake }, queue)
}

fn is_internal(request: &Request) -> bool {
    matches!(request.actor, Actor::Agent(_) | Actor::Leader)
}

/// The namespace in whose turn a command is decided. `None`: it has priority.
fn tenant_of(request: &Request) -> Option<&Label> {
    match &request.actor {
        Actor::Agent(_) | Actor::Leader => None,
        Actor::Principal(caller) if matches!(caller.role, Role::Admin | Role::Operator) => {
            request.command.tenant().filter(|_| request.command.is_new_work())
        }
        Actor::Principal(caller) => request.command.tenant().or(caller.namespace.as_ref()),
        Actor::Client(_) | Actor::Authenticated(_) => request.command.tenant(),
    }
}

impl QueueSender {
    /// Queues a command and returns a receiver for its response. With a `term`, only that term's decider decides it.
    ///
    /// # Errors
    /// [`Full`], at once.
    pub fn push(
        &self,
        request: impl Into<Arc<Request>>,
        deadline: Instant,
        term: Option<Term>,
    ) -> Result<oneshot::Receiver<Answer>, Full> {
        let request = request.into();
        let bytes = weight_of(&request);
        let is_new_work = request.command.is_new_work();
        let mut max_commands = MAX_QUEUED_COMMANDS;
        let mut max_bytes = MAX_QUEUED_BYTES;
        if is_new_work {
            max_commands = MAX_QUEUED_NEW_WORK;
            max_bytes -= max_bytes / RESERVE_DIVISOR;
        }
        let user = request.actor.principal().filter(|principal| principal.role == Role::User);
        if user.is_some() {
            // Even users' terminates stop below the limit for new work, which leaves capacity for operators.
            max_commands -= max_commands / 4;
            max_bytes -= max_bytes / 4;
        }
        let namespace =
            user.and_then(|user| user.namespace.as_ref()).filter(|_| !request.command.is_release());
        let share = namespace.map(|namespace| self.shares.take(namespace, bytes).ok_or(Full)).transpose()?;
        let tenant = tenant_of(&request).cloned();
        let work = work_of(&request.command, bytes);
        let (reply, response) = oneshot::channel();
        let trace = Span::current().context();
        let is_internal = is_internal(&request);

        let mut waiting = self.waiting.lock();
        // Commands that are held back must not crowd out the reports that end their wait.
        let ahead = if is_internal { waiting.internal.len() } else { waiting.len() };
        let fits = |max_commands, max_bytes| ahead < max_commands && waiting.bytes + bytes <= max_bytes;
        let fits_reserve = |tenant| {
            waiting.tenants.backlog(tenant) < QUIET_BACKLOG as u64
                && fits(
                    MAX_QUEUED_NEW_WORK + QUIET_RESERVE,
                    MAX_QUEUED_BYTES - MAX_QUEUED_BYTES / RESERVE_DIVISOR / 2,
                )
        };
        if self.wake.is_closed()
            || !(fits(max_commands, max_bytes) || tenant.as_ref().is_some_and(fits_reserve))
        {
            return Err(Full);
        }
        waiting.bytes += bytes;
        waiting.work += work;
        waiting.arrivals += 1;
        let arrival = waiting.arrivals;
        let queued = Queued { request, deadline, term, reply, trace, bytes, work, arrival, _share: share };
        match tenant {
            Some(tenant) => waiting.tenants.push(tenant, queued, work, is_new_work, Instant::now()),
            None if is_internal => waiting.internal.push_back(queued),
            None => waiting.operators.push_back(queued),
        }
        if waiting.wanted.is_some_and(|wanted| waiting.available() >= wanted) {
            waiting.wanted = None;
            drop(waiting);
            // A full channel wakes the decider too.
            let _ = self.wake.try_send(());
        }
        Ok(response)
    }

    /// How many commands wait.
    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Whether no command waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl CommandQueue {
    /// Lets commands gather into larger entries while the threads of `runtime` are saturated.
    #[must_use]
    pub fn fed_by(mut self, runtime: &Handle) -> Self {
        self.feeders.push(runtime.metrics());
        self
    }

    /// Holds clients' commands back while `runtime`, which serves the agents, is behind with the work of earlier ones.
    #[must_use]
    pub fn paced_by(mut self, runtime: &Handle) -> Self {
        self.backpressure = Some(Backpressure::new(runtime.clone()));
        self
    }

    /// Waits for the commands of the next entry, and takes them up to the limits. None: all senders are gone.
    ///
    /// An entry costs each node about the same regardless of size, so an additional one must carry as many commands as
    /// are `in_flight`, up to [`ENOUGH`]. The caller starts a new wait when that number changes.
    pub(super) async fn take(
        &mut self,
        in_flight: usize,
        max_commands: usize,
        max_bytes: usize,
    ) -> Option<Vec<Queued>> {
        let taken = self.take_with(true, in_flight, max_commands, max_bytes).await?;
        if let Some(backpressure) = &mut self.backpressure {
            let of_clients = taken.iter().filter(|queued| !is_internal(&queued.request));
            backpressure.admit(of_clients.map(|queued| queued.work).sum());
        }
        Some(taken)
    }

    async fn take_with(
        &mut self,
        is_paced: bool,
        in_flight: usize,
        max_commands: usize,
        max_bytes: usize,
    ) -> Option<Vec<Queued>> {
        // Under load this never waits for a command, so it must yield to other tasks here.
        tokio::task::coop::consume_budget().await;
        loop {
            let is_saturated = self.feeders.iter().any(is_saturated);
            let closed =
                self.backpressure.as_mut().and_then(|gate| (is_paced && gate.check_closed()).then_some(gate));
            let taken = {
                let mut waiting = self.waiting.lock();
                waiting.holds_clients = closed.is_some();
                waiting.take(in_flight, max_commands, max_bytes, is_saturated)
            };
            match taken {
                Ok(taken) => return Some(taken),
                Err(Wait::Commands) => tokio::select! {
                    biased;
                    Some(()) = OptionFuture::from(closed.map(Backpressure::opened)) => {}
                    woken = self.woken.recv() => woken?,
                },
                Err(Wait::Gathering) => timeout(RECHECK, self.woken.recv()).await.unwrap_or(Some(()))?,
            }
        }
    }

    /// Notes how long an entry took to commit, and each unit of its work to decide.
    pub(super) fn record_timing(&self, commit: Duration, decision: Duration) {
        self.waiting.lock().tenants.record_timing(commit, decision);
    }

    /// While this node does not lead: responds to every command with `why`, until cancelled from outside.
    pub async fn refuse_all(&mut self, why: &str) {
        while let Some(commands) = self.take_with(false, 0, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES).await {
            for command in commands {
                command.give_up(why);
            }
        }
    }
}

impl Drop for CommandQueue {
    /// Drops the waiting commands, so that their callers stop waiting.
    fn drop(&mut self) {
        self.woken.close();
        *self.waiting.lock() = Waiting::default();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use sandkeeper_statemachine::{Command, SandboxName, SandboxRef, Target};
    use test_lives::world::{create_request, principal};

    use super::*;
    use crate::decider::backpressure::WINDOW;

    fn terminate() -> Command {
        let web = SandboxName { namespace: "a".parse().unwrap(), name: "web".parse().unwrap() };
        let target = Target { sandbox: SandboxRef::Name(web), expected_revision: None };
        Command::TerminateSandbox { target, grace: None }
    }

    #[tokio::test]
    async fn users_leave_room_for_each_other_and_for_operators() {
        let (sender, mut queue) = queue();
        let fill = |role, namespace: &str, command: Option<Command>| {
            let actor = Actor::Principal(principal(role, namespace).into());
            let create = create_in(namespace, actor);
            let request = Arc::new(Request { command: command.unwrap_or(create.command), ..create });
            std::iter::from_fn(|| sender.push(Arc::clone(&request), Instant::now(), None).ok()).count()
        };
        assert_eq!(fill(Role::User, "a", None), SHARE_COMMANDS);
        assert_eq!(fill(Role::User, "b", None), SHARE_COMMANDS);
        assert_eq!(fill(Role::User, "c", None), 1_280);
        assert_eq!(fill(Role::User, "a", Some(Command::Housekeeping)), 0);
        assert_eq!(fill(Role::User, "a", Some(terminate())), 768);
        assert_eq!(fill(Role::Operator, "a", None), 1_024);
        queue.take(0, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES).await.unwrap();
        assert_eq!(fill(Role::User, "a", None), SHARE_COMMANDS);
    }

    fn create_in(namespace: &str, actor: Actor) -> Request {
        create_request(actor, "web", |create| create.spec.name.namespace = namespace.parse().unwrap())
    }

    fn client() -> Actor {
        Actor::Client("test".into())
    }

    /// Returns how many of `count` copies are accepted.
    fn push(sender: &QueueSender, request: &Request, count: usize) -> usize {
        let request = Arc::new(request.clone());
        (0..count).flat_map(|_| sender.push(Arc::clone(&request), Instant::now(), None)).count()
    }

    fn take(queue: &mut CommandQueue, in_flight: usize) -> Vec<Request> {
        let taken = queue.take(in_flight, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES).now_or_never();
        taken.flatten().into_iter().flatten().map(|queued| (*queued.request).clone()).collect()
    }

    #[tokio::test]
    async fn agents_and_operators_overtake_creates() {
        let (sender, mut queue) = queue();
        let operator = Actor::Principal(principal(Role::Operator, "a").into());
        push(&sender, &create_in("a", operator.clone()), 100);
        let first = [
            (Actor::Agent("x".parse().unwrap()), Command::Housekeeping),
            (client(), Command::UncordonAgent("x".parse().unwrap())),
            (Actor::Leader, Command::Housekeeping),
            (operator, terminate()),
        ]
        .map(|(actor, command)| Request { actor, id: None, command });
        for request in &first {
            push(&sender, request, 1);
        }
        let taken = take(&mut queue, 0);
        assert_eq!((&taken[..4], taken.len()), (&first[..], 104));
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_namespace_waits_for_one_entry_and_not_for_more_batches() {
        let (sender, mut queue) = queue();
        let Command::CreateSandbox(one) = create_in("a", client()).command else { panic!("not a create") };
        let batch = Request { actor: client(), id: None, command: Command::CreateSandboxes(vec![*one; 100]) };
        let quiet = create_in("b", client());
        push(&sender, &batch, 10);
        push(&sender, &quiet, 1);
        assert_eq!(take(&mut queue, 0), [batch.clone(), quiet.clone()]);
        push(&sender, &quiet, 1);
        assert_eq!(take(&mut queue, 2), []);
        assert_eq!(take(&mut queue, 0), [quiet]);
        assert_eq!(take(&mut queue, 0), [batch]);
    }

    #[tokio::test(start_paused = true)]
    async fn commands_gather_for_a_bounded_time_unless_a_quiet_namespace_waits() {
        // The test's own thread is working whenever the queue checks it.
        let (sender, queue) = queue();
        let mut queue = queue.fed_by(&Handle::current());
        let create = create_in("a", client());
        for (pushed, taken) in [(1, 1), (200, 200), (255, 0), (1, 256), (3, 0)] {
            push(&sender, &create, pushed);
            assert_eq!(take(&mut queue, 0).len(), taken);
        }
        assert_eq!(queue.take(0, 100, MAX_QUEUED_BYTES).await.unwrap().len(), 3);
        let quiet = create_in("b", client());
        push(&sender, &quiet, 1);
        assert_eq!(take(&mut queue, 0), [quiet]);
    }

    #[test]
    fn clients_wait_for_a_runtime_that_is_behind_and_agents_do_not() {
        // Its tasks run only within `block_on`.
        let behind = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (sender, queue) = queue();
        let mut queue = queue.paced_by(behind.handle());
        let create = create_in("a", client());
        for _ in 0..2 {
            push(&sender, &create, WINDOW as usize);
            assert_eq!(take(&mut queue, 0).len(), WINDOW as usize);
        }
        let operator = Actor::Principal(principal(Role::Operator, "a").into());
        let of_operator = Request { actor: operator, id: None, command: terminate() };
        let of_agent =
            Request { actor: Actor::Agent("x".parse().unwrap()), id: None, command: Command::Housekeeping };
        for request in [&create, &of_operator, &of_agent] {
            push(&sender, request, 1);
        }
        assert_eq!(take(&mut queue, 0), [of_agent]);
        assert_eq!(take(&mut queue, 0), []);
        let taken = behind.block_on(queue.take(0, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES)).unwrap();
        assert!(taken.iter().map(|queued| &*queued.request).eq([&of_operator, &create]));
    }

    #[test]
    fn a_deposed_leader_refuses_commands_that_are_held_back() {
        let behind = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (sender, queue) = queue();
        let mut queue = queue.paced_by(behind.handle());
        for _ in 0..3 {
            push(&sender, &create_in("a", client()), WINDOW as usize);
            take(&mut queue, 0);
        }
        assert_eq!(sender.len(), WINDOW as usize);
        assert_eq!(queue.refuse_all("deposed").now_or_never(), None);
        assert!(sender.is_empty());
    }

    #[tokio::test]
    async fn a_full_queue_rejects_the_flood_and_not_a_quiet_namespace() {
        let (sender, _queue) = queue();
        assert_eq!(push(&sender, &create_in("a", client()), MAX_QUEUED_COMMANDS), MAX_QUEUED_NEW_WORK);
        let user = Actor::Principal(principal(Role::User, "b").into());
        assert_eq!(push(&sender, &create_in("b", user), 100), QUIET_BACKLOG);
        for number in 0..100 {
            push(&sender, &create_in(&format!("n{number}"), client()), 100);
        }
        let own = Request { actor: Actor::Leader, id: None, command: Command::Housekeeping };
        assert_eq!(push(&sender, &own, 2 * MAX_QUEUED_COMMANDS), MAX_QUEUED_COMMANDS);
    }

    #[tokio::test]
    async fn a_dropped_queue_fails_its_commands() {
        let (sender, queue) = queue();
        let response = sender.push(create_in("a", client()), Instant::now(), None).unwrap();
        drop(queue);
        assert!(response.await.is_err());
        assert_eq!(push(&sender, &create_in("a", client()), 1), 0);
    }
}
