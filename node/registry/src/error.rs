//! Why a request to a registry failed, and whether to retry it.

use std::time::{Duration, SystemTime};

use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};

/// Why a request to a registry failed. The texts say what to do.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A retry cannot succeed.
    #[error("{0}")]
    Permanent(String),
    /// The registry or its token service denied access.
    #[error("{0}")]
    Unauthorized(String),
    /// A retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// A retry may succeed after the delay that the server asked for.
    #[error("{0}")]
    Throttled(String, Duration),
    /// The registry limits this client, and has not said for how long.
    #[error("{0}")]
    RateLimited(String),
    /// A retry from this host cannot succeed, but another host may.
    #[error("{0}")]
    Local(String),
}

impl RegistryError {
    /// A transient error that honours the `Retry-After` of its response.
    pub(crate) fn retry_later(why: String, headers: &HeaderMap) -> Self {
        match retry_after(headers) {
            Some(delay) => Self::Throttled(why, delay),
            None => Self::Transient(why),
        }
    }

    /// Like [`Self::retry_later`], for a rate limit.
    pub(crate) fn rate_limited(why: String, headers: &HeaderMap) -> Self {
        match retry_after(headers) {
            Some(delay) => Self::Throttled(why, delay),
            None => Self::RateLimited(why),
        }
    }
}

/// Parses seconds or a date. A date is compared with the server's clock if the response has it.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or_else(SystemTime::now)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let seconds = |value: &str, now: Option<&str>| {
            let mut headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            headers.extend(now.map(|now| (DATE, now.parse().unwrap())));
            retry_after(&headers).map(|delay| delay.as_secs())
        };
        let now = Some("Sun, 06 Nov 1994 08:49:00 GMT");
        assert_eq!(seconds("15", None), Some(15));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT", now), Some(37));
        assert_eq!(seconds("Sunday, 06-Nov-94 08:49:37 GMT", now), Some(37));
        assert!(seconds("Fri, 31 Dec 9999 23:59:59 GMT", None).is_some());
        for useless in ["Sun, 06 Nov 1994 08:49:37 GMT", "-1", "soon", ""] {
            assert_eq!(seconds(useless, None), None, "{useless}");
        }
    }
}
