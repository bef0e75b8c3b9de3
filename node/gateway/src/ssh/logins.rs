//! Decides who may log in.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use russh::keys::{Algorithm, PublicKey};
use sandkeeper_client::{Client, ClientError, Code, ConfigError, v1};
use sandkeeper_transport::shares::{Claim, Full, Permit, Pool};
use tokio::time::sleep;

use super::boxes::{Boxes, describe};
use super::commands::{UsageError, namespace_of_user};
use super::config::SshConfig;
use super::limits::{Slot, Slots};
use crate::cache::Cache;
use crate::gateway::Gateway;
use crate::rate::{Rate, client_of};

/// The most connections that have not logged in yet, from one address and in total.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 64;
const MAX_HANDSHAKES: usize = 1_024;
/// One key may hold one in this many of the connections.
const KEY_SHARE: usize = 64;
/// The most connections with a wide window for their input.
const WIDE_CONNECTIONS: usize = 128;
const RAISE_LIMIT: &str = "raise `ssh_max_connections` on the gateway";
/// A connection that fails to log in counts as this many logins.
const FAILURE_COST: u32 = 10;
/// How often the key of an open connection is checked, so that the connection ends within 5 s of the key.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The deadline of that check. A control node that hangs gets a third of it. A check without a response ends nothing.
const RECHECK_DEADLINE: Duration = Duration::from_secs(6);

/// What all connections of a listener share.
pub(super) struct Logins {
    gateway: Gateway,
    config: Arc<SshConfig>,
    login_rate: Rate,
    signup_rate: Rate,
    handshakes: Slots<IpAddr>,
    per_key: usize,
    keys: Slots<String>,
    connections: Pool,
    channels: Pool,
    wide: Pool,
    /// Lets the connections of one key share their checks. A result expires before the first check of a later login.
    rechecks: Cache<Registration, String>,
}

/// What the cluster knows about a key.
#[derive(Clone)]
pub(super) enum Registration {
    Known(Box<v1::SshKey>),
    /// The key is unknown or unverified, and may sign up.
    Open,
    Denied,
}

/// Why a key whose signature was verified cannot log in. The text is for its user.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoginRefusal {
    #[error(transparent)]
    UserName(#[from] UsageError),
    #[error("your key is not registered")]
    NotRegistered,
    #[error("the gateway cannot check your key now; try again later")]
    LookupFailed,
    #[error(
        "too many new keys have signed up from your address; try again later, or raise `ssh_signup_rate` on the gateway"
    )]
    SignupRate,
    /// With the cluster's error, as [`describe`] words it.
    #[error("cannot sign up: {0}")]
    SignupFailed(String),
    #[error("too many connections (at most {per_key} for each key); close some, or {RAISE_LIMIT}")]
    KeyLimit { per_key: usize },
    #[error(transparent)]
    Full(#[from] Full),
    #[error(transparent)]
    Client(#[from] ConfigError),
}

/// A connection's verified key.
pub(super) struct Login {
    pub(super) boxes: Boxes,
    public_key: String,
    _key_slot: Slot<String>,
    _connection: Permit,
}

/// The key in the format of a public key file. `None`: the signature algorithm is too weak.
pub(super) fn acceptable_key(key: &PublicKey, algorithm: &Algorithm) -> Option<String> {
    let is_weak = matches!(algorithm, Algorithm::Dsa | Algorithm::Rsa { hash: None });
    key.to_openssh().ok().filter(|_| !is_weak)
}

impl Logins {
    pub(super) fn new(gateway: Gateway, config: SshConfig) -> Self {
        let size = config.max_connections.get() as usize;
        let per_key = size.div_ceil(KEY_SHARE);
        Self {
            gateway,
            login_rate: Rate::new(config.login_rate, Duration::from_mins(1)),
            signup_rate: Rate::new(config.signup_rate, Duration::from_hours(1)),
            handshakes: Slots::new(MAX_HANDSHAKES_PER_ADDRESS, MAX_HANDSHAKES),
            per_key,
            keys: Slots::new(per_key, usize::MAX),
            connections: Pool::new(size, "SSH connections of this gateway", RAISE_LIMIT),
            channels: Pool::new(size, "SSH channels of this gateway", RAISE_LIMIT),
            wide: Pool::new(WIDE_CONNECTIONS, "wide windows", ""),
            rechecks: Cache::new(RECHECK_INTERVAL / 2),
            config: Arc::new(config),
        }
    }

    pub(super) fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// Admits a new connection. The error is for its user.
    pub(super) fn admit(&self, remote: SocketAddr) -> Result<Slot<IpAddr>, &'static str> {
        let address = client_of(remote);
        let is_within_rate = self.login_rate.admit(address);
        if !is_within_rate {
            return Err(
                "too many logins from your address; try again in a minute, or raise `ssh_login_rate` on the gateway",
            );
        }
        self.handshakes.take(address).ok_or("too many logins are in progress (at most 64 from an address, and 1024 in total); try again, or add a gateway")
    }

    pub(super) fn count_failure(&self, remote: SocketAddr) {
        // `admit` has counted one already.
        self.login_rate.charge(client_of(remote), FAILURE_COST - 1);
    }

    /// Looks a key up. This changes nothing, so it needs no signature.
    ///
    /// Anybody may have registered an unverified key. It counts only if the user name names its namespace, so that its
    /// owner never enters somebody else's box by accident, and the client goes on to its next key.
    pub(super) async fn look_up(&self, public_key: &str, user: &str) -> Result<Registration, ClientError> {
        let named_namespace = namespace_of_user(user);
        Ok(match (self.resolve(self.gateway.own_client(), public_key).await?, named_namespace) {
            (Registration::Known(key), Some(named_namespace)) if key.namespace == named_namespace => {
                Registration::Known(key)
            }
            (_, Some(_)) => Registration::Denied,
            (Registration::Known(key), None) if key.unverified => {
                // SSH cannot tell the client why a key is refused.
                tracing::info!(key = %key.id, "ignored an unverified SSH key: it logs in as ns+{}", key.namespace);
                self.unknown()
            }
            (registration, None) => registration,
        })
    }

    fn unknown(&self) -> Registration {
        if self.config.signup_quota.is_some() { Registration::Open } else { Registration::Denied }
    }

    async fn resolve(&self, client: &Client, public_key: &str) -> Result<Registration, ClientError> {
        let request = v1::ResolveSshKeyRequest { public_key: public_key.to_owned(), read: None };
        match client.resolve_ssh_key(request).await {
            Ok(response) => Ok(response.key.map(Box::new).map_or(Registration::Denied, Registration::Known)),
            Err(error) => match error.code() {
                Some(Code::NotFound) => Ok(self.unknown()),
                Some(Code::InvalidArgument | Code::FailedPrecondition) => Ok(Registration::Denied),
                _ => Err(error),
            },
        }
    }

    /// Registers a key whose signature was verified.
    pub(super) async fn sign_up(
        &self,
        public_key: &str,
        remote: SocketAddr,
    ) -> Result<v1::SshKey, LoginRefusal> {
        let is_within_rate = self.signup_rate.admit(client_of(remote));
        if !is_within_rate {
            return Err(LoginRefusal::SignupRate);
        }
        let request =
            v1::SignUpSshKeyRequest { public_key: public_key.to_owned(), limits: self.config.signup_quota };
        let response = self.gateway.own_client().sign_up_ssh_key(request).await;
        Ok(response.map_err(|error| LoginRefusal::SignupFailed(describe(&error)))?.key.unwrap_or_default())
    }

    /// Logs in a key whose signature was verified.
    pub(super) fn log_in(
        &self,
        key: v1::SshKey,
        public_key: String,
        remote: SocketAddr,
    ) -> Result<Login, LoginRefusal> {
        let slot = self.keys.take(key.id.clone()).ok_or(LoginRefusal::KeyLimit { per_key: self.per_key })?;
        let permit = self.connections.take(&Claim::namespace(&key.namespace))?;
        let client = self.gateway.own_client().with_acting_grants(key.grants());
        let client = client
            .with_interface("ssh", Some(remote))
            .with_acting_ssh_key(&key.id)?
            .acting_for(&key.namespace, &format!("ssh:{}", key.id))?;
        Ok(Login {
            boxes: Boxes::new(client, key, Arc::clone(&self.config)),
            public_key,
            _key_slot: slot,
            _connection: permit,
        })
    }

    /// Counts a channel.
    pub(super) fn admit_channel(&self, login: &Login) -> Result<Permit, Full> {
        self.channels.take(&Claim::namespace(&login.boxes.key().namespace))
    }

    /// The permit for a wide window, if one is free.
    pub(super) fn widen(&self, login: &Login) -> Option<Permit> {
        self.wide.take(&Claim::namespace(&login.boxes.key().namespace)).ok()
    }

    /// Completes when the key is no longer registered as it was at the login.
    pub(super) async fn revoked(&self, login: &Login) {
        let client = self.gateway.own_client().with_deadline(RECHECK_DEADLINE);
        loop {
            sleep(RECHECK_INTERVAL).await;
            let resolve =
                async { self.resolve(&client, &login.public_key).await.map_err(|error| error.to_string()) };
            match self.rechecks.get_or(&login.public_key, Box::pin(resolve)).await {
                Ok(Registration::Known(now)) => {
                    let then = login.boxes.key();
                    if now.namespace != then.namespace
                        || now.grants != then.grants
                        || now.boxes_of != then.boxes_of
                    {
                        return;
                    }
                }
                Ok(Registration::Open | Registration::Denied) => return,
                Err(error) => tracing::debug!(%error, "cannot check the key of an SSH connection"),
            }
        }
    }
}
