//! The certificate, key and CA bundle of a control node or an agent, reloaded when their files change.

use std::fmt;
use std::path::{Path, PathBuf};
use std::slice;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::pki_types::UnixTime;
use rustls::sign::CertifiedKey;
use sandkeeper_pki::{CertificateInfo, Error, Identity, Kind, files};
use sandkeeper_system::unix_time;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::config::{Chain, certified_key, parse_chain, root_store};
use super::failure::explain;
use super::verify::{Side, verify_chain};

/// How often the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Handshakes make the files be read sooner, but not more often than this.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_millis(20);

/// The contents of the three files.
#[derive(PartialEq, Eq)]
struct Texts {
    ca: String,
    certificate: String,
    key: String,
}

impl Texts {
    fn read(dir: &Path) -> Result<Self, Error> {
        Ok(Self {
            ca: files::read(dir, files::CA)?,
            certificate: files::read(dir, files::CERTIFICATE)?,
            key: files::read(dir, files::KEY)?,
        })
    }
}

/// One consistent set of files.
pub(super) struct Loaded {
    texts: Texts,
    pub roots: Arc<RootCertStore>,
    pub key: Arc<CertifiedKey>,
    pub identity: Identity,
    info: Arc<CertificateInfo>,
    root_fingerprint: String,
    trusted: Vec<String>,
    expires: SystemTime,
}

impl Loaded {
    fn new(dir: &Path, texts: Texts) -> Result<Self, Error> {
        let in_file = |name| move |error: Error| error.in_file(&dir.join(name));
        let bundle = parse_chain(&texts.ca).map_err(in_file(files::CA))?;
        let roots = root_store(&bundle).map_err(in_file(files::CA))?;
        let mut chain = parse_chain(&texts.certificate).map_err(in_file(files::CERTIFICATE))?;
        // An expired certificate must load too, so it is verified at the end of its validity.
        let time = SystemTime::now().min(CertificateInfo::parse(&chain[0])?.not_after);
        let (info, identity) = verify_own(&roots, &chain, time).map_err(in_file(files::CERTIFICATE))?;
        let trusted = bundle.iter().map(|root| sandkeeper_pki::fingerprint(root)).collect();
        let root = bundle
            .into_iter()
            .find(|root| {
                root_store(slice::from_ref(root)).is_ok_and(|one| verify_own(&one, &chain, time).is_ok())
            })
            .ok_or_else(|| in_file(files::CA)(Error::invalid("no CA in this file signs the certificate")))?;
        let root_fingerprint = sandkeeper_pki::fingerprint(&root);
        // A joining machine knows only the root's fingerprint, so the root is sent along.
        if !chain.contains(&root) {
            chain.push(root);
        }
        let ends = chain.iter().filter_map(|der| CertificateInfo::parse(der).ok()).map(|info| info.not_after);
        let expires = ends.min().unwrap_or(info.not_after);
        let key = certified_key(chain, &texts.key).map_err(in_file(files::KEY))?;
        Ok(Self { texts, roots, key, identity, info: Arc::new(info), root_fingerprint, trusted, expires })
    }
}

/// Checks that others who trust `roots` would accept `chain` at `time`.
fn verify_own(
    roots: &Arc<RootCertStore>,
    chain: &Chain,
    time: SystemTime,
) -> Result<(CertificateInfo, Identity), Error> {
    let time = UnixTime::since_unix_epoch(unix_time::since_epoch(time));
    let info = CertificateInfo::parse(&chain[0])?;
    let identity = info.identity.clone().ok_or_else(|| {
        Error::invalid("the certificate needs exactly one URI name of the form spiffe://CLUSTER/ROLE/NAME")
    })?;
    let sides = if identity.kind == Kind::Node { &[Side::Client, Side::Server][..] } else { &[Side::Client] };
    for side in sides {
        verify_chain(roots, *side, (&chain[0], &chain[1..]), time).map_err(|error| {
            Error::Invalid(format!(
                "the certificate of {} cannot be used: {}",
                identity.path(),
                explain(&error)
            ))
        })?;
    }
    Ok((info, identity))
}

/// The credentials in a TLS directory. Clones share them.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    identity: Identity,
    current: watch::Sender<Arc<Loaded>>,
    /// Serializes reloads, so that an older read never replaces a newer one.
    reloading: Mutex<()>,
    handshake: Notify,
    failures: AtomicU64,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.0.dir).finish()
    }
}

impl Credentials {
    /// Reads `ca.crt`, `tls.crt` and `tls.key`. This blocks. The certificate may have expired: see [`Self::expires`].
    ///
    /// # Errors
    /// If a file is missing or malformed, the key does not match, or the certificate has no identity, is not valid yet,
    /// or is not signed by a CA in `ca.crt`.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let loaded = Loaded::new(dir, Texts::read(dir)?)?;
        Ok(Self(Arc::new(Shared {
            dir: dir.to_owned(),
            identity: loaded.identity.clone(),
            current: watch::Sender::new(Arc::new(loaded)),
            reloading: Mutex::default(),
            handshake: Notify::new(),
            failures: AtomicU64::new(0),
        })))
    }

    /// Reads the files again, and returns whether they have changed. This blocks.
    ///
    /// # Errors
    /// As for [`Self::load`], and if the identity has changed or a new certificate has expired. The previous
    /// credentials stay in use.
    pub fn reload(&self) -> Result<bool, Error> {
        let Shared { dir, identity, .. } = &*self.0;
        let _alone = self.0.reloading.lock().unwrap_or_else(PoisonError::into_inner);
        let texts = Texts::read(dir)?;
        let previous = self.current();
        if texts == previous.texts {
            return Ok(false);
        }
        let mut loaded = Loaded::new(dir, texts)?;
        if loaded.identity != *identity {
            let message =
                format!("the certificate is for {}, but this process is {identity}", loaded.identity);
            return Err(Error::Invalid(message).in_file(&dir.join(files::CERTIFICATE)));
        }
        if loaded.info != previous.info && loaded.expires < SystemTime::now() {
            return Err(Error::invalid("the certificate has expired").in_file(&dir.join(files::CERTIFICATE)));
        }
        // Open connections compare this pointer to learn whether they must be verified again.
        if loaded.texts.ca == previous.texts.ca {
            loaded.roots = Arc::clone(&previous.roots);
        }
        self.0.current.send_replace(Arc::new(loaded));
        Ok(true)
    }

    /// Replaces `ca.crt`, unless the holder's own certificate would no longer be accepted. This blocks.
    ///
    /// # Errors
    /// As for [`Self::load`]. The file is then unchanged.
    pub fn replace_ca(&self, ca: &str) -> Result<(), Error> {
        let dir = self.dir();
        Loaded::new(dir, Texts { ca: ca.to_owned(), ..Texts::read(dir)? })?;
        files::write(dir, files::CA, ca)?;
        self.reload().map(drop)
    }

    /// Reloads the files within a second of each change, and logs the outcome. It never returns.
    pub async fn keep_reloading(self) {
        let mut previous = None;
        let mut logged = None;
        loop {
            let _ = timeout(RELOAD_INTERVAL, self.0.handshake.notified()).await;
            let this = self.clone();
            let Ok(reloaded) = spawn_blocking(move || this.reload()).await else { continue };
            if matches!(reloaded, Ok(true)) {
                tracing::info!(dir = %self.dir().display(), "reloaded the TLS certificates");
            }
            let error = reloaded.err().map(|error| error.to_string());
            // A key and its certificate are replaced one after the other, so an error counts only if it lasts.
            if error.is_none() {
                logged = None;
            } else if error == previous && error != logged {
                self.0.failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(error, "cannot reload the TLS certificates; the previous ones stay in use");
                logged.clone_from(&error);
            }
            previous = error;
            sleep(MIN_RELOAD_INTERVAL).await;
        }
    }

    /// The TLS directory.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// The holder. It is the same after every reload.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// The current certificate.
    pub fn certificate(&self) -> Arc<CertificateInfo> {
        Arc::clone(&self.current().info)
    }

    /// When the first certificate of the current chain expires, be it the holder's or a CA's.
    pub fn expires(&self) -> SystemTime {
        self.current().expires
    }

    /// The current contents of `tls.crt`.
    pub fn certificate_pem(&self) -> String {
        self.current().texts.certificate.clone()
    }

    /// The current contents of `ca.crt`.
    pub fn ca_pem(&self) -> String {
        self.current().texts.ca.clone()
    }

    /// The fingerprint of the root that the current certificate leads to, for `Dialer::pinned`.
    pub fn ca_fingerprint(&self) -> String {
        self.current().root_fingerprint.clone()
    }

    /// The fingerprints of the roots in the current `ca.crt`.
    pub fn trusted_fingerprints(&self) -> Vec<String> {
        self.current().trusted.clone()
    }

    /// Checks that a certificate with its intermediates is valid now and leads to a CA in the current `ca.crt`.
    pub fn verify(&self, certificate: &str) -> Result<(), Error> {
        verify_own(&self.current().roots, &parse_chain(certificate)?, SystemTime::now()).map(drop)
    }

    /// How many changes of the files [`Self::keep_reloading`] could not load.
    pub fn reload_failures(&self) -> u64 {
        self.0.failures.load(Ordering::Relaxed)
    }

    fn current(&self) -> Arc<Loaded> {
        Arc::clone(&self.0.current.borrow())
    }

    pub(super) fn for_handshake(&self) -> Arc<Loaded> {
        self.0.handshake.notify_one();
        self.current()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Loaded>> {
        self.0.current.subscribe()
    }
}
