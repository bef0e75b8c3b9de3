//! Sends finished submissions to their `callback_url`.
//!
//! The cluster stores a callback with its job. The gateway that has accepted the submission waits for the result. In case
//! it stops first, every gateway also looks for due callbacks to the hosts that it allows. A claim in the cluster decides
//! which of them delivers. Below cluster version 17, a callback exists only in the memory of the first gateway.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use parking_lot::Mutex;
use sandkeeper_async::try_blocking;
use sandkeeper_client::{Client, ClientError, v1};
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::sync::OnceCell;
use tokio::time::sleep;
use url::Url;
use uuid::Uuid;

use super::call::Call;
use super::error::Error;
use super::scratch::Scratch;
use super::status::Status;
use super::view::View;
use crate::admission::{Admission, claim_of};
use crate::config::CallbackHost;
use crate::gateway::Gateway;

pub(super) const TRIES: u32 = 3;
/// The deadline of each try.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_URL_BYTES: usize = 2048;
const MAX_PENDING: usize = 2048;
/// A call that waits for a job counts towards its token's `user_concurrency`. Further callbacks poll at intervals.
const MAX_LONG_POLLS: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Longer than a submission can wait for capacity and run.
const MAX_WAIT_HOURS: u64 = 3;
/// The longest wait for the job in one call.
const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// The pause after the first try. It grows with each.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long callbacks go on at shutdown. The server waits a little longer.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(9);
/// How often a gateway looks for due callbacks, and the pause between two pages of them.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
const PAGE_PAUSE: Duration = Duration::from_millis(100);

/// Why a `callback_url` is rejected. The text continues that name.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallbackUrlError {
    #[error("must be an HTTP or HTTPS URL of at most {MAX_URL_BYTES} bytes")]
    Invalid,
    #[error("is not allowed; add its host and port to `judge0_callback_hosts` on the gateway")]
    NotAllowed,
}

pub(super) fn check_url(text: &str, allowed: &[CallbackHost]) -> Result<Url, CallbackUrlError> {
    let url = (text.len() <= MAX_URL_BYTES).then(|| Url::parse(text).ok()).flatten();
    match url.filter(|url| matches!(url.scheme(), "http" | "https")) {
        Some(url) if allowed.iter().any(|host| host.allows(&url)) => Ok(url),
        Some(_) => Err(CallbackUrlError::NotAllowed),
        None => Err(CallbackUrlError::Invalid),
    }
}

/// What the callbacks of a gateway share.
pub(super) struct Callbacks {
    gateway: Gateway,
    pending: Pool,
    /// The jobs whose callbacks this gateway is working on.
    jobs: Mutex<HashSet<String>>,
    long_polls: Pool,
    http: OnceCell<reqwest::Client>,
}

impl Callbacks {
    /// Looks for due callbacks until the gateway stops.
    pub(super) fn start(gateway: &Gateway) -> Arc<Self> {
        let callbacks = Arc::new(Self {
            gateway: gateway.clone(),
            pending: Pool::new(MAX_PENDING, "pending callbacks of this gateway", "use more gateways"),
            jobs: Mutex::default(),
            long_polls: Pool::new(MAX_LONG_POLLS, "long polls", ""),
            http: OnceCell::new(),
        });
        if !gateway.config().judge0.callback_hosts.is_empty() {
            let search = Arc::clone(&callbacks).search();
            gateway.tasks().spawn(gateway.stopping().clone().run_until_cancelled_owned(search));
        }
        callbacks
    }

    /// Call this before the job is submitted, so that no accepted submission lacks the capacity for its callback.
    pub(super) fn reserve(self: &Arc<Self>, call: &Call, url: Url) -> Result<Callback, Error> {
        self.admit(call.caller.lasting_client(&self.gateway), claim_of(&call.caller.identity), url)
    }

    fn admit(self: &Arc<Self>, client: Client, share: Claim, url: Url) -> Result<Callback, Error> {
        let full = |full| Error::new(StatusCode::SERVICE_UNAVAILABLE, format!("queue is full: {full}"));
        let permit = self.pending.take(&share).map_err(full)?;
        Ok(Callback { shared: Arc::clone(self), client, share, url, _permit: permit })
    }

    async fn search(self: Arc<Self>) {
        let mut page_token = String::new();
        loop {
            let page = self.gateway.own_client().list_job_callbacks(&page_token).await;
            let page = page
                .inspect_err(|error| tracing::debug!(%error, "cannot list due callbacks"))
                .unwrap_or_default();
            for due in page.callbacks {
                if let Some(callback) = self.take_over(&due) {
                    callback.spawn(due.job_id, true);
                }
            }
            page_token = page.next_page_token;
            sleep(if page_token.is_empty() { SEARCH_INTERVAL } else { PAGE_PAUSE }).await;
        }
    }

    /// `None`: it is left to another gateway, or to a later search.
    fn take_over(self: &Arc<Self>, due: &v1::JobCallback) -> Option<Callback> {
        let url = check_url(&due.url, &self.gateway.config().judge0.callback_hosts).ok()?;
        let client = self.gateway.acting_in(&due.namespace, "Judge0 callback").ok()?;
        self.admit(client, Claim::namespace(&due.namespace), url).ok()
    }

    async fn put(&self, url: Url, body: Bytes) -> Result<(), String> {
        let build = || async { try_blocking(http_client).await.map_err(|error| error.to_string())? };
        let request =
            self.http.get_or_try_init(build).await?.put(url).header(CONTENT_TYPE, "application/json");
        let status = request.body(body).send().await.map_err(describe)?.status();
        if status.is_success() { Ok(()) } else { Err(format!("the response has status {status}")) }
    }
}

/// Reads the system's certificates, which blocks. A redirect could lead to a host that is not allowed.
fn http_client() -> Result<reqwest::Client, String> {
    let builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).no_proxy();
    builder.user_agent("sandkeeper").timeout(TIMEOUT).pool_max_idle_per_host(8).build().map_err(describe)
}

/// The root cause, without the URL, which may hold a secret.
fn describe(error: reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = &error.without_url();
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

pub(super) struct Callback {
    shared: Arc<Callbacks>,
    /// Reads the job.
    client: Client,
    share: Claim,
    url: Url,
    _permit: Permit,
}

impl Callback {
    /// `is_stored`: the cluster has the callback too.
    pub(super) fn spawn(self, job_id: String, is_stored: bool) {
        let is_new = self.shared.jobs.lock().insert(job_id.clone());
        if !is_new {
            return;
        }
        self.shared.gateway.clone().tasks().spawn(async move {
            let stopped = async {
                self.shared.gateway.stopping().cancelled().await;
                sleep(SHUTDOWN_GRACE).await;
            };
            let delivered = tokio::select! {
                delivered = Box::pin(self.deliver(&job_id, is_stored)) => delivered,
                () = stopped => if is_stored { Ok(()) } else { Err("the gateway is shutting down".to_owned()) },
                () = sleep(Duration::from_hours(MAX_WAIT_HOURS)) => Err(format!("no result in {MAX_WAIT_HOURS} hours")),
            };
            self.shared.jobs.lock().remove(&job_id);
            if let Err(error) = delivered {
                tracing::warn!(job_id, host = self.url.host_str(), error, "cannot deliver a Judge0 callback");
            }
        });
    }

    async fn deliver(&self, job_id: &str, is_stored: bool) -> Result<(), String> {
        let body = loop {
            match self.poll(job_id).await {
                Ok(Some(finished)) => break finished,
                // The job was deleted, or the token revoked.
                Err(Error::Request(error)) if matches!(error.status.as_u16(), 401 | 403 | 404) => {
                    return Err(error.message);
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let own_client = self.shared.gateway.own_client();
        let holder = Uuid::new_v4().as_u64_pair().1;
        let postponed = |error: ClientError| format!("{error}; a gateway will try again");
        let mut delivered = Ok(());
        for tried in 0..TRIES {
            sleep(tried * RETRY_PAUSE).await;
            if is_stored {
                let claim = own_client.claim_job_callback(job_id, holder).await.map_err(postponed)?;
                if !claim.claimed {
                    return Ok(());
                }
            }
            delivered = self.shared.put(self.url.clone(), body.clone()).await;
            if delivered.is_ok() {
                break;
            }
        }
        if is_stored {
            own_client.finish_job_callback(job_id).await.map_err(postponed)?;
        }
        delivered
    }

    /// The body, if the job finishes within one call. From then on, the callback counts like a request of its caller.
    async fn poll(&self, job_id: &str) -> Result<Option<Bytes>, Error> {
        let client = self.client.with_deadline(CALL_DEADLINE);
        let long_poll = self.shared.long_polls.take(&self.share);
        let found = client
            .get_job(v1::GetJobRequest { job_id: job_id.to_owned(), wait: long_poll.is_ok(), read: None })
            .await?;
        let Some(job) = found.job.filter(|job| Status::from_job(job).is_finished()) else { return Ok(None) };
        let scratch = Scratch::new(Admission::new(self.shared.gateway.capacity().clone()));
        scratch.admission.admit(self.share.clone())?;
        let json = View::new(None, true)?.render(&client, &scratch, job).await?;
        Ok(Some(scratch.into_body(json)))
    }
}
