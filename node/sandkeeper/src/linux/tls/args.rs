//! The arguments of `sandkeeper tls`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use sandkeeper_cli_base::parse;

/// Create, inspect, rotate and revoke certificates
///
/// Only `rotate`, `confirm-saved`, `revoke` and `revocations` contact the cluster. The other commands work on local files.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper tls init pki --node node-1=10.0.0.1 --node node-2=10.0.0.2 --node node-3=10.0.0.3\n  \
    sandkeeper tls issue pki agent/worker-1\n  sandkeeper tls show pki/node/node-1\n  \
    sandkeeper tls revoke agent/worker-1")]
pub struct TlsArgs {
    #[command(subcommand)]
    pub(super) command: TlsCommand,
}

#[derive(Debug, Subcommand)]
pub(super) enum TlsCommand {
    Init(InitArgs),
    Issue(IssueArgs),
    /// Show the certificates in a file or a directory
    ///
    /// For a TLS directory, it also checks that the files match and are valid now, and exits with 1 if not.
    #[command(after_help = "Examples:\n  sandkeeper tls show /etc/sandkeeper/tls\n  \
        sandkeeper tls show pki/ca.crt -o json | jq -r '.certificates[].notAfter'")]
    Show {
        /// A PEM file, a TLS directory or a CA directory
        #[arg(value_parser = parse::path())]
        path: PathBuf,
    },
    /// Replace the CA, without a restart
    ///
    /// `all` does the whole rotation: it gives the new CA to every control node, waits for the agents, and drops the old
    /// CA. Clients that have only the old ca.crt keep working until the next rotation, but client certificates must be
    /// replaced. It needs --servers, but no credentials. If it is interrupted, run it again.
    ///
    /// The other steps are for copying the files yourself. Each step updates the CA directory and the TLS directories in it, and prints which files to copy to the control
    /// nodes. Finish a step on every node before you run the next one.
    ///
    /// With --servers, `issue` warns of nodes and agents that do not trust the new CA, and `retire` is refused until all
    /// of them have a certificate from it. The check needs no credentials.
    #[command(
        after_help = "Examples:\n  sandkeeper tls rotate all /root/pki\n  sandkeeper tls rotate trust pki\n  sandkeeper tls rotate issue pki\n  \
        sandkeeper tls rotate retire pki --servers 10.0.0.1:7600"
    )]
    Rotate {
        /// The step
        #[arg(value_enum)]
        step: Step,
        /// The CA directory that `tls init` created
        #[arg(value_parser = parse::path())]
        dir: PathBuf,
        /// Do not check the nodes and agents. Those that lack the new CA are locked out
        #[arg(long)]
        force: bool,
    },
    /// Record that the CA directory is saved again after a rotation
    ///
    /// Until then, `sandkeeper doctor` fails. Name the saved copy, which is checked against the cluster's CA.
    #[command(after_help = "Examples:\n  sandkeeper tls confirm-saved /mnt/safe/pki")]
    ConfirmSaved {
        /// The saved copy of the CA directory
        #[arg(value_parser = parse::path())]
        dir: PathBuf,
    },
    /// Revoke all certificates that an identity has been given so far
    ///
    /// Renewals of those certificates are revoked too. A certificate that is issued later is valid.
    #[command(
        after_help = "Examples:\n  sandkeeper tls revoke agent/worker-1\n  sandkeeper tls revoke user/builds/ci"
    )]
    Revoke {
        /// The identity, such as node/NAME, agent/ID or admin/NAME
        identity: String,
    },
    /// List the identities whose certificates were revoked
    #[command(after_help = "Examples:\n  sandkeeper tls revocations")]
    Revocations,
}

/// Create a CA, a TLS directory for each control node, and an admin's certificate
///
/// Copy DIR/node/NAME to each control node, and pass it as --tls-dir. Keep DIR itself off the nodes: it has the root
/// key. To use the admin's certificate, run `. DIR/admin/admin/client.env`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper tls init pki --node node-1=10.0.0.1 --node node-2=10.0.0.2 --node node-3=10.0.0.3\n  \
    sandkeeper tls init pki --cluster prod --node node-1=node-1.internal,10.0.0.1 --ttl 90d")]
pub(super) struct InitArgs {
    /// The CA directory to create; it must be missing or empty
    #[arg(value_parser = parse::path())]
    pub dir: PathBuf,
    /// Cluster name to put into every certificate
    #[arg(long, value_name = "NAME", default_value = "sandkeeper")]
    pub cluster: String,
    /// A control node, with the host names and IP addresses that other programs' gRPC clients reach it by (repeatable)
    #[arg(long = "node", value_name = "NAME[=HOST,...]")]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub lifetime: Lifetime,
}

/// Create a key and a certificate for a control node, an agent or a client
///
/// A control node's directory also gets the issuer and the key for secrets. A client's gets a client.env.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper tls issue pki node/node-4 --host 10.0.0.4\n  \
    sandkeeper tls issue pki agent/worker-1\n  sandkeeper tls issue pki user/builds/ci --ttl 30d --out ci-tls")]
pub(super) struct IssueArgs {
    /// The CA directory that `tls init` created
    #[arg(value_parser = parse::path())]
    pub dir: PathBuf,
    /// node/NAME, agent/ID, admin/NAME, operator/NAME, viewer/NAME, viewer/NAMESPACE/NAME, gateway/NAME or
    /// user/NAMESPACE/NAME. An agent ID that ends in * covers all IDs with that prefix
    pub identity: String,
    /// Host names and IP addresses of a control node, comma-separated
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// The TLS directory to create; it must not have a key [default: DIR/IDENTITY]
    #[arg(long, value_name = "DIR", value_parser = parse::path())]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub lifetime: Lifetime,
}

#[derive(Args, Debug)]
pub(super) struct Lifetime {
    /// How long a certificate is valid
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "365d")]
    pub ttl: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Step {
    /// Create a new CA, and trust it beside the old one
    Trust,
    /// Sign with the new CA
    Issue,
    /// Stop trusting the old CA, and delete its issuer's key
    Retire,
    /// Take all three steps, and give the files to the control nodes
    All,
}
