//! Caches the keys of issuers. Anybody can send a JWT that names an unknown key, so fetches are rare and shared.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_oidc::{Claims, Connection, JwtError, KeySet, ProviderError, UnverifiedJwt};
use sandkeeper_statemachine::{Issuer, Label, State};
use tokio::time::{Instant, sleep_until};

/// Keys are fetched again after this time, so that one that the provider has withdrawn stops working.
const FRESH_FOR: Duration = Duration::from_mins(5);
/// Keys that cannot be fetched again work for this long.
const USABLE_FOR: Duration = Duration::from_hours(24);
/// The shortest time between the end of one fetch and the next.
const FETCH_PAUSE: Duration = Duration::from_secs(1);
/// The same after a failure, so that a provider that hangs delays few sign-ins.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Why a JWT is not accepted.
pub(super) enum VerifyError {
    Jwt(JwtError),
    /// The keys that may have signed it cannot be fetched. The log has the cause.
    Provider,
}

/// The keys of each issuer.
#[derive(Default)]
pub(super) struct Keys(Mutex<HashMap<Label, Arc<IssuerKeys>>>);

impl Keys {
    /// The keys of an issuer of this state.
    pub(super) fn of(&self, issuer: &Arc<Issuer>, state: &State) -> Arc<IssuerKeys> {
        let mut all = self.0.lock();
        let is_current = |keys: &&Arc<IssuerKeys>| {
            let old = &keys.issuer;
            (&old.url, &old.audience, &old.keys, &old.ca)
                == (&issuer.url, &issuer.audience, &issuer.keys, &issuer.ca)
        };
        if let Some(keys) = all.get(&issuer.name).filter(is_current) {
            return Arc::clone(keys);
        }
        all.retain(|name, _| state.issuer(name).is_some());
        let keys = Arc::new(IssuerKeys {
            issuer: Arc::clone(issuer),
            pasted: KeySet::parse(&issuer.keys).ok(),
            fetched: Mutex::default(),
            last_fetch: tokio::sync::Mutex::default(),
        });
        all.insert(issuer.name.clone(), Arc::clone(&keys));
        keys
    }
}

/// The keys of one issuer with one set of settings.
pub(super) struct IssuerKeys {
    issuer: Arc<Issuer>,
    pasted: Option<KeySet>,
    fetched: Mutex<Option<Fetched>>,
    /// Locked during a fetch.
    last_fetch: tokio::sync::Mutex<Option<Fetch>>,
}

#[derive(Clone)]
struct Fetched {
    keys: Arc<KeySet>,
    time: Instant,
}

struct Fetch {
    began: Instant,
    ended: Instant,
    error: Option<ProviderError>,
}

impl IssuerKeys {
    /// Verifies a JWT. If no cached key has signed it, the provider may have new ones.
    pub(super) async fn verify(&self, jwt: &UnverifiedJwt<'_>) -> Result<Claims, VerifyError> {
        let verify = |keys: &KeySet| jwt.verify(keys, &self.issuer.url, &self.issuer.audience);
        if let Some(keys) = &self.pasted {
            return verify(keys).map_err(VerifyError::Jwt);
        }
        match self.cached(FRESH_FOR).map(|keys| verify(&keys)) {
            Some(Err(JwtError::Signature)) | None => {}
            Some(verified) => return verified.map_err(VerifyError::Jwt),
        }
        let fetched = self.fetch().await;
        match (self.cached(USABLE_FOR).map(|keys| verify(&keys)), fetched) {
            (Some(Err(JwtError::Signature)) | None, Err(_)) => Err(VerifyError::Provider),
            (verified, _) => verified.unwrap_or(Err(JwtError::Signature)).map_err(VerifyError::Jwt),
        }
    }

    fn cached(&self, max_age: Duration) -> Option<Arc<KeySet>> {
        self.fetched
            .lock()
            .clone()
            .filter(|fetched| fetched.time.elapsed() < max_age)
            .map(|fetched| fetched.keys)
    }

    /// Returns the result of a fetch that began after this call, or of one that has just failed.
    pub(super) async fn fetch(&self) -> Result<(), ProviderError> {
        if self.pasted.is_some() {
            return Ok(());
        }
        let asked = Instant::now();
        let mut last = self.last_fetch.lock().await;
        if let Some(Fetch { began, ended, error }) = &*last {
            if *began >= asked || (error.is_some() && ended.elapsed() < FAILURE_PAUSE) {
                return error.clone().map_or(Ok(()), Err);
            }
            sleep_until(*ended + FETCH_PAUSE).await;
        }
        let began = Instant::now();
        // A caller that leaves cancels the fetch. It still counts, so that leaving early causes no further ones.
        *last = Some(Fetch { began: asked, ended: began, error: None });
        let keys = async { Connection::new(&self.issuer.url, &self.issuer.ca).await?.keys().await };
        let stored = Box::pin(keys).await.map(|keys| {
            *self.fetched.lock() = Some(Fetched { keys: Arc::new(keys), time: began });
        });
        if let Err(error) = &stored {
            tracing::warn!(issuer = %self.issuer.name, %error, "cannot fetch the keys of an issuer");
        }
        *last = Some(Fetch { began, ended: Instant::now(), error: stored.clone().err() });
        stored
    }
}
