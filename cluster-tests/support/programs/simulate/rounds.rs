//! The random test: the campaign's workload under rounds of faults, and then the campaign's final checks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum as _;
use cluster_tests::chaos::audit::Audit;
use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::chaos::violation::{Breach, Invariant};
use cluster_tests::chaos::workload::{Mix, REAL, Target, Workload};
use cluster_tests::chaos::{checks, store_checks, usage_checks};
use futures::future::try_join_all;
use rand::seq::IndexedRandom as _;
use rand::{random, random_bool, random_range};
use sandkeeper_store::Store;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::agent::{WRITE_LOGS, inspect};
use crate::cluster::{Cluster, WITHIN, one_of, until};
use crate::faults::{Fault, Injector, millis};
use crate::options::{Load, Run, name_of};
use crate::store;

/// Counts the faults that took effect in `injected`.
pub async fn run(
    options: &Run,
    cluster: &Cluster,
    oracle: &Arc<Oracle>,
    injected: &RefCell<BTreeMap<String, u64>>,
) -> anyhow::Result<()> {
    let apis = cluster.apis();
    let real = cluster.agents.iter().filter(|agent| agent.pool == REAL);
    let target = Target {
        apis: apis.clone(),
        agent_apis: apis.clone(),
        command_logs: PathBuf::new(),
        liveness_logs: PathBuf::new(),
        write_logs: cluster.has_volumes.then(|| WRITE_LOGS.into()),
        real_agents: real.map(|agent| agent.machine.name.to_owned()).collect(),
        seed: random(),
        mix: draw_mix(
            options.load.unwrap_or(one_of(&[Load::Light, Load::Light, Load::Medium, Load::Heavy])),
            cluster.has_volumes,
            options.faults.contains(&Fault::MissingDevice),
        ),
    };
    // Some bugs need many faults of a few kinds, and others a combination of many kinds.
    let mut faults = options.faults.clone();
    if faults.is_empty() {
        let mut possible = Fault::value_variants().to_vec();
        possible.retain(|fault| cluster.has_volumes || !fault.needs_volumes());
        faults.extend(possible.sample(&mut rand::rng(), one_of(&[4, 8, 16, usize::MAX])));
    }
    let most_at_once = one_of(&[3, 6, 10]);
    oracle.remark(&format!(
        "{} nodes; {:?}; up to {most_at_once} at once of {faults:?}",
        apis.len(),
        target.mix
    ));

    let mut workload = Workload::start(&target, oracle);
    let store = Store::open_existing(&store::url()).await?;
    fs::create_dir(WRITE_LOGS)?;
    let audit = Audit::new(Arc::clone(oracle), cluster.client(), store.clone(), WRITE_LOGS.into(), inspect);
    let audit = Arc::new(Mutex::new(audit));
    if cluster.has_volumes {
        workload.observe(Audit::run(Arc::clone(&audit)));
    }
    let (injector, end) = (Injector { cluster, oracle }, Instant::now() + options.duration);
    for round in (1..).take_while(|_| Instant::now() < end) {
        sleep(millis(100..1_000)).await;
        let (leader, spread) = (cluster.leader().await, one_of(&[50, 500, 2_000]));
        let drawn = faults.sample(&mut rand::rng(), random_range(1..=most_at_once));
        let (alone, drawn): (Vec<Fault>, Vec<Fault>) = drawn.partition(|fault| fault.runs_alone());
        // Short faults repeat while long ones last.
        let repeat_until = end.min(Instant::now() + Duration::from_secs(one_of(&[0, 5, 10])));
        try_join_all(drawn.iter().map(async |fault| {
            sleep(millis(0..spread)).await;
            loop {
                let took_effect = Box::pin(injector.inject(*fault, leader)).await?;
                *injected.borrow_mut().entry(name_of(fault)).or_default() += u64::from(took_effect);
                if Instant::now() >= repeat_until {
                    return anyhow::Ok(());
                }
                sleep(millis(20..1_000)).await;
            }
        }))
        .await?;
        oracle.remark(&format!("round {round} is healed"));
        // Otherwise the next faults hit a cluster that is still recovering.
        if random() || !alone.is_empty() || Instant::now() >= end {
            checks::progress(oracle, &apis, &format!("round {round}"), round, WITHIN).await;
            injector.probes().time_is_right().await;
        }
        for fault in alone {
            let took_effect = Box::pin(injector.inject(fault, None)).await?;
            *injected.borrow_mut().entry(name_of(&fault)).or_default() += u64::from(took_effect);
        }
    }

    workload.finish(oracle).await;
    let hosts: Vec<_> = cluster.agents.iter().map(|agent| (agent.machine.name, &agent.host)).collect();
    let running = || hosts.iter().map(|(name, host)| ((*name).to_owned(), host.running())).collect();
    checks::all_is_well(oracle, &apis, WITHIN, &running).await;
    if cluster.has_volumes {
        let unmounted = async || hosts.iter().all(|(_, host)| host.mounted().is_empty());
        let unmounted = until("no volume is mounted", unmounted).await;
        oracle.checked(
            Invariant::Leftovers,
            unmounted.map_err(|error| Breach::of(Invariant::Leftovers, error.to_string())),
        );
        store_checks::is_handled(oracle, &cluster.client(), &store, WITHIN, &[]).await?;
        audit.lock().await.round(true).await;
    }
    let lives = cluster.lives();
    oracle.catch_up(&cluster.client(), WITHIN).await?;
    for (sandbox_id, lives) in &lives {
        checks::lives(oracle, sandbox_id, lives);
    }
    oracle.close();
    usage_checks::on_replicas(oracle, &apis).await;
    workload.assert_sighted()
}

fn draw_mix(load: Load, has_volumes: bool, needs_tenants: bool) -> Mix {
    let (workers, pause) = match load {
        Load::Light => (4, 300),
        Load::Medium => (8, 20),
        Load::Heavy => (32, 0),
        Load::Dense => (128, 0),
    };
    Mix {
        workers,
        readers: if load == Load::Dense { workers / 2 } else { 0 },
        claimers: one_of(&[0, 2]),
        witnesses: one_of(&[2, 6]),
        streams: one_of(&[0, 0, 1]),
        watchers: one_of(&[0, 1, 3]),
        jobs: one_of(&[0, 2]),
        idlers: one_of(&[0, 1, 3]),
        tenants: if needs_tenants { 6 } else { one_of(&[0, 3, 6]) },
        commands: false,
        containers: false,
        // Drains move volumes.
        drains: random_bool(if has_volumes { 0.7 } else { 0.3 }),
        liar: random_bool(0.3),
        pause: Duration::from_millis(pause),
    }
}
