//! Human-readable durations.

use std::time::Duration;

use humantime::DurationError;

/// Parses a duration such as `1.5s` or `1h 30m`.
///
/// # Errors
/// A message for users, if the text is not a duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    // humantime panics if its terms add up to exactly 2^64 seconds.
    let terms = text.as_bytes().chunk_by(|a, b| !a.is_ascii_alphabetic() || b.is_ascii_alphabetic());
    terms
        .filter_map(|term| humantime::parse_duration(str::from_utf8(term).ok()?).ok())
        .try_fold(Duration::ZERO, Duration::checked_add)
        .map_or(Err(DurationError::NumberOverflow), |_| humantime::parse_duration(text))
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_that_overflows_is_rejected() {
        assert_eq!(parse_duration("1h 30min5µs"), Ok(Duration::new(5_400, 5_000)));
        for text in ["18446744073709551615s 1000ms", "0.5s18446744073709551615.5s x"] {
            assert!(parse_duration(text).unwrap_err().contains("too large"), "{text}");
        }
    }
}
