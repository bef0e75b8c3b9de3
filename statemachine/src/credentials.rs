//! Checks credentials and grants against a state. The receiving node and the decider both use these.

use std::fmt::Display;

use crate::access::{
    Credential, Isolation, Principal, Role, SshKey, SshKeyId, Token, TokenProof, TokenState,
};
use crate::rejection::Rejection;
use crate::spec::network::NetworkMode;
use crate::state::{Sandbox, State};
use crate::values::ids::{AgentId, Digest, Timestamp};

impl State {
    /// The token that `proof` belongs to.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`] if there is none, or it does not work at `now`.
    pub fn authenticate(&self, proof: &TokenProof, now: Timestamp) -> Result<&Token, Rejection> {
        self.token_for_call(proof.hash(), now, now)
    }

    /// Like [`Self::authenticate`], for a call that is already open. It outlasts the overlap of a rotation.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`].
    pub fn reauthenticate(&self, proof: &TokenProof, now: Timestamp) -> Result<&Token, Rejection> {
        self.token_for_call(proof.hash(), Timestamp(i64::MIN), now)
    }

    /// Whether work that began with the secret of this hash may continue.
    pub(crate) fn accepts_open_calls_of(&self, hash: Digest, now: Timestamp) -> bool {
        self.token_for_call(hash, Timestamp(i64::MIN), now).is_ok()
    }

    fn token_for_call(&self, hash: Digest, started: Timestamp, now: Timestamp) -> Result<&Token, Rejection> {
        let why = match self.token_with_hash(&hash).map(|token| (token, self.token_state(token, now))) {
            Some((token, _)) if !token.secrets().any(|(known, end)| known == hash && started < end) => {
                format!("token {} was rotated; use its new secret", token.spec.name)
            }
            Some((token, TokenState::Active | TokenState::Used)) => return Ok(token),
            Some((token, TokenState::Expired)) if token.login.is_some() => {
                "the login has expired; sign in again".to_owned()
            }
            Some((token, TokenState::Expired)) => {
                format!("token {} has expired; ask an admin for a new one", token.spec.name)
            }
            Some((token, TokenState::Disabled)) => format!(
                "token {} comes from a backup, and is disabled until `sandkeeper cluster confirm-restore` is run with \
                 an admin certificate",
                token.spec.name
            ),
            None => {
                "the token is unknown to this cluster, or was revoked; ask an admin for a new one".to_owned()
            }
        };
        Err(Rejection::Unauthenticated(why))
    }

    /// The SSH key with this SHA-256.
    ///
    /// # Errors
    /// [`Rejection::SshKeyNotFound`] if there is none at `now`, and [`Rejection::FailedPrecondition`] if it is disabled.
    pub fn authenticate_ssh_key(&self, digest: &Digest, now: Timestamp) -> Result<&SshKey, Rejection> {
        let id = SshKeyId::of(digest);
        let key = self.ssh().key(id).filter(|key| key.public.digest == *digest && key.is_live(now));
        let key = key.ok_or(Rejection::SshKeyNotFound(id))?;
        if self.unconfirmed_restore().is_some_and(|restored| key.created <= restored.time) {
            return Err(Rejection::FailedPrecondition(format!(
                "SSH key {id} comes from a backup, and is disabled until `sandkeeper cluster confirm-restore` is run"
            )));
        }
        Ok(key)
    }

    /// Checks that a principal's credential is still valid at `now`, and that a token gives what the principal claims.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`].
    pub fn check_principal(&self, principal: &Principal, now: Timestamp) -> Result<(), Rejection> {
        let why = match &principal.credential {
            Credential::Token(proof) if self.reauthenticate(proof, now)?.backs(principal) => return Ok(()),
            Credential::Token(_) => "the principal does not match its token".to_owned(),
            Credential::Certificate { identity, enrolled } if !self.is_revoked(identity, *enrolled) => {
                return Ok(());
            }
            Credential::Certificate { identity, .. } => format!("the certificate of {identity} was revoked"),
        };
        Err(Rejection::Unauthenticated(why))
    }

    /// Whether a valid principal is a gateway, even if it acts as a user.
    pub(crate) fn is_gateway(&self, principal: &Principal) -> bool {
        match &principal.credential {
            Credential::Token(proof) => {
                self.token_with_hash(&proof.hash()).is_some_and(|token| token.spec.role == Role::Gateway)
            }
            Credential::Certificate { identity, .. } => identity.starts_with("gateway/"),
        }
    }

    /// Checks that a principal has the grants for running its own programs in a sandbox, which somebody else may have
    /// created.
    ///
    /// # Errors
    /// [`Rejection::PermissionDenied`].
    pub fn may_enter(&self, principal: &Principal, sandbox: &Sandbox) -> Result<(), Rejection> {
        self.host_access(sandbox).check(principal, &sandbox.spec.name)
    }

    /// A sandbox's access to its host.
    pub fn host_access(&self, sandbox: &Sandbox) -> HostAccess {
        let template = &sandbox.spec.template;
        let held = &sandbox.status.held;
        HostAccess {
            process: template.isolation.is_none()
                && template.image.is_empty()
                && (held.is_empty() || held.iter().any(|held| self.is_known_not_to_isolate(&held.agent))),
            network: template.network.mode == Some(NetworkMode::Host)
                || held.iter().any(|held| held.connection.mode == NetworkMode::Host),
            nesting: template.options().has_nesting(),
            devices: template.options().devices.is_some(),
        }
    }

    fn is_known_not_to_isolate(&self, agent: &AgentId) -> bool {
        self.agent(agent).is_some() && !self.isolates(agent)
    }

    /// Whether this agent exists, and hides its host's files even from a sandbox without an image.
    pub fn isolates(&self, agent: &AgentId) -> bool {
        self.agent(agent).is_some_and(|agent| agent.spec.effective_capabilities().isolates())
    }
}

/// A sandbox's access to its host. Entering the sandbox needs a grant for each kind of access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostAccess {
    /// It runs directly on its host.
    pub process: bool,
    /// It uses its host's network.
    pub network: bool,
    /// It may run containers.
    pub nesting: bool,
    /// It has devices.
    pub devices: bool,
}

impl HostAccess {
    /// The most that a sandbox can have.
    pub const ALL: Self = Self { process: true, network: true, nesting: true, devices: true };

    /// Checks that a principal has the grants for the sandbox `name`.
    ///
    /// # Errors
    /// [`Rejection::PermissionDenied`].
    pub fn check(self, principal: &Principal, name: &dyn Display) -> Result<(), Rejection> {
        let (what, grant) = match principal.grants.isolation() {
            Some(_) if self.process => ("runs directly on its host", "process"),
            Some(Isolation::RuntimeAndNetwork) if self.network => ("uses its host's network", "host-network"),
            _ if self.devices && !principal.may_use_devices() => ("has devices", "devices"),
            _ if self.nesting && !principal.grants.allows_nesting() => ("uses nesting", "nesting"),
            _ => return Ok(()),
        };
        Err(Rejection::PermissionDenied(format!("{name} {what}, and {principal} lacks the grant `{grant}`")))
    }
}
