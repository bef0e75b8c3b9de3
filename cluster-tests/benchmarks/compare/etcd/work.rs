//! The etcd workloads that correspond to Sandkeeper's.

use std::sync::atomic::{AtomicU64, Ordering};

use etcd_client::{Compare, CompareOp, Error, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse, WatchOptions};
use futures::{StreamExt, stream};
use rand::RngExt;
use sandkeeper_client::Client;
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Target, WRITERS, Work, connections, fan_out};
use uuid::Uuid;

use super::Etcd;
use super::agents::{Agent, encode, sandbox};
use super::scheduler::{self, BATCH};
use crate::compare::args::warm_up;

/// An etcd workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdWork {
    /// Reads one of this many agents, then writes with a compare-and-swap on its revision. Retries on conflict.
    Create(u64),
    /// Creates through an elected scheduler, with up to this many creates per transaction.
    Scheduler(usize),
    /// An unconditional write of one key.
    Put,
    /// A linearizable read.
    Get,
    /// A serializable read, served from one member's local state.
    GetLocal,
    /// Watches a prefix while other clients write to it.
    Watch,
}

impl EtcdWork {
    /// A scheduler that batches creates.
    pub const BATCHING_SCHEDULER: Self = Self::Scheduler(BATCH);

    /// Runs one round, after a warm-up.
    pub async fn run(self, etcd: &Etcd, load: Load) -> anyhow::Result<Found> {
        if let Self::Scheduler(batch) = self {
            return schedule(etcd, load, batch).await;
        }
        let clients = etcd.clients(load.callers).await?;
        self.send(&clients, warm_up(load)).await?;
        self.send(&clients, load).await
    }

    async fn send(self, clients: &[etcd_client::Client], load: Load) -> anyhow::Result<Found> {
        if self == Self::Watch {
            return watches(clients, load).await;
        }
        let clients: Vec<KvClient> = clients.iter().map(etcd_client::Client::kv_client).collect();
        let agents = if let Self::Create(agents) = self { agents } else { 1 };
        for number in 0..agents {
            let agent = Agent::empty(number);
            clients[0].clone().put(agent.key.as_str(), encode(&agent), None).await?;
        }
        let (run, names) = (Uuid::new_v4().simple().to_string(), AtomicU64::new(0));
        let found = load.run(move |caller, _| {
            let client = clients[usize::from(caller) % clients.len()].clone();
            let name = format!("{run}/web-{}", names.fetch_add(1, Ordering::Relaxed));
            async move {
                let done = match self {
                    Self::Create(agents) => create(client, agents, &name).await,
                    Self::Get => get(client, None).await,
                    Self::GetLocal => get(client, Some(GetOptions::new().with_serializable())).await,
                    _ => put(client, &name).await,
                };
                done.map(|()| 1).map_err(|error| error.to_string())
            }
        });
        Ok(found.await?)
    }
}

pub(super) async fn put(mut client: KvClient, name: &str) -> Result<(), Error> {
    let value = sandbox(name, &Agent::empty(0).key);
    client.put(format!("sandboxes/{name}"), value, None).await.map(drop)
}

async fn get(mut client: KvClient, options: Option<GetOptions>) -> Result<(), Error> {
    client.get(Agent::empty(0).key, options).await.map(drop)
}

/// An agent record and its modification revision.
struct Known {
    agent: Agent,
    revision: i64,
}

async fn create(mut client: KvClient, agents: u64, name: &str) -> Result<(), Error> {
    let key = Agent::empty(rand::rng().random_range(0..agents)).key;
    // A stale read is safe because the transaction detects it.
    let read = client.get(key, Some(GetOptions::new().with_serializable())).await?;
    let mut known = read.kvs().first().and_then(known_of).ok_or_else(unreadable)?;
    loop {
        let answer = client.txn(transaction(&known, name)).await?;
        if answer.succeeded() {
            return Ok(());
        }
        // The response contains the current record.
        known = answer.op_responses().iter().find_map(known_in).ok_or_else(unreadable)?;
    }
}

fn transaction(known: &Known, name: &str) -> Txn {
    let key = known.agent.key.as_str();
    let mut agent = known.agent.clone();
    agent.allocated += 1;
    let path = format!("sandboxes/{name}");
    Txn::new()
        .when([
            Compare::mod_revision(key, CompareOp::Equal, known.revision),
            Compare::version(path.as_str(), CompareOp::Equal, 0),
        ])
        .and_then([TxnOp::put(path, sandbox(name, key), None), TxnOp::put(key, encode(&agent), None)])
        .or_else([TxnOp::get(key, None)])
}

fn known_in(answer: &TxnOpResponse) -> Option<Known> {
    match answer {
        TxnOpResponse::Get(read) => read.kvs().first().and_then(known_of),
        _ => None,
    }
}

fn known_of(pair: &etcd_client::KeyValue) -> Option<Known> {
    Some(Known { agent: serde_json::from_slice(pair.value()).ok()?, revision: pair.mod_revision() })
}

fn unreadable() -> Error {
    Error::InvalidArgs("the agent record is missing or malformed".to_owned())
}

/// Drives the scheduler with Sandkeeper's own clients.
async fn schedule(etcd: &Etcd, load: Load, batch: usize) -> anyhow::Result<Found> {
    let scheduler = scheduler::start(etcd, batch).await?;
    let client = || Client::builder().servers([scheduler.address()]).dialer(etcd.dialer.clone()).build();
    let clients = (0..connections(load.callers, 1)).map(|_| client()).collect::<Result<Vec<_>, _>>()?;
    let target = Target::new(clients, String::new()).with_plain_calls()?;
    Work::Create.run(&target, warm_up(load), DEFAULT_BATCH).await?;
    Ok(Work::Create.run(&target, load, DEFAULT_BATCH).await?)
}

/// Opens one watch per client and writes from separate clients.
async fn watches(clients: &[etcd_client::Client], load: Load) -> anyhow::Result<Found> {
    let prefix = format!("watched/{}/", Uuid::new_v4().simple());
    let mut watchers = Vec::new();
    for caller in 0..usize::from(load.callers) {
        let options = WatchOptions::new().with_prefix();
        let mut watch =
            clients[caller % clients.len()].watch_client().watch(prefix.as_str(), Some(options)).await?;
        // The first message confirms that the watch is established.
        watch.message().await?;
        let names = stream::unfold(watch, |mut watch| async move {
            let names = match watch.message().await {
                Ok(Some(answer)) => answer
                    .events()
                    .iter()
                    .filter_map(|event| Some(Ok(event.kv()?.key_str().ok()?.to_owned())))
                    .collect(),
                Ok(None) => return None,
                Err(error) => vec![Err(error.to_string())],
            };
            Some((stream::iter(names), watch))
        });
        watchers.push(names.flatten().boxed());
    }
    let writers: Vec<KvClient> = clients.iter().map(etcd_client::Client::kv_client).collect();
    let load = Load { callers: WRITERS, ..load };
    let names = AtomicU64::new(0);
    let found = fan_out(load, watchers, move |caller, stamp| {
        let mut client = writers[usize::from(caller) % writers.len()].clone();
        let name = format!("{prefix}web-{}-{stamp}", names.fetch_add(1, Ordering::Relaxed));
        async move {
            let value = sandbox(&name, &Agent::empty(0).key);
            client.put(name, value, None).await.map(drop).map_err(|error| error.to_string())
        }
    });
    Ok(found.await?)
}
