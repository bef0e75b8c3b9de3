//! Clients that create, terminate, recreate, update and read at random.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::RngExt;
use sandkeeper_client::v1;

use super::caller::{Caller, create, created_all, revision, sandbox};
use super::templates;
use crate::by_id;
use crate::chaos::record::{Action, Outcome, Wanted};

/// Names that two clients compete for.
const NAMES: usize = 10;
/// With this many sandboxes, a client terminates one.
const MOST: usize = 12;
/// The maximum pause between calls.
const PAUSE_MILLIS: u64 = 15;
/// How many creates a client keeps for retries.
const REMEMBERED: usize = 30;
/// How long after a create it may be retried. This is well within the default `request_retention`.
const RETRY_WINDOW: Duration = Duration::from_mins(5);

struct Worker {
    caller: Caller,
    namespace: String,
    pool: &'static str,
    /// Its sandboxes that it has not terminated.
    mine: VecDeque<String>,
    /// Completed creates that it retries.
    asked: VecDeque<(Instant, v1::CreateSandboxRequest)>,
    /// The highest revision that it has seen.
    told: u64,
}

/// Runs until told to stop. In the template's namespace, it claims warm instances and suspends sandboxes.
pub(super) async fn work(caller: Caller, namespace: String, pool: &'static str, extra_pause: Duration) {
    let mut worker = Worker::new(caller, namespace, pool);
    while !worker.caller.is_over() {
        worker.step().await;
        let pause = worker.caller.rng.random_range(0..PAUSE_MILLIS + 2 * extra_pause.as_millis() as u64);
        worker.caller.rest(Duration::from_millis(pause)).await;
    }
}

/// Only gets the names that the workers of a namespace compete for, until told to stop.
pub(super) async fn read(caller: Caller, namespace: String) {
    let mut reader = Worker::new(caller, namespace, "");
    while !reader.caller.is_over() {
        reader.get_by_name().await;
        let pause = reader.caller.rng.random_range(1..PAUSE_MILLIS);
        reader.caller.rest(Duration::from_millis(pause)).await;
    }
}

impl Worker {
    fn new(caller: Caller, namespace: String, pool: &'static str) -> Self {
        Self { caller, namespace, pool, mine: VecDeque::new(), asked: VecDeque::new(), told: 0 }
    }

    async fn step(&mut self) {
        if self.mine.len() >= MOST {
            return self.terminate().await;
        }
        match self.caller.rng.random_range(0..100) {
            0..25 => self.create(v1::Mode::Fast).await,
            25..30 => self.create(v1::Mode::Strong).await,
            30..33 => self.batch().await,
            33..50 => self.terminate().await,
            56..60 if self.pool == super::LIES => self.reset().await,
            54..56 if self.claims() => self.suspend_or_resume().await,
            50..56 => self.update().await,
            56..58 => self.reset().await,
            58..62 => self.ask_again().await,
            62..74 => self.get_mine().await,
            74..85 => self.get_by_name().await,
            85..92 => self.list().await,
            _ => self.capacity().await,
        }
    }

    fn claims(&self) -> bool {
        self.namespace == templates::NAMESPACE
    }

    /// A create from the template. One in ten sets a limit, and so starts cold.
    fn claim(&mut self, name: String) -> v1::CreateSandboxRequest {
        let plain = self.request(name);
        v1::CreateSandboxRequest {
            template: templates::TEMPLATE.to_owned(),
            labels: [("owner".to_owned(), plain.request_id.clone())].into(),
            envs: [("OWNER".to_owned(), plain.request_id.clone())].into(),
            resources: plain.resources.filter(|_| self.caller.rng.random_bool(0.1)),
            request_id: plain.request_id,
            namespace: plain.namespace,
            name: plain.name,
            ..v1::CreateSandboxRequest::default()
        }
    }

    fn some_name(&mut self) -> String {
        format!("web-{}", self.caller.rng.random_range(0..NAMES))
    }

    fn request(&mut self, name: String) -> v1::CreateSandboxRequest {
        let waits = self.pool == super::TIGHT && self.caller.rng.random_bool(0.4);
        let cpu = self.caller.rng.random_range(1..1_000);
        v1::CreateSandboxRequest {
            request_id: self.caller.request_id("c-"),
            namespace: self.namespace.clone(),
            name,
            pool_ref: self.pool.to_owned(),
            command: vec!["true".to_owned()],
            resources: Some(v1::Resources { cpu_millis: Some(cpu), memory_bytes: Some(1 << 20) }),
            wait_for_capacity: waits,
            capacity_timeout: waits.then_some(prost_types::Duration { seconds: 3, nanos: 0 }),
            ..v1::CreateSandboxRequest::default()
        }
    }

    async fn create(&mut self, mode: v1::Mode) {
        let name = self.some_name();
        self.create_as(name, mode).await;
    }

    async fn create_as(&mut self, name: String, mode: v1::Mode) {
        let request = if self.claims() {
            self.claim(name)
        } else {
            v1::CreateSandboxRequest { mode: mode.into(), ..self.request(name) }
        };
        // Send the request to two nodes at once. Both responses must agree.
        let outcome = if self.caller.rng.random_bool(0.1) {
            let mut twin = self.caller.twin();
            let (one, other) = (request.clone(), request.clone());
            tokio::join!(Box::pin(create(&mut self.caller, one)), Box::pin(create(&mut twin, other))).0
        } else {
            create(&mut self.caller, request.clone()).await
        };
        self.learn(&outcome);
        if outcome.is_ok() {
            self.asked.push_back((Instant::now(), request));
            if self.asked.len() > REMEMBERED {
                self.asked.pop_front();
            }
        }
    }

    /// A retried create gets its response again from any node, even after its sandbox is gone.
    async fn ask_again(&mut self) {
        self.asked.retain(|(completed, _)| completed.elapsed() < RETRY_WINDOW);
        if self.asked.is_empty() {
            return;
        }
        let index = self.caller.rng.random_range(0..self.asked.len());
        let request = self.asked[index].1.clone();
        create(&mut self.caller, request).await;
    }

    async fn batch(&mut self) {
        let count = self.caller.rng.random_range(2..5);
        let request_id = self.caller.request_id(crate::chaos::invariants::request_ids::BATCH);
        let namespace = self.namespace.clone();
        let one = |index: usize| v1::CreateSandboxRequest {
            name: format!("{request_id}-{index}"),
            request_id: String::new(),
            wait_for_capacity: false,
            capacity_timeout: None,
            ..self.request(String::new())
        };
        let creates: Vec<_> = (0..count).map(one).collect();
        let request = v1::BatchCreateSandboxesRequest {
            request_id: request_id.clone(),
            namespace: namespace.clone(),
            creates,
        };
        let action = Action::Batch { namespace, count, request_id };
        let call = |client: sandkeeper_client::Client| {
            let request = request.clone();
            async move { client.batch_create(request).await.map(created_all) }
        };
        let outcome = self.caller.until_known(action, call).await;
        self.learn(&outcome);
    }

    /// Terminates the oldest sandbox, and often reuses its name at once.
    async fn terminate(&mut self) {
        let Some(id) = self.mine.pop_front() else { return };
        let request_id = self.caller.request_id("c-");
        let action = Action::Change { call: "terminate", sandbox_id: id.clone() };
        let call = |client: sandkeeper_client::Client| {
            let request = v1::TerminateSandboxRequest {
                request_id: request_id.clone(),
                r#ref: Some(by_id(&id)),
                ..Default::default()
            };
            async move { client.terminate(request).await.map(|answer| sandbox(answer.header, answer.sandbox)) }
        };
        let outcome = self.caller.until_known(action, call).await;
        self.learn(&outcome);
        if let Outcome::Sandbox { sandbox, .. } = outcome
            && sandbox.name.starts_with("web-")
            && self.caller.rng.random_bool(0.5)
        {
            self.create_as(sandbox.name, v1::Mode::Fast).await;
        }
    }

    fn some_of_mine(&mut self) -> Option<String> {
        if self.mine.is_empty() {
            return None;
        }
        let index = self.caller.rng.random_range(0..self.mine.len());
        self.mine.get(index).cloned()
    }

    async fn update(&mut self) {
        let Some(id) = self.some_of_mine() else { return };
        let request = v1::UpdateSandboxRequest {
            request_id: self.caller.request_id("c-"),
            r#ref: Some(by_id(&id)),
            update_mask: Some(prost_types::FieldMask { paths: vec!["labels".to_owned()] }),
            labels: [("round".to_owned(), self.caller.rng.random_range(0..1_000_000).to_string())].into(),
            ..v1::UpdateSandboxRequest::default()
        };
        let action = Action::Change { call: "update", sandbox_id: id };
        let call = |client: sandkeeper_client::Client| {
            let request = request.clone();
            async move { client.update(request).await.map(|answer| sandbox(answer.header, answer.sandbox)) }
        };
        let outcome = self.caller.until_known(action, call).await;
        self.learn(&outcome);
    }

    async fn reset(&mut self) {
        let Some(id) = self.some_of_mine() else { return };
        let request_id = self.caller.request_id("c-");
        let action = Action::Change { call: "reset", sandbox_id: id.clone() };
        let call = |client: sandkeeper_client::Client| {
            let request = v1::ResetSandboxRequest {
                request_id: request_id.clone(),
                r#ref: Some(by_id(&id)),
                expected_revision: 0,
            };
            async move { client.reset(request).await.map(|answer| sandbox(answer.header, answer.sandbox)) }
        };
        let outcome = self.caller.until_known(action, call).await;
        self.learn(&outcome);
    }

    async fn suspend_or_resume(&mut self) {
        let Some(id) = self.some_of_mine() else { return };
        let (request_id, suspends) = (self.caller.request_id("c-"), self.caller.rng.random_bool(0.5));
        let action =
            Action::Change { call: if suspends { "suspend" } else { "resume" }, sandbox_id: id.clone() };
        let call = |client: sandkeeper_client::Client| {
            let (request_id, r#ref) = (request_id.clone(), Some(by_id(&id)));
            async move {
                if suspends {
                    let request = v1::SuspendSandboxRequest { request_id, r#ref, expected_revision: 0 };
                    client.suspend(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                } else {
                    let request = v1::ResumeSandboxRequest {
                        request_id,
                        r#ref,
                        expected_revision: 0,
                        wait_for_capacity: false,
                        queue_timeout: None,
                    };
                    client.resume(request).await.map(|answer| sandbox(answer.header, answer.sandbox))
                }
            }
        };
        let outcome = self.caller.until_known(action, call).await;
        self.learn(&outcome);
    }

    /// Usually linearizable. Otherwise local, usually with this client's last revision as the minimum.
    fn read_options(&mut self) -> v1::ReadOptions {
        if self.caller.rng.random_bool(0.6) {
            return v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 };
        }
        let min_revision = if self.caller.rng.random_bool(0.7) { self.told } else { 0 };
        v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision }
    }

    async fn get_mine(&mut self) {
        if let Some(id) = self.some_of_mine() {
            self.get(Wanted::Id(id)).await;
        }
    }

    async fn get_by_name(&mut self) {
        let name = self.some_name();
        self.get(Wanted::Name(self.namespace.clone(), name)).await;
    }

    async fn get(&mut self, wanted: Wanted) {
        let read = self.read_options();
        let reference = match &wanted {
            Wanted::Id(id) => by_id(id),
            Wanted::Name(namespace, name) => v1::SandboxRef {
                namespace: namespace.clone(),
                name: name.clone(),
                ..v1::SandboxRef::default()
            },
        };
        let call = |client: sandkeeper_client::Client| async move {
            client.get(reference, read).await.map(|answer| sandbox(answer.header, answer.sandbox))
        };
        let outcome = self.caller.attempt(&Action::Get { wanted, read }, call).await;
        self.learn(&outcome);
    }

    async fn list(&mut self) {
        let read = self.read_options();
        let namespace = self.namespace.clone();
        let request = v1::ListSandboxesRequest {
            namespace: namespace.clone(),
            page_size: 16,
            read: Some(read),
            ..v1::ListSandboxesRequest::default()
        };
        let call = |client: sandkeeper_client::Client| async move {
            let answer = client.list_all(request).await?;
            Ok(Outcome::Listed { sandboxes: answer.sandboxes, at: revision(answer.header) })
        };
        let outcome = self.caller.attempt(&Action::List { namespace, read }, call).await;
        self.learn(&outcome);
    }

    async fn capacity(&mut self) {
        let read = self.read_options();
        let call = |client: sandkeeper_client::Client| async move {
            client.capacity(read).await.map(|answer| Outcome::Capacity(Box::new(answer)))
        };
        let outcome = self.caller.attempt(&Action::Capacity { read }, call).await;
        self.learn(&outcome);
    }

    fn learn(&mut self, outcome: &Outcome) {
        self.told = self.told.max(outcome.revision().unwrap_or(0));
        match outcome {
            Outcome::Created { sandbox, .. } => self.mine.push_back(sandbox.sandbox_id.clone()),
            Outcome::CreatedAll { sandboxes, .. } => {
                self.mine.extend(sandboxes.iter().map(|sandbox| sandbox.sandbox_id.clone()));
            }
            _ => {}
        }
    }
}
