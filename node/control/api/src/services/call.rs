//! The deadline and the actor of a request.

use std::time::Duration;

use sandkeeper_statemachine::{Actor, Reach};
use sandkeeper_transport::ConnectionInfo;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::convert::invalid;
use super::status::rejected;
use crate::access::{ACTOR_KEY, Caller, FORWARDED_KEY, actor_name};

/// The default deadline, which is longer than an election.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// The default deadline of requests that wait for an agent: STRONG creates and WaitSandbox.
pub const DEFAULT_LONG_DEADLINE: Duration = Duration::from_mins(1);
/// The default deadline of requests that wait for a checkpoint.
pub(super) const DEFAULT_CHECKPOINT_DEADLINE: Duration = Duration::from_mins(10);
/// The maximum deadline that a request may set.
pub const MAX_DEADLINE: Duration = Duration::from_hours(24);

/// The value of [`FORWARDED_KEY`] if the original caller is an operator.
pub(super) const FOR_OPERATOR: &str = "operator";

/// A wait ends this long before the deadline of its call, so that the response still reaches the caller.
pub(super) const RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// Time reserved for sending the response, so that it arrives before the caller's deadline.
const SEND_TIME: Duration = Duration::from_millis(50);

/// The metadata of a request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// When the response is due.
    pub deadline: Instant,
    /// The caller.
    pub actor: Actor,
    /// Whose resources the caller reaches.
    pub reach: Reach,
    /// Whether another node forwarded it, so that it must not be forwarded again.
    pub forwarded: bool,
    /// Whether it was forwarded for a caller who may not use the operators' reserve.
    pub forwarded_for_user: bool,
}

impl Call {
    /// Parses a request's metadata. `default` is the timeout of a request without a deadline.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the metadata is malformed.
    pub(crate) fn from_request<T>(request: &Request<T>, default: Duration) -> Result<Self, tonic::Status> {
        let timeout = match request.metadata().get("grpc-timeout") {
            Some(value) => value
                .to_str()
                .ok()
                .and_then(parse_timeout)
                .ok_or_else(|| rejected(invalid("grpc-timeout", "is not a valid gRPC timeout")))?,
            None => default,
        };
        let timeout = timeout.min(MAX_DEADLINE);
        let deadline = Instant::now() + timeout.saturating_sub(SEND_TIME.min(timeout / 10));
        let mark = request.metadata().get(FORWARDED_KEY);
        let forwarded = mark.is_some();
        let forwarded_for_user = mark.is_some_and(|mark| mark != FOR_OPERATOR);
        let actor = if let Caller::Client(principal) = Caller::from_request(request) {
            Actor::Principal(principal)
        } else {
            let remote =
                request.extensions().get::<ConnectionInfo>().and_then(|connection| connection.remote);
            let peer = remote.or(request.remote_addr()).map(|address| address.ip().to_string());
            actor(request.metadata(), peer.as_deref())?
        };
        let reach = request.extensions().get().cloned().unwrap_or_default();
        Ok(Self { deadline, actor, reach, forwarded, forwarded_for_user })
    }
}

fn actor(metadata: &MetadataMap, peer: Option<&str>) -> Result<Actor, tonic::Status> {
    let Some(value) = metadata.get(ACTOR_KEY) else {
        return Ok(Actor::Client(peer.unwrap_or("unknown").into()));
    };
    Ok(Actor::Client(actor_name(value.as_bytes()).map_err(rejected)?.into()))
}

/// The gRPC specification allows at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_grpc_timeouts() {
        let good = [
            ("1H", Duration::from_secs(3600)),
            ("2M", Duration::from_secs(120)),
            ("3S", Duration::from_secs(3)),
            ("4m", Duration::from_millis(4)),
            ("5u", Duration::from_micros(5)),
            ("99999999n", Duration::from_nanos(99_999_999)),
        ];
        for (text, duration) in good {
            assert_eq!(parse_timeout(text), Some(duration), "{text}");
        }
        for text in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "1ü", "ü"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn a_deadline_is_never_unbounded() {
        let within = |timeout: Option<&'static str>| {
            let mut request = Request::new(());
            if let Some(timeout) = timeout {
                request.metadata_mut().insert("grpc-timeout", timeout.parse().unwrap());
            }
            Call::from_request(&request, DEFAULT_DEADLINE).unwrap().deadline - Instant::now()
        };
        assert!(within(None) <= DEFAULT_DEADLINE);
        assert!(within(Some("99999999H")) <= MAX_DEADLINE);
        assert!(within(Some("1S")) < Duration::from_secs(1), "the answer needs time to travel");
        assert!(within(Some("60S")) > Duration::from_secs(40));
    }

    #[test]
    fn an_actor_is_bounded_and_printable() {
        let actor = |value: &[u8]| {
            let mut request = Request::new(());
            let value = tonic::metadata::MetadataValue::try_from(value).unwrap();
            request.metadata_mut().insert(ACTOR_KEY, value);
            Call::from_request(&request, DEFAULT_DEADLINE).map(|call| call.actor)
        };
        assert_eq!(actor(b"alice@example.com").unwrap(), Actor::Client("alice@example.com".into()));
        assert!(actor(&[b'a'; 129]).is_err());
        assert!(actor(b"").is_err());
        assert!(actor("ü".as_bytes()).is_err());
        let unnamed = Call::from_request(&Request::new(()), DEFAULT_DEADLINE).unwrap();
        assert_eq!(unnamed.actor, Actor::Client("unknown".into()));
    }

    #[test]
    fn fuzz_call_metadata() {
        let samples = ["99999999H", "250m", "alice@example.com"].map(Vec::from);
        test_fuzz::fuzz!("grpc-timeout and actors", samples, |bytes: &[u8]| {
            let Ok(value) = tonic::metadata::MetadataValue::try_from(bytes) else { return false };
            let accepted = ["grpc-timeout", ACTOR_KEY].map(|key| {
                let mut request = Request::new(());
                request.metadata_mut().insert(key, value.clone());
                let call = Call::from_request(&request, DEFAULT_DEADLINE);
                call.inspect(|call| assert!(call.deadline <= Instant::now() + MAX_DEADLINE)).is_ok()
            });
            accepted.contains(&true)
        });
    }
}
