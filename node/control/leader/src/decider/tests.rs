//! Tests the decider against a scripted consensus.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sandkeeper_statemachine::{
    Actor, AgentSpec, CallerId, Capacity, Command, CreateSandbox, Entry, Expiry, FailurePolicy, Incarnation,
    Label, Outcome, Rejection, Request, SandboxName, SandboxRef, SandboxSpec, SharedSpec, State, Target,
    Timestamp,
};
use test_wait::eventually;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::*;

const TERM: u64 = 3;

type Confirmation = oneshot::Sender<Result<(), Undecided>>;
type Proposal = (Arc<Entry>, oneshot::Sender<Result<Applied, Undecided>>);

/// Holds proposals and confirmations until the test answers them.
#[derive(Default)]
struct Scripted {
    proposals: Mutex<VecDeque<Proposal>>,
    confirmations: Mutex<VecDeque<Confirmation>>,
    applied: Mutex<Option<State>>,
}

impl Consensus for Scripted {
    fn propose(&self, term: u64, entry: EntryData) -> BoxFuture<'_, Result<Fate, Undecided>> {
        assert_eq!(term, TERM);
        let (response, fate) = oneshot::channel();
        self.proposals.lock().push_back((entry.entry().unwrap(), response));
        let fate = fate.map(|fate| fate.unwrap_or_else(|_| Err(Undecided("gone".into()))));
        async move { Ok(fate.boxed()) }.boxed()
    }

    fn confirm(&self, term: u64) -> BoxFuture<'static, Result<(), Undecided>> {
        assert_eq!(term, TERM);
        let (response, confirmed) = oneshot::channel();
        self.confirmations.lock().push_back(response);
        async move { confirmed.await.unwrap_or_else(|_| Err(Undecided("gone".into()))) }.boxed()
    }

    fn applied(&self) -> Option<State> {
        self.applied.lock().clone()
    }
}

struct Bench {
    consensus: Arc<Scripted>,
    queue: QueueSender,
    stop: CancellationToken,
    decider: JoinHandle<()>,
}

impl Bench {
    /// A decider on a state with one agent of `slots` slots.
    fn new(slots: u64) -> Self {
        Self::with_low_water(slots, 0)
    }

    /// The same, on a node whose disk is low if less than this is free.
    fn with_low_water(slots: u64, low_water: u64) -> Self {
        Self::on(fleet(slots), low_water)
    }

    fn on(state: State, low_water: u64) -> Self {
        let directory = std::env::temp_dir();
        let disk = DiskSpace::open("n1", &directory, Some(low_water)).unwrap();
        let consensus = Arc::new(Scripted::default());
        let (queue, mut receiver) = queue();
        let stop = CancellationToken::new();
        let (for_decider, for_stop) = (Arc::clone(&consensus), stop.clone());
        let decider = tokio::spawn(async move {
            let around = DeciderContext {
                knowledge: LeaderKnowledge::default(),
                metrics: Arc::new(Metrics::new()),
                clocks: Clocks::default(),
                disk,
                cluster_version: 1,
                secured: false,
            };
            Box::pin(run(TERM, state, &mut receiver, for_decider, around, for_stop)).await;
        });
        Self { consensus, queue, stop, decider }
    }

    fn push(&self, request: Request) -> oneshot::Receiver<Answer> {
        self.queue.push(request, Instant::now() + Duration::from_secs(3600), None).unwrap()
    }

    async fn proposal(&self) -> Proposal {
        eventually("a proposal", async || self.consensus.proposals.lock().pop_front()).await
    }

    async fn confirmation(&self) -> Confirmation {
        eventually("a confirmation", async || self.consensus.confirmations.lock().pop_front()).await
    }
}

fn fleet(slots: u64) -> State {
    let mut draft = Draft::new(State::new(), Timestamp(1));
    let capacity = Capacity { slots, cpu_millis: 1_000, memory_bytes: 1 << 30 };
    let agent =
        AgentSpec::new("a".parse().unwrap(), Incarnation { ledger: Uuid::from_u128(1), start: 1 }, capacity);
    let mut around = LeaderKnowledge::default().decision_context();
    for command in [
        Command::CreateCluster { cluster_id: Uuid::from_u128(7), cluster_version: 1 },
        Command::RegisterAgent(Box::new(agent)),
    ] {
        draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut around).unwrap();
    }
    draft.seal(1).1
}

fn create(name: &str, request_id: &str) -> Request {
    let name = SandboxName { namespace: Label::default_name(), name: name.parse().unwrap() };
    let template = SharedSpec { command: vec!["true".into()], ..SharedSpec::default() };
    let spec = SandboxSpec::new(name, template, request_id.parse().unwrap());
    let create = CreateSandbox {
        volumes: None,
        from_template: None,
        spec,
        labels: sandkeeper_statemachine::TextMap::new(),
        expiry: None,
        failure_policy: FailurePolicy::Manual,
        recovery_timeout_seconds: 60,
        wait: None,
        queue: None,
    };
    Request {
        actor: Actor::Client("test".into()),
        id: Some(CallerId { id: request_id.parse().unwrap(), retention: 60_000_000_000 }),
        command: Command::CreateSandbox(Box::new(create)),
    }
}

fn done(entry: &Entry) -> Applied {
    Applied::Done { revision: entry.last_revision() }
}

#[tokio::test]
async fn a_create_is_answered_when_its_entry_is_applied_and_not_before() {
    let bench = Bench::new(4);
    let mut response = bench.push(create("web", "r1"));
    let (entry, fate) = bench.proposal().await;
    assert!(response.try_recv().is_err(), "nothing is acknowledged before it is applied");
    fate.send(Ok(done(&entry))).unwrap();
    let outcome = response.await.unwrap().unwrap().unwrap();
    assert!(matches!(outcome, Outcome::Sandbox { duplicate: false, .. }));
    bench.stop.cancel();
    bench.decider.await.unwrap();
}

#[tokio::test]
async fn commands_that_wait_share_an_entry_and_the_next_is_decided_while_it_commits() {
    let bench = Bench::new(4);
    let first = bench.push(create("a", "r1"));
    let (entry, fate) = bench.proposal().await;
    let rest: Vec<_> = ["b", "c"].iter().map(|name| bench.push(create(name, name))).collect();
    let (next, next_fate) = bench.proposal().await;
    assert_eq!(next.base_revision, entry.last_revision(), "it is decided on what the one in flight leaves");
    assert_eq!(next.events.len(), 4, "two creates, each with its allocation");
    fate.send(Ok(done(&entry))).unwrap();
    next_fate.send(Ok(done(&next))).unwrap();
    assert!(first.await.unwrap().unwrap().is_ok());
    for response in rest {
        assert!(response.await.unwrap().unwrap().is_ok());
    }
}

#[tokio::test]
async fn an_extra_entry_needs_as_many_commands_as_are_in_flight() {
    let bench = Bench::new(8);
    let mut responses = vec![bench.push(create("a", "a"))];
    let (first, first_fate) = bench.proposal().await;
    responses.extend(["b", "c", "d"].map(|name| bench.push(create(name, name))));
    let (second, second_fate) = bench.proposal().await;
    assert_eq!(second.events.len(), 6);
    responses.push(bench.push(create("e", "e")));
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(bench.consensus.proposals.lock().is_empty(), "one command does not go alone beside four");
    first_fate.send(Ok(done(&first))).unwrap();
    second_fate.send(Ok(done(&second))).unwrap();
    let (third, third_fate) = bench.proposal().await;
    third_fate.send(Ok(done(&third))).unwrap();
    for response in responses {
        assert!(response.await.unwrap().unwrap().is_ok());
    }
}

/// Batch 1 creates `web`, is in flight, and is lost with its leader; batch 2 has already refused another `web`.
#[tokio::test]
async fn a_refusal_that_depends_on_a_lost_entry_is_never_returned() {
    let bench = Bench::new(4);
    let first = bench.push(create("web", "r1"));
    let (_, fate) = bench.proposal().await;
    let mut second = bench.push(create("web", "r2"));
    let confirmation = bench.confirmation().await;
    // Even with a quorum's confirmation, the refusal depends on a lost entry.
    confirmation.send(Ok(())).unwrap();
    tokio::task::yield_now().await;
    assert!(second.try_recv().is_err(), "a refusal waits for the entry that it rests on");
    fate.send(Err(Undecided("lost".into()))).unwrap();
    assert!(first.await.unwrap().is_err());
    assert!(second.await.unwrap().is_err(), "nobody is told that the name is taken");
    bench.decider.await.unwrap();
}

#[tokio::test]
async fn a_skipped_entry_stops_the_decider_and_fails_later_batches() {
    let bench = Bench::new(4);
    let first = bench.push(create("a", "r1"));
    let (_, fate) = bench.proposal().await;
    let second = bench.push(create("b", "r2"));
    let (next, next_fate) = bench.proposal().await;
    fate.send(Ok(Applied::Skipped { revision: 9 })).unwrap();
    next_fate.send(Ok(Applied::Skipped { revision: 9 })).unwrap();
    assert!(first.await.unwrap().is_err());
    assert!(second.await.unwrap().is_err());
    assert!(next.base_revision > 0);
    bench.decider.await.unwrap();
}

#[tokio::test]
async fn a_deposed_leader_does_not_report_a_taken_name() {
    let bench = Bench::new(4);
    let first = bench.push(create("web", "r1"));
    let (entry, fate) = bench.proposal().await;
    fate.send(Ok(done(&entry))).unwrap();
    assert!(first.await.unwrap().unwrap().is_ok());
    let second = bench.push(create("web", "r2"));
    let confirmation = bench.confirmation().await;
    confirmation.send(Err(Undecided("this node is not the leader".into()))).unwrap();
    assert!(second.await.unwrap().is_err());
}

#[tokio::test]
async fn a_confirmed_leader_refuses_and_repeats_its_first_answer() {
    let bench = Bench::new(1);
    let first = bench.push(create("web", "r1"));
    let (entry, fate) = bench.proposal().await;
    fate.send(Ok(done(&entry))).unwrap();
    let Outcome::Sandbox { sandbox, .. } = first.await.unwrap().unwrap().unwrap() else {
        panic!("no sandbox")
    };
    let responses =
        [bench.push(create("web", "r1")), bench.push(create("web", "r2")), bench.push(create("db", "r3"))];
    let confirmed = tokio::spawn({
        let consensus = Arc::clone(&bench.consensus);
        async move {
            loop {
                let confirmation = consensus.confirmations.lock().pop_front();
                if let Some(confirmation) = confirmation {
                    confirmation.send(Ok(())).unwrap();
                }
                tokio::task::yield_now().await;
            }
        }
    });
    let [again, taken, full] = responses;
    let again = again.await.unwrap().unwrap().unwrap();
    assert!(
        matches!(again, Outcome::Sandbox { sandbox: same, duplicate: true, .. } if same.id == sandbox.id)
    );
    assert!(matches!(taken.await.unwrap().unwrap(), Err(Refusal::Rejected(Rejection::NameTaken { .. }))));
    assert!(matches!(full.await.unwrap().unwrap(), Err(Refusal::Rejected(Rejection::NoCapacity(_)))));
    confirmed.abort();
}

#[tokio::test(start_paused = true)]
async fn a_command_past_its_deadline_is_dropped_undecided() {
    let bench = Bench::new(4);
    let response = bench.queue.push(create("web", "r1"), Instant::now(), None).unwrap();
    assert!(response.await.unwrap().is_err());
    assert!(bench.consensus.proposals.lock().is_empty());
}

/// A leader that was paused and replaced, or re-elected later, may have seen agent silence that its own stall caused.
/// That observation is valid only in its term.
#[tokio::test]
async fn an_observation_from_another_term_is_not_decided() {
    let bench = Bench::new(4);
    let deadline = Instant::now() + Duration::from_secs(3600);
    let incarnation = Incarnation { ledger: Uuid::from_u128(1), start: 1 };
    let command = Command::LoseAgent { agent: "a".parse().unwrap(), incarnation };
    let request = Request { actor: Actor::Leader, id: None, command };
    let stale = bench.queue.push(request.clone(), deadline, Some(TERM - 1)).unwrap();
    assert!(stale.await.unwrap().is_err());
    assert!(bench.consensus.proposals.lock().is_empty());
    let own = bench.queue.push(request, deadline, Some(TERM)).unwrap();
    let (entry, fate) = bench.proposal().await;
    fate.send(Ok(done(&entry))).unwrap();
    assert!(own.await.unwrap().unwrap().is_ok());
}

/// A deposed leader's entries in flight may stay unresolved for a long time.
#[tokio::test]
async fn a_stopping_decider_refuses_new_commands_at_once() {
    let bench = Bench::new(4);
    let first = bench.push(create("a", "r1"));
    let (entry, fate) = bench.proposal().await;
    bench.stop.cancel();
    let late = bench.push(create("b", "r2"));
    assert!(late.await.unwrap().is_err(), "it may go to the next leader");
    fate.send(Ok(done(&entry))).unwrap();
    assert!(first.await.unwrap().unwrap().is_ok(), "what was in flight is answered truly");
}

#[tokio::test]
async fn the_queue_is_bounded_by_commands_and_by_bytes() {
    let deadline = Instant::now() + Duration::from_secs(60);
    let (sender, _receiver) = queue();
    let fill = |request: &Request| {
        (0..=MAX_QUEUED_COMMANDS).flat_map(|_| sender.push(request.clone(), deadline, None)).count()
    };
    let housekeeping = |actor| Request { actor, id: None, command: Command::Housekeeping };
    assert_eq!(
        fill(&create("a", "r")),
        MAX_QUEUED_COMMANDS / 8 * 7,
        "new work leaves room for what makes room"
    );
    assert_eq!(fill(&housekeeping(Actor::Client("test".into()))), MAX_QUEUED_COMMANDS / 8);
    assert_eq!(fill(&housekeeping(Actor::Leader)), MAX_QUEUED_COMMANDS);

    let (sender, _receiver) = queue();
    let mut large = create("a", "r");
    if let Command::CreateSandbox(create) = &mut large.command {
        create.spec.template_mut().command = vec!["x".repeat(1024 * 1024)];
    }
    let pushed = (0..32).flat_map(|_| sender.push(large.clone(), deadline, None)).count();
    assert_eq!(pushed, 13, "fourteen and their envelopes are more than 7/8 of {MAX_QUEUED_BYTES} bytes");
}

/// Duplicates and invalid commands get their usual responses, and terminations proceed. Only new work is refused for
/// lack of disk space.
#[tokio::test]
async fn a_low_disk_refuses_only_new_work() {
    let bench = Bench::with_low_water(4, u64::MAX);
    let commands = |command| Request {
        actor: Actor::Client("test".into()),
        id: Some(CallerId { id: "r9".parse().unwrap(), retention: 60_000_000_000 }),
        command,
    };
    let mut invalid = create("bad", "r2");
    if let Command::CreateSandbox(create) = &mut invalid.command {
        create.recovery_timeout_seconds = u32::MAX;
    }
    let name = SandboxName { namespace: Label::default_name(), name: "web".parse().unwrap() };
    let target = Target { sandbox: SandboxRef::Name(name), expected_revision: None };
    let new = bench.push(create("web", "r1"));
    let invalid = bench.push(invalid);
    let missing = bench.push(commands(Command::TerminateSandbox { target, grace: None }));
    let mut refusals = Vec::new();
    for mut response in [new, invalid, missing] {
        // They are decided one by one or together.
        let answered = eventually("a response", || {
            if let Some(confirmation) = bench.consensus.confirmations.lock().pop_front() {
                confirmation.send(Ok(())).unwrap();
            }
            ready(response.try_recv().ok())
        });
        refusals.push(answered.await.unwrap().unwrap_err());
    }
    assert!(matches!(&refusals[0], Refusal::DiskLow(low) if low.0[0].node == "n1"), "{refusals:?}");
    assert!(matches!(&refusals[1], Refusal::Rejected(Rejection::Invalid(_))), "{refusals:?}");
    assert!(matches!(&refusals[2], Refusal::Rejected(Rejection::SandboxNotFound(_))), "{refusals:?}");

    let agent = "a".parse().unwrap();
    let cordon = bench.push(commands(Command::CordonAgent { agent, reason: "full".into() }));
    let (entry, fate) = bench.proposal().await;
    fate.send(Ok(done(&entry))).unwrap();
    assert!(cordon.await.unwrap().unwrap().is_ok());
}

/// No command is known to panic the decider, but the state machine treats a time beyond the maximum as impossible.
fn at_the_end_of_time(state: State) -> State {
    let agent = || "a".parse().unwrap();
    let cordon = Command::CordonAgent { agent: agent(), reason: String::new() };
    [(Timestamp(1), cordon), (Timestamp(i64::MAX), Command::UncordonAgent(agent()))]
        .into_iter()
        .fold(state, |state, (time, command)| {
            decided(state, time, &Request { actor: Actor::Leader, id: None, command })
        })
}

fn decided(state: State, time: Timestamp, request: &Request) -> State {
    let mut draft = Draft::new(state, time);
    draft.decide(request, &mut LeaderKnowledge::default().decision_context()).unwrap();
    draft.seal(1).1
}

#[tokio::test]
async fn a_command_that_panics_is_refused_and_the_others_are_retried() {
    let bench = Bench::on(at_the_end_of_time(fleet(2)), 0);
    let (culprit, behind) = (bench.push(create("culprit", "r1")), bench.push(create("behind", "r2")));
    let responses = async { (culprit.await.unwrap(), behind.await.unwrap(), bench.decider.await) };
    let (culprit, behind, ended) = timeout(Duration::from_secs(10), responses).await.unwrap();
    assert_eq!(culprit, Ok(Err(Refusal::Panicked)));
    assert!(behind.is_err(), "{behind:?}");
    assert!(ended.is_ok() && bench.consensus.proposals.lock().is_empty());
}

#[tokio::test]
async fn housekeeping_that_makes_the_decider_panic_ends_it_and_not_the_node() {
    let mut expiring = create("expiring", "r1");
    if let Command::CreateSandbox(create) = &mut expiring.command {
        create.expiry = Some(Expiry::After(1));
    }
    let bench = Bench::on(at_the_end_of_time(decided(fleet(2), Timestamp(1), &expiring)), 0);
    // Until then callers are served.
    let refused = bench.push(create("expiring", "r2"));
    bench.confirmation().await.send(Ok(())).unwrap();
    assert!(matches!(refused.await.unwrap(), Ok(Err(Refusal::Rejected(_)))));
    let ended = timeout(Duration::from_secs(10), bench.decider).await.unwrap();
    assert!(ended.is_ok() && bench.consensus.proposals.lock().is_empty());
}

#[tokio::test]
async fn the_working_copy_comes_to_share_its_records_with_the_applied_state() {
    let mut draft = Draft::new(fleet(4_096), Timestamp(2));
    let mut context = LeaderKnowledge::default().decision_context();
    for name in ["b", "c", "d", "e"] {
        let capacity = Capacity { slots: 4_096, cpu_millis: 1_000, memory_bytes: 1 << 30 };
        let incarnation = Incarnation { ledger: Uuid::new_v4(), start: 1 };
        let command =
            Command::RegisterAgent(Box::new(AgentSpec::new(name.parse().unwrap(), incarnation, capacity)));
        draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut context).unwrap();
    }
    let mut applied = draft.seal(1).1;
    let bench = Bench::on(applied.clone(), 0);
    let is_shared = async |applied: &State| {
        let repeated = bench.push(create("s0", "s0"));
        bench.confirmation().await.send(Ok(())).unwrap();
        let Ok(Ok(Outcome::Sandbox { sandbox, .. })) = repeated.await.unwrap() else {
            panic!("no duplicate")
        };
        std::ptr::eq(&raw const **sandbox, &raw const **applied.sandbox(&sandbox.id).unwrap())
    };
    while applied.revision() < renewal::FEWEST_EVENTS + 100 {
        let first = applied.sandbox_count();
        if first == 1_024 {
            assert!(!is_shared(&applied).await);
        }
        let names = (first..first + 256).map(|number| format!("s{number}"));
        let _answers: Vec<_> = names.map(|name| bench.push(create(&name, &name))).collect();
        while applied.sandbox_count() < first + 256 {
            let (entry, fate) = bench.proposal().await;
            applied.apply(&entry, TERM);
            *bench.consensus.applied.lock() = Some(applied.clone());
            fate.send(Ok(done(&entry))).unwrap();
        }
    }
    assert!(is_shared(&applied).await);
}
