//! This node's certificates, and whether it demands certificates and tokens from others.
//!
//! Architecture invariant: a node that was secured once never accepts plain text again, whatever its flags.

mod certificates;
pub mod marker;
mod ports;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sandkeeper_async::try_blocking;
use sandkeeper_control_log::storage::{StorageError, describe};
use sandkeeper_control_settings::Config;
use sandkeeper_pki::CertificateInfo;
use sandkeeper_statemachine::{SECURITY_SINCE, State, Timestamp};
use sandkeeper_system::unix_time;
use sandkeeper_transport::tls::Credentials;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::replica::Replica;

pub use self::ports::Port;

/// The least time between two checks of the state for a new mode or new revocations.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Why a node cannot run with its security settings.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecurityError {
    /// The node is secured but has no TLS directory.
    #[error("this node belongs to a secured cluster and needs its certificates; start it with --tls-dir")]
    NoCertificates,
    /// A file of the TLS directory cannot be used.
    #[error("cannot use the TLS directory: {0}")]
    Files(sandkeeper_pki::Error),
    /// The cluster could not record that it is secured.
    #[error("a secured cluster needs cluster version {SECURITY_SINCE}; remove --max-cluster-version")]
    Version,
    /// The marker file cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The security mode and the credentials of this node. Clones share them. The default is an open node without TLS.
#[derive(Clone, Default)]
pub struct NodeSecurity(Arc<Shared>);

#[derive(Default)]
struct Shared {
    credentials: Option<Credentials>,
    data_dir: PathBuf,
    secured: AtomicBool,
    beyond_loopback: bool,
    replica: OnceLock<Replica>,
    /// Signalled when the mode or the revocations change, so that open connections are checked again.
    changed: watch::Sender<()>,
    failures: ports::Failures,
}

impl fmt::Debug for NodeSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeSecurity").field("secured", &self.is_secured()).finish_non_exhaustive()
    }
}

impl NodeSecurity {
    /// Reads the mode and the certificates. A new node that has certificates is marked as secured. This blocks.
    pub fn open(config: &Config, is_new: bool) -> Result<Self, SecurityError> {
        let credentials = config.tls_dir.as_deref().map(|dir| certificates::load(dir, &config.name));
        let credentials = credentials.transpose().map_err(SecurityError::Files)?;
        if is_new && credentials.is_some() {
            if config.bootstrap_expect.is_some() && config.max_cluster_version < SECURITY_SINCE {
                return Err(SecurityError::Version);
            }
            marker::write(&config.data_dir)?;
        }
        let secured = marker::exists(&config.data_dir)?;
        if secured && credentials.is_none() {
            return Err(SecurityError::NoCertificates);
        }
        let listeners = [config.listen_api, config.listen_peer];
        Ok(Self(Arc::new(Shared {
            credentials,
            data_dir: config.data_dir.clone(),
            secured: secured.into(),
            beyond_loopback: listeners.iter().any(|address| !address.ip().to_canonical().is_loopback()),
            ..Shared::default()
        })))
    }

    /// Whether this node requires TLS and credentials. It follows [`State::is_secured`] within 50 ms, and takes no lock.
    pub fn is_secured(&self) -> bool {
        self.0.secured.load(Ordering::Acquire)
    }

    pub fn listens_beyond_loopback(&self) -> bool {
        self.0.beyond_loopback
    }

    /// Whether this node is open and listens for clients or peers beyond loopback.
    pub fn is_exposed(&self) -> bool {
        self.0.beyond_loopback && !self.is_secured()
    }

    /// This node's credentials, if it has a TLS directory.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.0.credentials.as_ref()
    }

    /// When this node's certificate or one of its CAs expires, in Unix nanoseconds. 0 if it has no certificate.
    pub fn expire_time(&self) -> i64 {
        self.credentials().map_or(0, |own| unix_time::to_nanos(own.expires()))
    }

    fn is_revoked(&self, certificate: &CertificateInfo) -> bool {
        let Some(identity) = &certificate.identity else { return false };
        let Some(replica) = self.0.replica.get() else { return false };
        let path = identity.path();
        let enrolled = Timestamp(certificate.enrolled_nanos());
        replica.look(|view| view.state.is_revoked(&path, enrolled))
    }

    /// Takes the mode and the revocations from the state. Call it before any connection is made.
    pub(crate) async fn attach(&self, replica: &Replica) -> Result<(), SecurityError> {
        self.0.replica.get_or_init(|| replica.clone());
        self.adopt_mode(replica).await?;
        if self.is_exposed() {
            warn!(
                "this cluster is open and this node listens beyond loopback: anybody who reaches its ports can run \
                 programs on every agent; secure the cluster as described in docs/operate/tls.md"
            );
        }
        Ok(())
    }

    /// Follows the state and the TLS directory. Returns only if the node must stop.
    pub(crate) async fn run(self, replica: Replica) -> SecurityError {
        let keep_certificates = async {
            if let Some(credentials) = self.credentials() {
                tokio::join!(credentials.clone().keep_reloading(), certificates::keep_renewing(credentials));
            }
            std::future::pending().await
        };
        tokio::select! {
            error = self.follow(&replica) => error,
            never = keep_certificates => never,
        }
    }

    async fn follow(&self, replica: &Replica) -> SecurityError {
        let mut views = replica.subscribe();
        let mut known = None;
        loop {
            if let Err(error) = self.adopt_mode(replica).await {
                return error;
            }
            let revocations = Some(replica.look(|view| summarize_revocations(&view.state)));
            if known != revocations {
                known = revocations;
                self.0.changed.send_replace(());
                if self.credentials().is_some_and(|own| self.is_revoked(&own.certificate())) {
                    warn!(
                        "this node's certificate is revoked; other nodes refuse it until it gets a new one"
                    );
                }
            }
            sleep(CHECK_INTERVAL).await;
            if views.changed().await.is_err() {
                // The state machine has stopped, and reports why.
                std::future::pending::<()>().await;
            }
        }
    }

    async fn adopt_mode(&self, replica: &Replica) -> Result<(), SecurityError> {
        if self.is_secured() || !replica.look(|view| view.state.is_secured()) {
            return Ok(());
        }
        self.0.secured.store(true, Ordering::Release);
        self.0.changed.send_replace(());
        info!("the cluster is secured; this node now refuses plain text");
        let data_dir = self.0.data_dir.clone();
        if let Ok(Err(error)) = try_blocking(move || marker::write(&data_dir)).await {
            // The state has the mode too, so the next start writes the marker.
            warn!(error = describe(&error), "cannot mark the data directory as secured");
        }
        self.credentials().map(drop).ok_or(SecurityError::NoCertificates)
    }
}

/// A value that changes with every revocation, because revocations are only added or moved to a later time.
fn summarize_revocations(state: &State) -> (usize, i128) {
    (state.revocations().len(), state.revocations().map(|(_, time)| i128::from(time.0)).sum())
}
