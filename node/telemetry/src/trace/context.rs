//! The [W3C trace context](https://www.w3.org/TR/trace-context/) that passes between processes.

use std::fmt;

use axum::http::{HeaderMap, HeaderValue};
use opentelemetry::trace::{SpanId, TraceId};

const HEADER: &str = "traceparent";

/// Identifies a span as the parent of others. It is displayed as a `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub(super) trace_id: TraceId,
    pub(super) span_id: SpanId,
    pub(super) sampled: bool,
}

impl TraceContext {
    /// Parses a `traceparent`. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let mut field = |digits: usize| {
            let is_hex = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            let text = fields.next().filter(|text| text.len() == digits && is_hex(text))?;
            u128::from_str_radix(text, 16).ok()
        };
        let version = field(2)?;
        let trace_id = field(32)?;
        let span_id = field(16)?;
        let flags = field(2)?;
        // Only later versions may have more fields.
        let is_complete = version > 0 || fields.next().is_none();
        (is_complete && version != 0xff && trace_id != 0 && span_id != 0).then(|| Self {
            trace_id: trace_id.into(),
            span_id: (span_id as u64).into(),
            sampled: flags & 1 == 1,
        })
    }

    /// The context of a request that has exactly one valid `traceparent`.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(HEADER).iter();
        let first = values.next()?;
        if values.count() > 0 {
            return None;
        }
        Self::parse(first.to_str().ok()?)
    }

    pub(super) fn add_to(self, headers: &mut HeaderMap) {
        if let Ok(value) = HeaderValue::try_from(self.to_string()) {
            headers.insert(HEADER, value);
        }
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace_id = u128::from_be_bytes(self.trace_id.to_bytes());
        let span_id = u64::from_be_bytes(self.span_id.to_bytes());
        write!(f, "00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(self.sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";

    #[test]
    fn only_a_valid_traceparent_is_accepted() {
        let context = TraceContext::parse(VALID).unwrap();
        assert!(context.sampled);
        assert_eq!(context.to_string(), VALID);
        assert!(!TraceContext::parse(&VALID.replace("-01", "-02")).unwrap().sampled);
        assert_eq!(TraceContext::parse(&format!("01{}-more", &VALID[2..])), Some(context));
        for malformed in [
            String::new(),
            VALID.to_uppercase(),
            VALID[..54].to_owned(),
            format!("{VALID}-more"),
            format!("ff{}", &VALID[2..]),
            VALID.replace("-0af", "-+af"),
            VALID.replace("00f067aa0ba902b7", &"0".repeat(16)),
            VALID.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
        ] {
            assert_eq!(TraceContext::parse(&malformed), None, "{malformed}");
        }
        let mut headers = HeaderMap::new();
        context.add_to(&mut headers);
        assert_eq!(TraceContext::from_headers(&headers), Some(context));
        headers.append(HEADER, HeaderValue::from_static(VALID));
        assert_eq!(TraceContext::from_headers(&headers), None);
    }

    #[test]
    fn fuzz_traceparent() {
        test_fuzz::fuzz!("traceparent", [Vec::from(VALID)], |bytes: &[u8]| {
            let Some(context) = str::from_utf8(bytes).ok().and_then(TraceContext::parse) else {
                return false;
            };
            assert_eq!(TraceContext::parse(&context.to_string()), Some(context));
            true
        });
    }
}
