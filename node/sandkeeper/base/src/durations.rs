//! Converts duration flags to the API's types.

use std::time::Duration;

use crate::error::CliError;

/// Converts the value of `flag` to a protobuf duration.
pub fn proto_duration(flag: &str, duration: Duration) -> Result<prost_types::Duration, CliError> {
    prost_types::Duration::try_from(duration).map_err(|_| CliError::Usage(format!("{flag} is too long")))
}

/// Converts the value of `flag` to whole seconds, or 0 if unset. A fraction is rejected, not rounded.
pub fn whole_seconds(flag: &str, duration: Option<Duration>) -> Result<u32, CliError> {
    let Some(duration) = duration else { return Ok(0) };
    match u32::try_from(duration.as_secs()) {
        Ok(seconds) if seconds > 0 && duration.subsec_nanos() == 0 => Ok(seconds),
        _ => Err(CliError::Usage(format!("{flag} must be a whole number of seconds, at least 1s"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_seconds_rejects_fractions_and_zero() {
        assert!(whole_seconds("--x", Some(Duration::from_millis(1500))).is_err());
        assert!(whole_seconds("--x", Some(Duration::ZERO)).is_err());
        assert_eq!(whole_seconds("--x", Some(Duration::from_secs(5))).unwrap(), 5);
        assert_eq!(whole_seconds("--x", None).unwrap(), 0);
    }
}
