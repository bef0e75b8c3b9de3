//! A continuous load of processes and containers that records every acknowledged operation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cluster_tests::{Cluster, LONG, by_id, eventually_for, shell};
use sandkeeper_client::{Client, v1};
use test_containerd::BUSYBOX;
use tokio::task::JoinHandle;

use crate::workloads::CONTAINERS;

const WORKERS: usize = 4;

/// An operation that the cluster acknowledged.
#[derive(Debug)]
pub struct Acknowledged {
    request_id: String,
    sandbox_id: String,
    event: v1::EventType,
}

/// Workers that each create, update and terminate one sandbox after another. Every operation must succeed.
pub struct Load {
    workers: Vec<JoinHandle<Vec<Acknowledged>>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    rounds: AtomicUsize,
}

impl Load {
    pub fn start(cluster: &Cluster) -> Self {
        let (client, shared) = (cluster.client().with_deadline(LONG), Arc::<Shared>::default());
        let spawn = |worker| tokio::spawn(work(client.clone(), worker, Arc::clone(&shared)));
        Self { workers: (0..WORKERS).map(spawn).collect(), shared }
    }

    /// Waits until 20 more sandboxes have run.
    pub async fn wait_progress(&self) {
        let rounds = || self.shared.rounds.load(Ordering::Relaxed);
        let target = rounds() + 20;
        eventually_for(5 * LONG, "the load makes progress", || async {
            assert!(!self.workers.iter().any(JoinHandle::is_finished), "an operation of the load failed");
            if rounds() >= target { Ok(()) } else { Err(format!("{} of {target} rounds", rounds())) }
        })
        .await;
    }

    pub async fn stop(self) -> Vec<Acknowledged> {
        self.shared.stop.store(true, Ordering::Relaxed);
        futures::future::try_join_all(self.workers).await.unwrap().into_iter().flatten().collect()
    }
}

async fn work(client: Client, worker: usize, shared: Arc<Shared>) -> Vec<Acknowledged> {
    let mut acknowledged = Vec::new();
    while !shared.stop.load(Ordering::Relaxed) {
        let name = format!("load-{worker}-{}", acknowledged.len());
        let [create, update, terminate] =
            ["create", "update", "terminate"].map(|verb| format!("{verb}-{name}"));

        let mut request =
            v1::CreateSandboxRequest { request_id: create.clone(), ..shell(&name, "exec sleep 3600") };
        if worker == 0 {
            (request.pool_ref, request.image) = (CONTAINERS.into(), BUSYBOX.into());
        }
        let sandbox_id = client.create(request).await.unwrap().sandbox.unwrap().sandbox_id;
        let started = client.wait(by_id(&sandbox_id), [v1::Phase::Running, v1::Phase::Failed]).await.unwrap();
        assert_eq!(started.sandbox.as_ref().unwrap().phase(), v1::Phase::Running, "{started:?}");
        let request = v1::UpdateSandboxRequest {
            request_id: update.clone(),
            r#ref: Some(by_id(&sandbox_id)),
            update_mask: Some(prost_types::FieldMask { paths: vec!["labels".into()] }),
            labels: [("updated".into(), "yes".into())].into(),
            ..v1::UpdateSandboxRequest::default()
        };
        client.update(request).await.unwrap();
        let request = v1::TerminateSandboxRequest {
            request_id: terminate.clone(),
            r#ref: Some(by_id(&sandbox_id)),
            ..v1::TerminateSandboxRequest::default()
        };
        client.terminate(request).await.unwrap();
        client.wait(by_id(&sandbox_id), [v1::Phase::Gone]).await.unwrap();

        for (request_id, event) in [
            (create, v1::EventType::SandboxCreated),
            (update, v1::EventType::SandboxUpdated),
            (terminate, v1::EventType::SandboxTerminating),
        ] {
            acknowledged.push(Acknowledged { request_id, sandbox_id: sandbox_id.clone(), event });
        }
        shared.rounds.fetch_add(1, Ordering::Relaxed);
    }
    acknowledged
}

/// Asserts that the history has exactly one event for each acknowledged operation.
pub fn assert_recorded_once(acknowledged: &[Acknowledged], history: &[v1::Event]) {
    let mut recorded = BTreeMap::<_, Vec<_>>::new();
    for event in history {
        recorded.entry((&event.request_id, event.r#type())).or_default().push(&event.sandbox_id);
    }
    for operation in acknowledged {
        let found = recorded.get(&(&operation.request_id, operation.event));
        assert_eq!(found, Some(&vec![&operation.sandbox_id]), "{operation:?}");
    }
}
