//! Makes the cluster's errors safe to show to a user.

use sandkeeper_client::ClientError;
use sandkeeper_redaction::text;

/// An error without the addresses of control nodes.
pub(super) fn describe(error: &ClientError) -> String {
    if let Some(refusal) = error.refusal() {
        return plain(&refusal.message);
    }
    tracing::warn!(%error, "a call to the cluster failed");
    "the cluster did not respond; try again later".to_owned()
}

/// A message as one short line without secrets or control characters. Reasons can quote a sandbox.
pub(super) fn plain(message: &str) -> String {
    text::error(&message.replace(['\n', '\t'], " "))
}

/// A line for standard error.
pub(super) fn line(message: &str) -> String {
    format!("sandkeeper: {}\n", plain(message))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_message_is_one_plain_line() {
        let line = super::line("a\nb\x1b[2J\u{202e} skt_01234567890123456789");
        assert_eq!(line, "sandkeeper: a b\\u{1b}[2J\\u{202e} skt_[redacted]\n");
    }
}
