//! The settings of the SSH server.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use russh::keys::ssh_key::private::Ed25519Keypair;
use russh::keys::{HashAlg, PrivateKey};
use sandkeeper_client::v1;

const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_mins(5);
const DEFAULT_LOGIN_RATE: NonZeroU32 = NonZeroU32::new(600).expect("it is not zero");
const DEFAULT_MAX_CONNECTIONS: NonZeroU32 = NonZeroU32::new(4_096).expect("it is not zero");
const DEFAULT_SIGNUP_RATE: NonZeroU32 = NonZeroU32::new(20).expect("it is not zero");

/// The settings of an [`SshListener`](crate::SshListener).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SshConfig {
    /// Boxes are created from this template. It need not exist yet.
    pub template: v1::TemplateRef,
    /// How long a new box keeps running after its last connection has closed.
    pub idle_timeout: Duration,
    /// The action after the idle timeout.
    pub idle_action: v1::IdleAction,
    /// If set, an unknown key gets a namespace of its own with this quota.
    pub signup_quota: Option<v1::QuotaLimits>,
    /// Logins per minute from one address.
    pub login_rate: NonZeroU32,
    /// Signups per hour from one address.
    pub signup_rate: NonZeroU32,
    /// The most connections that have logged in, and the most channels. The namespaces share both.
    pub max_connections: NonZeroU32,
    /// `None`: the cluster's host key.
    pub host_key: Option<HostKey>,
}

impl SshConfig {
    /// The default settings, which admit only registered keys.
    pub fn new(template: v1::TemplateRef) -> Self {
        Self {
            template,
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
            idle_action: v1::IdleAction::Suspend,
            signup_quota: None,
            login_rate: DEFAULT_LOGIN_RATE,
            signup_rate: DEFAULT_SIGNUP_RATE,
            max_connections: DEFAULT_MAX_CONNECTIONS,
            host_key: None,
        }
    }
}

/// The private key with which the server proves its identity.
#[derive(Clone)]
pub struct HostKey(pub(super) PrivateKey);

/// Why a text is not a usable host key.
#[derive(Debug, thiserror::Error)]
#[error("{0}; create a key with `ssh-keygen -t ed25519 -N '' -f FILE`")]
pub struct HostKeyError(&'static str);

impl HostKey {
    /// Parses a private key file of OpenSSH.
    pub fn from_openssh(text: &str) -> Result<Self, HostKeyError> {
        let key = PrivateKey::from_openssh(text)
            .map_err(|_| HostKeyError("it is not a private key in OpenSSH's format"))?;
        if key.is_encrypted() {
            return Err(HostKeyError("the key has a passphrase"));
        }
        let data = key.public_key().key_data();
        if !(data.is_ed25519() || data.is_ecdsa()) {
            return Err(HostKeyError("the key is neither Ed25519 nor ECDSA"));
        }
        Ok(Self(key))
    }

    pub(super) fn from_seed(seed: &[u8]) -> Option<Self> {
        Some(Self(Ed25519Keypair::from_seed(seed.try_into().ok()?).into()))
    }

    /// As `ssh-keygen -l` prints it.
    pub(super) fn fingerprint(&self) -> String {
        self.0.public_key().fingerprint(HashAlg::Sha256).to_string()
    }
}

impl fmt::Debug for HostKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.fingerprint())
    }
}
