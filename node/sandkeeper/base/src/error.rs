//! Command errors and their exit codes: 1 refused or failed, 2 usage error, 3 cluster unreachable. `exec` has its own
//! codes, to tell its failures apart from those of the command that it runs.

use std::io;

use sandkeeper_client::{ClientError, Code, ConfigError, Refusal};

/// The exit code when work stops because the output pipe was closed, as for a process killed by SIGPIPE.
pub const BROKEN_PIPE: u8 = 128 + 13;

/// The exit code when no control node is reachable, or the cluster has no quorum.
pub const UNAVAILABLE: u8 = 3;

/// Why a command failed.
#[derive(Debug)]
pub enum CliError {
    /// The arguments are invalid.
    Usage(String),
    /// A call to the cluster failed.
    Client(ClientError),
    /// Any other error, with its causes.
    Failed(anyhow::Error),
    /// A failure that the output has already described.
    Shown,
    /// A specific exit code, such as that of a command in a sandbox. There is nothing to print.
    Exit(u8),
    /// Like `Exit`, but some of the command's output was not shown.
    Incomplete(u8),
    /// The output pipe was closed, for example by `head`.
    PipeClosed,
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::Client(error.into())
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::PipeClosed } else { Self::Failed(error.into()) }
    }
}

impl CliError {
    /// The text for standard error, with advice where there is any.
    pub fn message(&self) -> Option<String> {
        match self {
            Self::PipeClosed | Self::Shown | Self::Exit(_) | Self::Incomplete(_) => None,
            Self::Usage(message) => Some(format!("error: {message}")),
            Self::Failed(error) => Some(format!("error: {error:#}")),
            Self::Client(error) => Some(match advice(error) {
                Some(advice) => format!("error: {error}\n{advice}"),
                None => format!("error: {error}"),
            }),
        }
    }

    /// The process's exit code.
    pub fn code(&self) -> u8 {
        match self {
            Self::PipeClosed => 0,
            Self::Exit(code) | Self::Incomplete(code) => *code,
            Self::Usage(_) | Self::Client(ClientError::Config(_)) => 2,
            Self::Client(ClientError::Unreachable(_)) => UNAVAILABLE,
            Self::Shown | Self::Failed(_) | Self::Client(_) => 1,
        }
    }
}

/// Advice on how to fix the error.
pub fn advice(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Unreachable(_) => Some(
            "Set --servers HOST:PORT,… or SANDKEEPER_SERVERS to running control nodes, or start a local cluster \
             with `sandkeeper dev`.",
        ),
        ClientError::Deadline { request_id: None, .. } => Some("Raise --deadline to wait longer."),
        ClientError::Deadline { .. } => Some(
            "The change may still take effect. Check before you retry, or retry with the same --request-id. Raise \
             --deadline to wait longer.",
        ),
        ClientError::Config(ConfigError::BadToken) => {
            Some("Check --token (SANDKEEPER_TOKEN) or --token-file (SANDKEEPER_TOKEN_FILE).")
        }
        ClientError::Config(ConfigError::BadTls { .. }) => Some(
            "Check --ca-file, --cert-file and --key-file, or SANDKEEPER_CA_FILE, SANDKEEPER_CERT_FILE and \
             SANDKEEPER_KEY_FILE.",
        ),
        ClientError::Config(_) => {
            Some("Set the control node addresses with --servers HOST:PORT,… or SANDKEEPER_SERVERS.")
        }
        // The sandbox has refused, so neither the credentials nor the sandbox's name are at fault.
        ClientError::Refused(_) if error.reason().is_some_and(|reason| reason.ends_with("_IN_SANDBOX")) => {
            None
        }
        ClientError::Refused(refusal) => match refusal.code {
            Code::Unauthenticated => Some(authentication_advice(refusal)),
            Code::PermissionDenied => Some(
                "Run `sandkeeper whoami` to see your role, namespace and grants. An admin can create another token.",
            ),
            Code::ResourceExhausted if refusal.reason.as_deref() == Some("QUOTA_EXCEEDED") => Some(
                "`sandkeeper quota get` shows the limits and the usage. If storage is short, try `sandkeeper image prune`.",
            ),
            Code::NotFound => Some(match refusal.reason.as_deref() {
                Some("MEMBER_NOT_FOUND") => "List the control nodes with `sandkeeper cluster members`.",
                Some("TEMPLATE_NOT_FOUND") => "List the templates with `sandkeeper template list -A`.",
                Some("IMAGE_NOT_FOUND") => "Add -A to list those of all namespaces.",
                Some("BUILD_NOT_FOUND") => "List the builds with `sandkeeper image builds list -A`.",
                Some("BLOB_NOT_FOUND") => "An unused upload may have been pruned. Run the command again.",
                Some("SECRET_NOT_FOUND") => "List the secrets with `sandkeeper secret list`.",
                Some("TOKEN_NOT_FOUND") => "List the tokens with `sandkeeper token list`.",
                Some("SSH_KEY_NOT_FOUND") => "List the keys with `sandkeeper ssh-key list -A`.",
                Some("AGENT_NOT_FOUND") => "List the agents with `sandkeeper agents list`.",
                Some("VOLUME_NOT_FOUND") => {
                    "List the volumes with `sandkeeper volume list -A`, or create one with `sandkeeper volume create`."
                }
                Some("SNAPSHOT_NOT_FOUND") => "List the snapshots with `sandkeeper volume snapshot list -A`.",
                Some("SANDBOX_NOT_FOUND") => {
                    "List the sandboxes with `sandkeeper list -A`. For a removed sandbox, run `sandkeeper explain NAME`."
                }
                _ => {
                    "List the sandboxes with `sandkeeper list -A` and the agents with `sandkeeper agents list`."
                }
            }),
            Code::ResourceExhausted
                if matches!(refusal.reason.as_deref(), Some("DISK_LOW" | "NODE_DISK_LOW")) =>
            {
                Some("Run `sandkeeper cluster status` to see which node is low on disk space.")
            }
            Code::ResourceExhausted
                if matches!(refusal.reason.as_deref(), Some("RATE_LIMITED" | "TOO_MANY_CALLS")) =>
            {
                Some("Send fewer requests, or raise --deadline to wait longer.")
            }
            Code::ResourceExhausted if missing_capability(refusal) == Some("images") => Some(
                "If this is a `sandkeeper dev` cluster, its banner says what this host lacks for containers.",
            ),
            Code::ResourceExhausted if missing_capability(refusal).is_some() => {
                Some("`sandkeeper agents get NAME` shows the capabilities of an agent.")
            }
            Code::ResourceExhausted if never_fits(refusal) => Some(
                "No agent could run this sandbox even when empty. Request fewer resources or select other agents \
                 (see `sandkeeper agents list`).",
            ),
            Code::ResourceExhausted if refusal.reason.as_deref() == Some("NO_CAPACITY") => Some(
                "Check the free capacity with `sandkeeper capacity`, or add --wait-for-capacity to queue the \
                 sandbox.",
            ),
            Code::Aborted if refusal.reason.as_deref() == Some("REVISION_MOVED") => {
                Some("The sandbox has changed. Read it again and retry with its current revision.")
            }
            Code::OutOfRange if refusal.reason.as_deref() == Some("HISTORY_COMPACTED") => {
                Some("Start at a revision that is still retained, or omit --from.")
            }
            Code::Unimplemented => Some(
                "The server does not implement this call. Check that it is up to date and that this is its API \
                 port (--listen-api).",
            ),
            _ => None,
        },
    }
}

fn authentication_advice(refusal: &Refusal) -> &'static str {
    match refusal.reason.as_deref() {
        Some("TLS_REQUIRED") => {
            "Set SANDKEEPER_CA_FILE (--ca-file) to the cluster's ca.crt, and SANDKEEPER_TOKEN (--token) to your token."
        }
        Some("TLS_UNTRUSTED_CA" | "TLS_BAD_SERVER_CERTIFICATE") => {
            "Set SANDKEEPER_CA_FILE (--ca-file) to the ca.crt of the cluster at this address."
        }
        Some("TLS_NOT_SUPPORTED") => {
            "Start the control node with --tls-dir, or unset SANDKEEPER_CA_FILE, SANDKEEPER_CERT_FILE and SANDKEEPER_TLS."
        }
        _ => {
            "Set SANDKEEPER_TOKEN (--token) or SANDKEEPER_TOKEN_FILE to a valid token, or SANDKEEPER_CERT_FILE and \
             SANDKEEPER_KEY_FILE to a valid certificate. An admin creates tokens with `sandkeeper token create`."
        }
    }
}

/// Whether no agent could run the sandbox even when empty.
pub fn never_fits(refusal: &Refusal) -> bool {
    let count = |name: &str| refusal.details.get(name).and_then(|count| count.parse::<u64>().ok());
    let unfit = ["too_small", "without_runtime", "without_labels", "without_network", "without_volumes"];
    let unfit: u64 = unfit.into_iter().filter_map(count).sum();
    unfit > 0 && count("agents") == Some(unfit)
}

/// The capability that every agent of the pool lacks.
pub fn missing_capability(refusal: &Refusal) -> Option<&str> {
    refusal.details.get("missing_capability").map(String::as_str).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes() {
        assert_eq!(CliError::Usage(String::new()).code(), 2);
        assert_eq!(CliError::from(ConfigError::NoServers).code(), 2);
        assert_eq!(CliError::Client(ClientError::Unreachable(Vec::new())).code(), 3);
        assert_eq!(CliError::Failed(anyhow::anyhow!("no")).code(), 1);
        assert_eq!(CliError::from(io::Error::from(io::ErrorKind::BrokenPipe)).code(), 0);
        assert_eq!(CliError::from(io::Error::from(io::ErrorKind::NotFound)).code(), 1);
    }
}
