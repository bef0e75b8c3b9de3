//! Checks credentials and grants against a state. The receiving node and the decider both use these.

use crate::access::{
    Credential, Isolation, Principal, Role, SshKey, SshKeyId, Token, TokenProof, TokenState,
};
use crate::ids::{Digest, Timestamp};
use crate::network::NetworkMode;
use crate::rejection::Rejection;
use crate::state::{Sandbox, State};

impl State {
    /// The token that `proof` belongs to.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`] if there is none, or it does not work at `now`.
    pub fn authenticate(&self, proof: &TokenProof, now: Timestamp) -> Result<&Token, Rejection> {
        self.token_for_call(proof.hash(), now, now)
    }

    /// The same for a call that is already open. It outlasts the overlap of a rotation.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`].
    pub fn reauthenticate(&self, proof: &TokenProof, now: Timestamp) -> Result<&Token, Rejection> {
        self.token_for_call(proof.hash(), Timestamp(i64::MIN), now)
    }

    /// Whether work that began with the secret of this hash may continue.
    pub(crate) fn keeps_calls_of(&self, hash: Digest, now: Timestamp) -> bool {
        self.token_for_call(hash, Timestamp(i64::MIN), now).is_ok()
    }

    fn token_for_call(&self, hash: Digest, started: Timestamp, now: Timestamp) -> Result<&Token, Rejection> {
        let why = match self.token_with_hash(&hash).map(|token| (token, self.token_state(token, now))) {
            Some((token, _)) if !token.secrets().any(|(known, end)| known == hash && started < end) => {
                format!("token {} was rotated; use its new secret", token.spec.name)
            }
            Some((token, TokenState::Active | TokenState::Used)) => return Ok(token),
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
        let (template, held) = (&sandbox.spec.template, &sandbox.status.held);
        let Some(needed) = principal.grants.isolation() else { return Ok(()) };
        let on_host = template.isolation.is_none() && template.image.is_empty() && {
            let mut agents = held.iter().filter_map(|held| self.agent(&held.agent));
            held.is_empty() || agents.any(|agent| !agent.spec.effective_capabilities().isolates())
        };
        let on_host_network = template.network.mode == Some(NetworkMode::Host)
            || held.iter().any(|held| held.connection.mode == NetworkMode::Host);
        let (what, grant) = match needed {
            _ if on_host => ("runs directly on its host", "process"),
            Isolation::RuntimeAndNetwork if on_host_network => ("uses its host's network", "host-network"),
            _ if template.options().nesting.is_some() && !principal.grants.allows_nesting() => {
                ("uses nesting", "nesting")
            }
            _ => return Ok(()),
        };
        let name = &sandbox.spec.name;
        Err(Rejection::PermissionDenied(format!("{name} {what}, and {principal} lacks the grant `{grant}`")))
    }
}
