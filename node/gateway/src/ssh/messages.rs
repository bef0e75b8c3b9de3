//! Makes the cluster's errors safe to show to a user.

use sandkeeper_client::ClientError;

/// An error without the addresses of control nodes.
pub(super) fn describe(error: &ClientError) -> String {
    if let Some(refusal) = error.refusal() {
        return refusal.message.clone();
    }
    tracing::warn!(%error, "a call to the cluster failed");
    "the cluster did not respond; try again later".to_owned()
}

/// A line for standard error. Reasons can quote a sandbox, so control characters are replaced.
pub(super) fn line(message: &str) -> String {
    format!("sandkeeper: {}\n", message.replace(char::is_control, " "))
}
