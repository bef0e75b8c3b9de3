//! A mock agent that obeys commands and replays stale messages: reports of old generations and removed sandboxes, and
//! old inventories. None of them may mislead the state.
//!
//! It never reports a generation that it did not have, and never acknowledges a command that it has not processed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sandkeeper_client::v1::agent_message::Body as Up;
use sandkeeper_client::v1::server_message::Body as Down;
use sandkeeper_client::v1::{self, SandboxState};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::LIES;
use super::caller::Stage;
use crate::Api;
use crate::chaos::oracle::Oracle;

/// Its name.
pub const LIAR: &str = "liar";
const SLOTS: u64 = 24;
const HEARTBEAT: Duration = Duration::from_millis(500);
/// The shortest interval between stale messages.
const LIE: Duration = Duration::from_millis(150);
/// The pause before redialling a node.
const PAUSE: Duration = Duration::from_millis(200);
/// The timeout for opening a session.
const OPENING: Duration = Duration::from_secs(3);
/// How many items it keeps for replay.
const REMEMBERED: usize = 64;
/// The capacity of the send queue to a node.
const OUTBOX: usize = 1_024;

/// Its true state.
#[derive(Debug, Default)]
struct Table {
    /// The highest term of any command received.
    term: u64,
    live: BTreeMap<String, u64>,
    /// Generations that it has terminated.
    ended: VecDeque<(String, u64)>,
    /// Generations that it falsely reported as present.
    lied: BTreeSet<(String, u64)>,
}

/// The agent.
struct Liar {
    ledger_id: String,
    table: Mutex<Table>,
    /// The interval between stale messages.
    lie_every: Duration,
    oracle: Arc<Oracle>,
}

/// Runs the mock agent until dropped. It replays stale messages until the work ends.
pub(super) async fn play(
    apis: Vec<Api>,
    seed: u64,
    oracle: Arc<Oracle>,
    stage: watch::Receiver<Stage>,
    extra_pause: Duration,
) {
    let ledger_id = uuid::Uuid::new_v4().to_string();
    let liar = Arc::new(Liar { ledger_id, table: Mutex::default(), lie_every: LIE + extra_pause, oracle });
    let mut sessions = JoinSet::new();
    for (node, api) in apis.into_iter().enumerate() {
        let (liar, stage) = (Arc::clone(&liar), stage.clone());
        sessions.spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed.wrapping_add(node as u64));
            for number in 1..=u64::MAX {
                Session::run(&liar, &api, number, &mut rng, &stage).await;
                sleep(PAUSE).await;
            }
        });
    }
    while sessions.join_next().await.is_some() {}
}

impl Liar {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    fn hello(&self, session: u64) -> v1::Hello {
        v1::Hello {
            agent_id: LIAR.to_owned(),
            incarnation: Some(v1::Incarnation { ledger_id: self.ledger_id.clone(), start: 1 }),
            capacity: Some(v1::Capacity {
                slots: SLOTS,
                cpu_millis: 64_000,
                memory_bytes: 64 << 30,
                disk_bytes: 0,
            }),
            pool: LIES.to_owned(),
            runtime: "simulated".to_owned(),
            version: sandkeeper_proto::PRODUCT_VERSION.to_owned(),
            session,
            host: "127.0.0.1".to_owned(),
            term: self.table().term,
            ..v1::Hello::default()
        }
    }

    /// Executes a command, and returns the reports. `None` if it ignores the message.
    fn obey(&self, message: &v1::ServerMessage) -> Option<Vec<v1::SandboxReport>> {
        let mut table = self.table();
        if message.term < table.term || message.sequence == 0 {
            return None;
        }
        table.term = message.term;
        match message.body.as_ref()? {
            Down::Create(create) => {
                let known = table.live.get(&create.sandbox_id).copied().unwrap_or(0);
                if create.generation > known {
                    if known > 0 {
                        self.end(&mut table, &create.sandbox_id, known);
                    }
                    self.oracle.lives(&create.sandbox_id, create.generation, true);
                    table.live.insert(create.sandbox_id.clone(), create.generation);
                }
                Some(vec![table.report(&create.sandbox_id, create.generation)])
            }
            Down::Terminate(end) => {
                if let Some(known) =
                    table.live.get(&end.sandbox_id).copied().filter(|known| *known <= end.generation)
                {
                    self.end(&mut table, &end.sandbox_id, known);
                }
                Some(vec![table.report(&end.sandbox_id, end.generation)])
            }
            Down::Update(update) => Some(vec![table.report(&update.sandbox_id, update.generation)]),
            _ => None,
        }
    }

    fn end(&self, table: &mut Table, id: &str, generation: u64) {
        table.live.remove(id);
        // This precedes any report.
        self.oracle.lives(id, generation, false);
        table.ended.push_back((id.to_owned(), generation));
        if table.ended.len() > REMEMBERED {
            table.ended.pop_front();
        }
    }
}

impl Table {
    fn report(&self, id: &str, generation: u64) -> v1::SandboxReport {
        let here = self.live.get(id) == Some(&generation);
        report(id, generation, if here { SandboxState::Running } else { SandboxState::Absent })
    }

    fn all(&self) -> Vec<v1::SandboxReport> {
        self.live.iter().map(|(id, generation)| report(id, *generation, SandboxState::Running)).collect()
    }
}

fn report(id: &str, generation: u64, state: SandboxState) -> v1::SandboxReport {
    v1::SandboxReport {
        sandbox_id: id.to_owned(),
        generation,
        state: state.into(),
        origin: v1::SandboxOrigin::Ours.into(),
        ..v1::SandboxReport::default()
    }
}

/// One session with one node.
struct Session<'a> {
    liar: &'a Liar,
    rng: &'a mut StdRng,
    outbox: mpsc::Sender<v1::AgentMessage>,
    processed: u64,
    /// Inventories sent in this session.
    given: VecDeque<v1::Inventory>,
}

impl Session<'_> {
    async fn run(liar: &Liar, api: &Api, number: u64, rng: &mut StdRng, stage: &watch::Receiver<Stage>) {
        let (outbox, queue) = mpsc::channel(OUTBOX);
        let mut session = Session { liar, rng, outbox, processed: 0, given: VecDeque::new() };
        session.say(Up::Hello(liar.hello(number))).await;
        let raw = api.raw();
        let mut agents = raw.agents();
        let Ok(Ok(answer)) = timeout(OPENING, agents.connect(ReceiverStream::new(queue))).await else {
            return;
        };
        session.go_on(answer.into_inner(), stage).await;
    }

    /// A node that stops reading will end the session.
    async fn say(&self, body: Up) {
        let _ = self.outbox.send(v1::AgentMessage { body: Some(body) }).await;
    }

    async fn go_on(&mut self, mut inbound: Streaming<v1::ServerMessage>, stage: &watch::Receiver<Stage>) {
        let (mut pulse, mut lie) = (interval(HEARTBEAT), interval(self.liar.lie_every));
        let (mut beats, mut honest) = (0, false);
        loop {
            tokio::select! {
                message = inbound.message() => {
                    let Ok(Some(message)) = message else { return };
                    if matches!(message.body, Some(Down::Goodbye(_))) {
                        return;
                    }
                    self.hear(&message).await;
                }
                _ = pulse.tick() => {
                    beats += 1;
                    self.say(Up::Heartbeat(v1::Heartbeat { number: beats, ..v1::Heartbeat::default() })).await;
                }
                _ = lie.tick(), if !honest => {
                    if *stage.borrow() == Stage::Work {
                        self.lie().await;
                    } else {
                        honest = true;
                        self.take_back().await;
                    }
                }
            }
        }
    }

    async fn hear(&mut self, message: &v1::ServerMessage) {
        if let Some(Down::InventoryRequest(_)) = message.body {
            let (term, sandboxes) = {
                let mut table = self.liar.table();
                if message.term < table.term {
                    return;
                }
                table.term = message.term;
                (table.term, table.all())
            };
            self.processed = message.sequence;
            let inventory =
                v1::Inventory { term, processed_sequence: self.processed, sandboxes, last: true, part: 0 };
            self.given.push_back(inventory.clone());
            if self.given.len() > REMEMBERED {
                self.given.pop_front();
            }
            return self.say(Up::Inventory(inventory)).await;
        }
        let Some(reports) = self.liar.obey(message) else { return };
        self.processed = message.sequence;
        self.report(reports, self.processed).await;
    }

    async fn report(&self, reports: Vec<v1::SandboxReport>, processed_sequence: u64) {
        let term = self.liar.table().term;
        self.say(Up::Reports(v1::SandboxReports { term, processed_sequence, reports })).await;
    }

    /// Replays a stale message.
    async fn lie(&mut self) {
        if self.rng.random_bool(0.2)
            && let Some(old) = self.given.iter().collect::<Vec<_>>().choose(self.rng)
        {
            let old = (**old).clone();
            self.will_lie(&old.sandboxes);
            return self.say(Up::Inventory(old)).await;
        }
        let ended: Vec<_> = self.liar.table().ended.iter().cloned().collect();
        let Some((id, generation)) = ended.choose(self.rng) else { return };
        let states =
            [SandboxState::Running, SandboxState::Exited, SandboxState::Failed, SandboxState::Absent];
        let Some(state) = states.choose(self.rng) else { return };
        let late = v1::SandboxReport { reason: "a lie".to_owned(), ..report(id, *generation, *state) };
        let late = vec![late];
        self.will_lie(&late);
        self.report(late, 0).await;
    }

    /// Records generations that are falsely reported as present.
    fn will_lie(&self, reports: &[v1::SandboxReport]) {
        let mut table = self.liar.table();
        for report in reports {
            if table.live.get(&report.sandbox_id) != Some(&report.generation) {
                table.lied.insert((report.sandbox_id.clone(), report.generation));
            }
        }
    }

    /// Reports the falsely reported generations as absent.
    async fn take_back(&mut self) {
        let lied: Vec<_> = self.liar.table().lied.iter().cloned().collect();
        let truth =
            lied.iter().map(|(id, generation)| report(id, *generation, SandboxState::Absent)).collect();
        self.report(truth, self.processed).await;
    }
}
