//! Checks beyond operations and the history: progress, the runs of sandboxes, and final convergence.

use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_client::{Client, Code};
use tokio::time::{Instant, sleep};

use super::invariants::convergence::{ByAgent, compare, none_expired};
use super::invariants::{progress, single_life};
use super::oracle::Oracle;
use super::report::Calm;
use super::violation::{Breach, Invariant};
use super::workload::{QUIET, REAL};
use crate::liveness_log::Life;
use crate::{Api, by_id};

/// The timeout of a create after a fault. It exceeds the limit, so that a violation shows the actual time.
const TIMEOUT: Duration = Duration::from_secs(15);
/// After a fault a sandbox runs within this time.
const RUNS: Duration = Duration::from_secs(10);
/// All replicas have the same digests within this time after the last fault and call.
const EQUAL: Duration = Duration::from_secs(5);
/// Agents run what the state says within this time after the last fault and call.
pub(super) const CONVERGED: Duration = Duration::from_secs(10);
/// The history is read to its end within this time.
const READ: Duration = Duration::from_secs(15);
/// The deadline of a call to one node.
const DEADLINE: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(100);

/// Checks that the cluster makes progress again: a create succeeds in time, and then a sandbox runs.
pub async fn progress(oracle: &Oracle, apis: &[Api], fault: &str, number: u64, within: Duration) {
    let client = Api::client(apis, TIMEOUT.max(within * 2));
    let request = |mode: v1::Mode| v1::CreateSandboxRequest {
        namespace: "progress".to_owned(),
        name: format!("after-{number}-{}", mode.as_str_name().to_lowercase().replace('_', "-")),
        request_id: format!("progress-{number}-{}", mode.as_str_name()),
        pool_ref: QUIET.to_owned(),
        command: vec!["true".to_owned()],
        mode: mode.into(),
        ..v1::CreateSandboxRequest::default()
    };
    let create = async |client: &Client, mode, limit| {
        let began = Instant::now();
        loop {
            match client.create(request(mode)).await {
                // The cluster takes a moment to notice freed disk space, and a new leader to hear from its agents.
                Err(error) if error.code() == Some(Code::ResourceExhausted) && began.elapsed() < limit => {
                    sleep(LOOK).await;
                }
                // The agent may be on its way back from the fault.
                Err(error) if error.reason() == Some("AGENT_LOST") && began.elapsed() < limit => {
                    sleep(LOOK).await
                }
                done => break done,
            }
        }
    };
    let mut made = Vec::new();
    let began = Instant::now();
    let fast = create(&client, v1::Mode::Fast, TIMEOUT).await;
    let (took, why) = match fast {
        Ok(answer) => {
            made.extend(answer.sandbox);
            (Some(began.elapsed()), String::new())
        }
        Err(error) => (None, error.to_string()),
    };
    oracle.checked(Invariant::Progress, progress::after(fault, took, within, &why));
    let runs = RUNS.max(within);
    let strong = create(&client.with_deadline(runs), v1::Mode::Strong, runs).await;
    let ran = match strong {
        Ok(answer) => {
            made.extend(answer.sandbox);
            Ok(())
        }
        // The runtime is configured to fail some starts.
        Err(error)
            if error.refusal().is_some_and(|refusal| refusal.reason.as_deref() == Some("ROLLED_BACK")) =>
        {
            Ok(())
        }
        Err(error) => {
            let what = format!("no sandbox ran within {runs:?} after {fault}: {error}");
            Err(Breach::of(Invariant::Convergence, what))
        }
    };
    oracle.checked(Invariant::Convergence, ran);
    for sandbox in made {
        let end = v1::TerminateSandboxRequest {
            r#ref: Some(by_id(&sandbox.sandbox_id)),
            ..v1::TerminateSandboxRequest::default()
        };
        // A leftover is harmless: the next check uses another name.
        let _ = client.terminate(end).await;
    }
}

/// Checks the exact runs of any sandbox, once the history is complete. Each place is the name of an agent.
pub fn lives(oracle: &Oracle, sandbox_id: &str, lives: &[Life]) {
    let mut lives = lives.to_vec();
    lives.sort_by_key(|life| (life.first, life.last));
    sorted_lives(oracle, sandbox_id, &lives, true, |place| Some(place.to_owned()));
}

/// Checks that runs do not overlap, were on assigned agents, and ended before the sandbox was removed.
pub(super) fn sorted_lives(
    oracle: &Oracle,
    sandbox_id: &str,
    lives: &[Life],
    may_touch: bool,
    agent_of: fn(&str) -> Option<String>,
) {
    for breach in single_life::lives(sandbox_id, lives, may_touch) {
        oracle.checked(Invariant::SingleLife, Err(breach));
    }
    oracle.checked(Invariant::SingleLife, single_life::ended(sandbox_id, lives, oracle.gone(sandbox_id)));
    for agent in lives.iter().filter_map(|life| agent_of(&life.place)) {
        let given = oracle.with_fold(|fold| fold.was_given(sandbox_id, &agent));
        oracle.checked(Invariant::SingleLife, single_life::place(sandbox_id, &agent, given));
    }
}

/// After the last fault and call, checks that the history is complete, digests are equal, and agents run what the state
/// assigns. Returns how long that took. `within` is the recovery time limit on this machine. `running` returns what the
/// agents of the pool [`REAL`] run.
pub async fn all_is_well(
    oracle: &Oracle,
    apis: &[Api],
    within: Duration,
    running: &(dyn Fn() -> ByAgent + Sync),
) -> Calm {
    let end = Instant::now();
    read_to_the_end(oracle, apis).await;
    let nodes: Vec<_> = apis.chunks(1).map(|api| Api::client(api, DEADLINE)).collect();
    let digests = until(end + EQUAL.max(within), async || equal_digests(&nodes).await).await;
    let digests_equal_seconds = digests.is_ok().then(|| end.elapsed().as_secs_f64());
    oracle.checked(Invariant::Digests, digests.map_err(|why| Breach::of(Invariant::Digests, why)));
    let converged = until(end + CONVERGED.max(within), async || converged(oracle, apis, running).await).await;
    let agents_converged_seconds = converged.is_ok().then(|| end.elapsed().as_secs_f64());
    let breach = |why: String| {
        Breach::of(Invariant::Convergence, format!("{:?} after the last fault: {why}", CONVERGED.max(within)))
    };
    oracle.checked(Invariant::Convergence, converged.map_err(breach));
    read_to_the_end(oracle, apis).await;
    Calm { digests_equal_seconds, agents_converged_seconds }
}

/// This machine's clock in Unix nanoseconds. No fault changes it.
pub(super) fn true_time() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64
}

pub(super) async fn until<E>(deadline: Instant, look: impl AsyncFn() -> Result<(), E>) -> Result<(), E> {
    loop {
        match look().await {
            Err(why) if Instant::now() > deadline => return Err(why),
            Err(_) => sleep(LOOK).await,
            Ok(()) => return Ok(()),
        }
    }
}

pub(super) async fn read_to_the_end(oracle: &Oracle, apis: &[Api]) {
    let read = v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 };
    let last = Api::client(apis, TIMEOUT).capacity(read).await.map(|answer| answer.revision);
    let result = match last {
        Err(error) => {
            Err(Breach::of(Invariant::Progress, format!("no node responds after the last fault: {error}")))
        }
        Ok(last) => {
            let known = until(Instant::now() + READ, async || {
                let head = oracle.head();
                if head >= last {
                    Ok(())
                } else {
                    Err(format!("the oracle has read the history to revision {head} of {last}"))
                }
            });
            known.await.map_err(|why| Breach::of(Invariant::Watches, why).at(last))
        }
    };
    oracle.checked(Invariant::Watches, result);
}

async fn equal_digests(nodes: &[Client]) -> Result<(), String> {
    let read = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
    let asked = nodes.iter().enumerate().map(|(node, client)| async move {
        let answer = client.capacity(read).await.map_err(|error| format!("n{node}: {error}"))?;
        Ok::<_, String>((answer.revision, answer.history_digest, answer.state_digest))
    });
    let told = join_all(asked).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let same = told.windows(2).all(|pair| pair[0] == pair[1]);
    if same { Ok(()) } else { Err(format!("revisions and digests are {told:?}")) }
}

async fn converged(
    oracle: &Oracle,
    apis: &[Api],
    running: &(dyn Fn() -> ByAgent + Sync),
) -> Result<(), String> {
    let (mut said, mut open, running) = (ByAgent::new(), Vec::new(), running());
    oracle.with_fold(|fold| {
        for record in fold.live() {
            let seen = &record.seen;
            match seen.phase() {
                Phase::Running | Phase::Suspended
                    if seen.pool_ref == REAL || running.contains_key(&seen.agent_id) =>
                {
                    said.entry(seen.agent_id.clone()).or_default().insert(seen.sandbox_id.clone());
                }
                Phase::Allocated | Phase::Stopping | Phase::Terminating | Phase::Lost => {
                    open.push((seen.sandbox_id.clone(), seen.phase().as_str_name(), seen.agent_id.clone()));
                }
                _ => {}
            }
        }
    });
    if !open.is_empty() {
        return Err(format!("{} sandboxes are still in transition: {open:?}", open.len()));
    }
    // The workload has stopped every sandbox with a volume.
    let pinned: Vec<_> = oracle.with_fold(|fold| {
        let volumes = fold.volumes().volumes.iter();
        volumes.filter_map(|(id, volume)| Some((id.clone(), volume.pin.clone()?))).collect()
    });
    if !pinned.is_empty() {
        return Err(format!("volumes are still pinned: {pinned:?}"));
    }
    if !oracle.is_time_corrected() {
        oracle.with_fold(|fold| none_expired(fold, true_time())).map_err(|breach| breach.what)?;
    }
    compare(&said, &running).map_err(|breach| breach.what)?;
    let unknown = Api::client(apis, RUNS).list_unknown("").await;
    let unknown = unknown.map_err(|error| error.to_string())?;
    if unknown.sandboxes.is_empty() && unknown.unheard_agents == 0 {
        return Ok(());
    }
    let (sandboxes, unheard) = (&unknown.sandboxes, unknown.unheard_agents);
    Err(format!(
        "agents run sandboxes that are not in the state: {sandboxes:?}; {unheard} agents have not reported"
    ))
}
