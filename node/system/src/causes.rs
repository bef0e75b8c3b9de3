//! Formats an error together with its chain of sources.

use std::error::Error;

/// The message of `error`, followed by the message of each source. Transport errors mean little without their sources.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        // Some errors already include their source.
        if !text.ends_with(&message) {
            text = format!("{text}: {message}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{message}")]
    struct Outer {
        message: &'static str,
        source: io::Error,
    }

    #[test]
    fn each_cause_appears_once() {
        let error = |message| Outer { message, source: io::Error::other("no such file") };
        assert_eq!(with_causes(&error("cannot connect")), "cannot connect: no such file");
        assert_eq!(with_causes(&error("transport error: no such file")), "transport error: no such file");
    }
}
