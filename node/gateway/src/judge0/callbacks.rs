//! Sends finished submissions to their `callback_url`.
//!
//! Only the gateway that has accepted a submission waits for it. The callback is lost if that gateway stops first.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use sandkeeper_async::try_blocking;
use sandkeeper_client::v1;
use sandkeeper_transport::shares::{Permit, Pool};
use tokio::sync::OnceCell;
use tokio::time::sleep;
use url::Url;

use super::call::Call;
use super::error::Error;
use super::scratch::Scratch;
use super::status::Status;
use super::view::View;
use crate::admission::{Admission, claim_of};
use crate::auth::Caller;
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
const PAUSE: Duration = Duration::from_secs(1);
/// How long callbacks go on at shutdown. The server waits a little longer.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(9);

pub(super) fn check_url(text: &str, allowed: &[CallbackHost]) -> Result<Url, String> {
    let url = (text.len() <= MAX_URL_BYTES).then(|| Url::parse(text).ok()).flatten();
    match url.filter(|url| matches!(url.scheme(), "http" | "https")) {
        Some(url) if allowed.iter().any(|host| host.allows(&url)) => Ok(url),
        Some(_) => {
            Err("is not allowed; add its host and port to `judge0_callback_hosts` on the gateway".to_owned())
        }
        None => Err(format!("must be an HTTP or HTTPS URL of at most {MAX_URL_BYTES} bytes")),
    }
}

/// What the callbacks of a gateway share.
pub(super) struct Callbacks {
    pending: Pool,
    long_polls: Pool,
    http: OnceCell<reqwest::Client>,
}

impl Callbacks {
    pub(super) fn new() -> Self {
        let pending = Pool::new(MAX_PENDING, "pending callbacks of this gateway", "use more gateways");
        Self { pending, long_polls: Pool::new(MAX_LONG_POLLS, "long polls", ""), http: OnceCell::new() }
    }

    /// Call this before the job is submitted, so that no accepted submission lacks the capacity for its callback.
    pub(super) fn reserve(self: &Arc<Self>, call: &Call, url: Url) -> Result<Callback, Error> {
        let permit = self.pending.take(&claim_of(&call.caller.identity));
        let permit = permit
            .map_err(|full| Error::new(StatusCode::SERVICE_UNAVAILABLE, format!("queue is full: {full}")))?;
        let (gateway, caller) = (call.gateway.clone(), call.caller.clone());
        Ok(Callback { shared: Arc::clone(self), gateway, caller, url, _permit: permit })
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
    #[expect(deprecated, reason = "the post-quantum provider needs cmake and takes minutes to build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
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
    gateway: Gateway,
    caller: Caller,
    url: Url,
    _permit: Permit,
}

impl Callback {
    pub(super) fn spawn(self, job_id: String) {
        self.gateway.clone().tasks().spawn(async move {
            let stopped = async {
                self.gateway.stopping().cancelled().await;
                sleep(SHUTDOWN_GRACE).await;
            };
            let delivered = tokio::select! {
                delivered = Box::pin(self.deliver(&job_id)) => delivered,
                () = stopped => Err("the gateway is shutting down".to_owned()),
                () = sleep(Duration::from_hours(MAX_WAIT_HOURS)) => Err(format!("no result in {MAX_WAIT_HOURS} hours")),
            };
            if let Err(error) = delivered {
                tracing::warn!(job_id, host = self.url.host_str(), error, "cannot deliver a Judge0 callback");
            }
        });
    }

    async fn deliver(&self, job_id: &str) -> Result<(), String> {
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
        for tried in 1..TRIES {
            if self.shared.put(self.url.clone(), body.clone()).await.is_ok() {
                return Ok(());
            }
            sleep(tried * PAUSE).await;
        }
        self.shared.put(self.url.clone(), body).await
    }

    /// The body, if the job finishes within one call. From then on, the callback counts like a request of its caller.
    async fn poll(&self, job_id: &str) -> Result<Option<Bytes>, Error> {
        let client = self.caller.lasting_client(&self.gateway).with_deadline(CALL_DEADLINE);
        let claim = claim_of(&self.caller.identity);
        let long_poll = self.shared.long_polls.take(&claim);
        let found = client
            .get_job(v1::GetJobRequest { job_id: job_id.to_owned(), wait: long_poll.is_ok(), read: None })
            .await?;
        let Some(job) = found.job.filter(|job| Status::of(job).is_finished()) else { return Ok(None) };
        let scratch = Scratch::new(Admission::new(self.gateway.capacity().clone()));
        scratch.admission.admit(claim)?;
        let json = View::new(None, true)?.render(&client, &scratch, job).await?;
        Ok(Some(scratch.into_body(json)))
    }
}
