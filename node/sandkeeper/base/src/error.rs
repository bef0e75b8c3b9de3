//! Command errors and their exit codes: 1 refused or failed, 2 usage error, 3 cluster unreachable. `exec` has its own
//! codes, to tell its failures apart from those of the command that it runs.

use std::io;

use sandkeeper_client::{ClientError, Code, ConfigError, JwtLoginError, Reason, Refusal};
use sandkeeper_vocabulary::capabilities;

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

impl From<JwtLoginError> for CliError {
    fn from(error: JwtLoginError) -> Self {
        match error {
            JwtLoginError::Client(error) => Self::of_sign_in(error),
            error => Self::Usage(error.to_string()),
        }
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
    /// The error of a sign-in. The usual advice for a refusal is about tokens, and does not fit.
    pub fn of_sign_in(error: ClientError) -> Self {
        match error.code() {
            Some(Code::Unauthenticated | Code::PermissionDenied)
                if !error.known_reason().is_tls_mismatch() =>
            {
                Self::Failed(anyhow::anyhow!("{error}"))
            }
            _ => Self::Client(error),
        }
    }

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
        ClientError::Refused(_) if error.known_reason().is_inside_sandbox() => None,
        ClientError::Refused(refusal) => match refusal.code {
            Code::Unauthenticated => Some(authentication_advice(refusal)),
            Code::PermissionDenied => Some(
                "Run `sandkeeper whoami` to see your role, namespace and grants. An admin can create another token.",
            ),
            Code::ResourceExhausted if refusal.known_reason() == Reason::QuotaExceeded => Some(
                "`sandkeeper quota get` shows the limits and the usage. If storage is short, try `sandkeeper image prune`.",
            ),
            Code::NotFound => Some(match refusal.known_reason() {
                Reason::MemberNotFound => "List the control nodes with `sandkeeper cluster members`.",
                Reason::TemplateNotFound => "List the templates with `sandkeeper template list -A`.",
                Reason::ImageNotFound => "Add -A to list those of all namespaces.",
                Reason::BuildNotFound => "List the builds with `sandkeeper image builds list -A`.",
                Reason::BlobNotFound => "An unused upload may have been pruned. Run the command again.",
                Reason::SecretNotFound => "List the secrets with `sandkeeper secret list`.",
                Reason::TokenNotFound => "List the tokens with `sandkeeper token list`.",
                Reason::IssuerNotFound => "List the issuers with `sandkeeper issuer list`.",
                Reason::OwnerNotFound => "List the owners with `sandkeeper owner list`.",
                Reason::SshKeyNotFound => "List the keys with `sandkeeper ssh-key list -A`.",
                Reason::AgentNotFound => "List the agents with `sandkeeper agents list`.",
                Reason::VolumeNotFound => {
                    "List the volumes with `sandkeeper volume list -A`, or create one with `sandkeeper volume create`."
                }
                Reason::SnapshotNotFound => "List the snapshots with `sandkeeper volume snapshot list -A`.",
                Reason::SandboxNotFound => {
                    "List the sandboxes with `sandkeeper list -A`. For a removed sandbox, run `sandkeeper explain NAME`."
                }
                _ => {
                    "List the sandboxes with `sandkeeper list -A` and the agents with `sandkeeper agents list`."
                }
            }),
            Code::ResourceExhausted
                if matches!(refusal.known_reason(), Reason::DiskLow | Reason::NodeDiskLow) =>
            {
                Some("Run `sandkeeper cluster status` to see which node is low on disk space.")
            }
            Code::ResourceExhausted
                if matches!(refusal.known_reason(), Reason::RateLimited | Reason::TooManyCalls) =>
            {
                Some("Send fewer requests, or raise --deadline to wait longer.")
            }
            Code::ResourceExhausted if refusal.missing_capability() == Some(capabilities::IMAGES) => Some(
                "If this is a `sandkeeper dev` cluster, its banner says what this host lacks for containers.",
            ),
            Code::ResourceExhausted if refusal.missing_capability().is_some() => {
                Some("`sandkeeper agents get NAME` shows the capabilities of an agent.")
            }
            Code::ResourceExhausted if refusal.never_fits() => Some(
                "No agent could run this sandbox even when empty. Request fewer resources or select other agents \
                 (see `sandkeeper agents list`).",
            ),
            Code::ResourceExhausted if refusal.known_reason() == Reason::NoCapacity => Some(
                "Check the free capacity with `sandkeeper capacity`, or add --wait-for-capacity to queue the \
                 sandbox.",
            ),
            Code::Aborted if refusal.known_reason() == Reason::RevisionMoved => {
                Some("The sandbox has changed. Read it again and retry with its current revision.")
            }
            Code::OutOfRange if refusal.known_reason() == Reason::HistoryCompacted => {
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
    match refusal.known_reason() {
        Reason::TlsRequired => {
            "Set SANDKEEPER_CA_FILE (--ca-file) to the cluster's ca.crt, and SANDKEEPER_TOKEN (--token) to your token."
        }
        Reason::TlsUntrustedCa | Reason::TlsBadServerCertificate => {
            "Set SANDKEEPER_CA_FILE (--ca-file) to the ca.crt of the cluster at this address."
        }
        Reason::TlsNotSupported => {
            "Start the control node with --tls-dir, or unset SANDKEEPER_CA_FILE, SANDKEEPER_CERT_FILE and SANDKEEPER_TLS."
        }
        _ => {
            "Set SANDKEEPER_TOKEN (--token) or SANDKEEPER_TOKEN_FILE to a valid token, or SANDKEEPER_CERT_FILE and \
             SANDKEEPER_KEY_FILE to a valid certificate. An admin creates tokens with `sandkeeper token create`."
        }
    }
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
