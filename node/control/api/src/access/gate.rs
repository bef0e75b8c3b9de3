//! Authorizes calls against this node's state, and tracks how fresh that state is.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_control_metrics::{Metrics, OneLabel};
use sandkeeper_statemachine::{Credential, Reach, Rejection, Role, SandboxId, Token};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::authenticate::authenticate;
use super::caller::Caller;
use super::policy::Rule;
use super::presented::Presented;
use super::uses::Uses;

/// How long a node trusts its state after a quorum has confirmed it. With the interval at which open calls are checked,
/// this ends the calls of a revoked credential within 5 s, also on a node that is cut off.
const TRUST_FOR: Duration = Duration::from_secs(4);
/// How long a call waits for that confirmation: longer than an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The most denials that are logged in a second. All are counted.
const LOGGED_PER_SECOND: u32 = 20;

/// Why a call is not served.
#[derive(Debug)]
pub(crate) enum Denial {
    Rejected(Rejection),
    /// The node cannot tell whether the credential is valid.
    Stale,
    /// [`Self::Stale`] for an `exec` that was admitted, and may have started its command.
    StaleExec,
    /// The namespace of a watch has become private, so the watch needs another filter.
    Narrowed,
    /// The node is outside the cluster, for this reason.
    Outside(&'static str),
}

/// Checks credentials against this node's state. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gate(Arc<Inner>);

struct Inner {
    raft: RaftNode,
    metrics: Arc<Metrics>,
    /// This node has applied everything that was committed before this time.
    confirmed: Mutex<Option<Instant>>,
    denials: Mutex<DenialCount>,
    uses: Uses,
}

/// The denials of the current second.
struct DenialCount {
    since: Instant,
    count: u32,
}

impl Gate {
    pub(crate) fn new(raft: RaftNode, metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(Inner {
            raft,
            metrics,
            confirmed: Mutex::default(),
            uses: Uses::default(),
            denials: Mutex::new(DenialCount { since: Instant::now(), count: 0 }),
        }))
    }

    /// Catches up with a quorum, and returns whether that succeeded within `timeout`.
    pub(crate) async fn confirm(&self, timeout: Duration) -> bool {
        let began = Instant::now();
        let confirmed = self.0.raft.read_index(began + timeout).await.is_ok();
        if confirmed {
            let mut latest = self.0.confirmed.lock();
            *latest = Some(began).max(*latest);
        }
        confirmed
    }

    pub(super) fn is_secured(&self) -> bool {
        self.0.raft.security().is_secured()
    }

    /// Authenticates a new call. Before it rejects a token it catches up, because the token may have just been
    /// created.
    pub(super) async fn admit(&self, presented: &Presented, rule: Rule) -> Result<Caller, Denial> {
        let names_token = presented.token.is_some()
            || presented.acting_token.is_some()
            || presented.acting_ssh_key.is_some();
        match self.check(presented, rule) {
            Err(Denial::Rejected(Rejection::Unauthenticated(_))) if names_token => {}
            Err(Denial::Stale) => {}
            decided => return decided,
        }
        let has_caught_up = Box::pin(self.confirm(CONFIRM_TIMEOUT)).await;
        if !has_caught_up {
            return Err(self.0.raft.outside().map_or(Denial::Stale, Denial::Outside));
        }
        self.check(presented, rule)
    }

    /// Whether the credentials are valid now.
    pub(super) fn check(&self, presented: &Presented, rule: Rule) -> Result<Caller, Denial> {
        let secured = self.is_secured();
        let clock = wall();
        let caller = self
            .0
            .raft
            .replica()
            .look(|view| authenticate(presented, &view.state, secured || view.state.is_secured(), clock));
        let caller = caller.map_err(Denial::Rejected)?;
        // Agents must keep their sessions for the next leader, and an admin's certificate is the way in during an outage.
        let needs_quorum = matches!(&caller, Caller::Client(principal)
            if principal.role != Role::Admin || matches!(principal.credential, Credential::Token(_)));
        let is_fresh = || self.0.confirmed.lock().is_some_and(|at| at.elapsed() < TRUST_FOR);
        if needs_quorum && !rule.works_without_quorum() && !is_fresh() {
            return Err(Denial::Stale);
        }
        Ok(caller)
    }

    /// The token that an authenticated gateway acts for, as the audit log names it. Anybody may send a token's ID, but only
    /// a gateway may send a namespace with it.
    pub(super) fn issuer(&self, presented: &Presented) -> Option<String> {
        let id = presented.acting_token.filter(|_| presented.acting_namespace.is_some())?;
        self.0.raft.replica().look(|view| {
            let token = view.state.token_with_id(id)?;
            Some(
                token.subject().map_or_else(
                    || format!("token {}", token.spec.name),
                    |subject| format!("login {subject}"),
                ),
            )
        })
    }

    /// Notes that an authenticated call uses its tokens.
    pub(super) fn note_use(&self, presented: &Presented) {
        let Some(proof) = presented.token else { return };
        self.0.raft.replica().look(|view| {
            let now = view.state.now(wall());
            let own = view.state.reauthenticate(&proof, now).ok().map(Token::id);
            let issuer = presented.acting_token.filter(|_| presented.acting_namespace.is_some());
            own.into_iter().chain(issuer).for_each(|id| self.0.uses.note(&view.state, id, now));
        });
    }

    /// The uses of tokens that the state does not record yet.
    pub(crate) fn uses(&self) -> &Uses {
        &self.0.uses
    }

    /// Whose resources a caller reaches now.
    pub(super) fn reach(&self, caller: &Caller) -> Reach {
        match caller {
            Caller::Client(principal) if principal.role == Role::User => {
                self.0.raft.replica().look(|view| view.state.reach_of(principal))
            }
            _ => Reach::default(),
        }
    }

    /// Whether a sandbox exists, and is beyond this reach.
    pub(super) fn is_beyond(&self, reach: &Reach, id: &SandboxId) -> bool {
        self.0
            .raft
            .replica()
            .look(|view| view.state.sandbox(id).is_some_and(|found| !reach.includes(found.owner())))
    }

    /// Counts and logs the status of a call, if it is a denial.
    pub(super) fn record(
        &self,
        status: &Status,
        path: &str,
        caller: Option<&Caller>,
        remote: Option<SocketAddr>,
    ) {
        let reason = match status.code() {
            Code::Unauthenticated => "unauthenticated",
            Code::PermissionDenied => "permission_denied",
            _ => return,
        };
        self.0.metrics.access_denied.get_or_create(&OneLabel { name: "reason", value: reason }).inc();
        // A flood of denials must not flood the log. The first line of the next second counts those that were left out.
        let mut denials = self.0.denials.lock();
        let mut unlogged = 0;
        if denials.since.elapsed() >= Duration::from_secs(1) {
            unlogged = denials.count.saturating_sub(LOGGED_PER_SECOND);
            *denials = DenialCount { since: Instant::now(), count: 0 };
        }
        denials.count = denials.count.saturating_add(1);
        if denials.count > LOGGED_PER_SECOND {
            return;
        }
        drop(denials);
        tracing::warn!(
            method = path,
            principal = caller.map(tracing::field::display),
            remote = remote.map(tracing::field::display),
            reason = status.message(),
            unlogged = (unlogged > 0).then_some(unlogged),
            "access denied"
        );
    }
}
