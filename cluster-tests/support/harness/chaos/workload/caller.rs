//! A client that records every call, and retries until the outcome is known.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sandkeeper_client::{Client, ClientError, Code, v1};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Api;
use crate::chaos::oracle::Oracle;
use crate::chaos::record::{Action, Operation, Outcome, Refused};

/// The deadline of a call to one node, including retries.
pub(super) const DEADLINE: Duration = Duration::from_secs(4);
/// The maximum pause before retrying a call with an unknown outcome.
const PAUSE_MILLIS: u64 = 250;

/// The campaign's stage, as workers see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// Keep working.
    #[default]
    Work,
    /// Retry until all outcomes are known, then stop.
    Finish,
}

/// A client that makes plain calls to one node at a time, unless it [multiplexes](Self::multiplexing).
pub struct Caller {
    name: String,
    nodes: Vec<Client>,
    shared: Option<Client>,
    oracle: Arc<Oracle>,
    /// The source of its random choices.
    pub rng: StdRng,
    stage: watch::Receiver<Stage>,
    requests: u64,
}

impl Caller {
    /// A client of these nodes. The name must be unique in the campaign.
    ///
    /// # Panics
    /// If an address is invalid.
    pub fn new(
        name: String,
        seed: u64,
        apis: &[Api],
        oracle: Arc<Oracle>,
        stage: watch::Receiver<Stage>,
    ) -> Self {
        let client = |api| {
            let builder =
                Api::client(std::slice::from_ref(api), DEADLINE).to_builder().multiplex_writes(false);
            builder.build().expect("the address is valid").with_upload_deadline(DEADLINE)
        };
        let nodes = apis.iter().map(client).collect();
        Self { name, nodes, shared: None, oracle, rng: StdRng::seed_from_u64(seed), stage, requests: 0 }
    }

    /// Sends its creates and changes through `shared`, which multiplexes them with those of other callers.
    pub fn multiplexing(self, shared: Client) -> Self {
        Self { name: format!("{}m", self.name), shared: Some(shared), ..self }
    }

    /// A second client, for concurrent calls.
    pub fn twin(&mut self) -> Self {
        Self {
            name: format!("{}'", self.name),
            nodes: self.nodes.clone(),
            shared: self.shared.clone(),
            oracle: Arc::clone(&self.oracle),
            rng: StdRng::seed_from_u64(self.rng.random()),
            stage: self.stage.clone(),
            requests: 0,
        }
    }

    /// The oracle that records its calls.
    pub fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    /// Whether it should stop.
    pub fn is_over(&self) -> bool {
        *self.stage.borrow() != Stage::Work
    }

    /// Sleeps, but not beyond the end of the work.
    pub async fn rest(&mut self, duration: Duration) {
        tokio::select! {
            () = sleep(duration) => {}
            _ = self.stage.wait_for(|stage| *stage != Stage::Work) => {}
        }
    }

    /// A new request id; `kind` is `c-` for one sandbox, `b-` for several.
    pub fn request_id(&mut self, kind: &str) -> String {
        self.requests += 1;
        format!("{kind}{}-{}", self.name, self.requests)
    }

    /// Makes one call to one node, and returns the outcome.
    pub async fn attempt<F>(&mut self, action: &Action, call: impl FnOnce(Client) -> F) -> Outcome
    where
        F: Future<Output = Result<Outcome, ClientError>>,
    {
        let node = self.rng.random_range(0..self.nodes.len());
        let (began, floor) = (self.oracle.now(), self.oracle.floor());
        let is_write = matches!(action, Action::Create { .. } | Action::Batch { .. } | Action::Change { .. });
        let client = self.shared.as_ref().filter(|_| is_write).unwrap_or(&self.nodes[node]);
        let outcome = call(client.clone()).await.unwrap_or_else(|error| outcome_of(&error));
        self.oracle.note(Operation {
            client: self.name.clone(),
            node,
            action: action.clone(),
            began,
            ended: self.oracle.now(),
            floor,
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Calls one node after the other, until the outcome is known.
    pub async fn until_known<F>(&mut self, action: Action, call: impl Fn(Client) -> F) -> Outcome
    where
        F: Future<Output = Result<Outcome, ClientError>>,
    {
        loop {
            let outcome = self.attempt(&action, &call).await;
            if !matches!(outcome, Outcome::Unknown(_)) {
                return outcome;
            }
            sleep(Duration::from_millis(self.rng.random_range(0..PAUSE_MILLIS))).await;
        }
    }
}

/// Creates a sandbox, and retries until the outcome is known.
pub async fn create(caller: &mut Caller, request: v1::CreateSandboxRequest) -> Outcome {
    let action = Action::Create {
        namespace: request.namespace.clone(),
        name: request.name.clone(),
        request_id: request.request_id.clone(),
    };
    let call = |client: Client| {
        let request = request.clone();
        async move { client.create(request).await.map(created) }
    };
    caller.until_known(action, call).await
}

/// Classifies an error. A rejection describes the state. Any other error leaves the outcome unknown.
pub fn outcome_of(error: &ClientError) -> Outcome {
    use Code::{
        Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, ResourceExhausted,
    };
    match error.refusal() {
        // The sandbox exists, and may still run. A repeated create waits for that again.
        Some(_) if is_lost_create(error) => Outcome::Unknown(error.to_string()),
        Some(refusal)
            if matches!(
                refusal.code,
                Aborted
                    | AlreadyExists
                    | FailedPrecondition
                    | InvalidArgument
                    | NotFound
                    | OutOfRange
                    | ResourceExhausted
            ) =>
        {
            Outcome::Refused(Refused {
                reason: refusal.reason.clone().unwrap_or_default(),
                message: refusal.message.clone(),
                holder: refusal.details.get("sandbox_id").cloned(),
            })
        }
        _ => Outcome::Unknown(error.to_string()),
    }
}

/// Whether a create has failed because its sandbox is LOST.
fn is_lost_create(error: &ClientError) -> bool {
    error.reason() == Some("AGENT_LOST")
        && error.refusal().is_some_and(|it| it.details.contains_key("request_id"))
}

/// The outcome of a create.
pub fn created(answer: v1::CreateSandboxResponse) -> Outcome {
    let at = revision(answer.header);
    Outcome::Created { sandbox: Box::new(answer.sandbox.unwrap_or_default()), revision: answer.revision, at }
}

/// The outcome of a batch.
pub fn created_all(answer: v1::BatchCreateSandboxesResponse) -> Outcome {
    let at = revision(answer.header);
    Outcome::CreatedAll { sandboxes: answer.sandboxes, revision: answer.revision, at }
}

/// A sandbox that was changed or read.
pub fn sandbox(header: Option<v1::ResponseHeader>, sandbox: Option<v1::Sandbox>) -> Outcome {
    Outcome::Sandbox { sandbox: Box::new(sandbox.unwrap_or_default()), at: revision(header) }
}

/// A response of which only the revision matters.
pub fn done(header: Option<v1::ResponseHeader>) -> Outcome {
    Outcome::Done { at: revision(header) }
}

/// The revision of a response.
pub fn revision(header: Option<v1::ResponseHeader>) -> u64 {
    header.unwrap_or_default().revision
}
