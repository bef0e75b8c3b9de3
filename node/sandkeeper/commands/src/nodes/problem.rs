//! What is wrong with a cluster. Tables show it first, and JSON has it in `problems`.

use serde::Serialize;

/// The kind of a problem, for scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Kind {
    /// No node could confirm a leader with a majority.
    NoQuorum,
    /// Two nodes have different digests at one revision.
    Diverged,
    /// Too few nodes responded for a comparison.
    Inconclusive,
    /// The nodes have not formed a cluster yet.
    NoCluster,
    /// An address leads to another node than it should, or to another cluster.
    WrongNode,
    /// A member advertises something that is not an address.
    InvalidAddress,
    /// A node did not respond.
    Unreachable,
    /// A node responds, but cannot serve linearizable reads although others can.
    NotReady,
    /// A node's disk is nearly full.
    DiskLow,
    /// The round trip between two voters is near Raft's timers.
    Distant,
    /// The cluster is open, and a node listens beyond loopback.
    Exposed,
    /// A node's certificate has expired, or will soon.
    CertificateExpiring,
    /// The nodes encrypt secrets with different keys.
    SecretsKeysDiffer,
    /// Agents without a certificate are connected to a node that has one.
    AgentsWithoutCertificate,
    /// Scheduled backups fail, are overdue or off, or are only on one machine.
    Backups,
}

/// One problem.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    pub kind: Kind,
    /// The node's name or address. It is empty if the problem concerns the whole cluster.
    pub node: String,
    pub message: String,
}

impl Problem {
    pub fn for_cluster(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, node: String::new(), message: message.into() }
    }

    pub fn for_node(kind: Kind, node: &str, message: String) -> Self {
        Self { kind, node: node.to_owned(), message }
    }
}

/// `text` below the problems, the most serious first. No problem's line starts with a node's name, as rows do.
pub fn above(problems: &[Problem], text: &str) -> String {
    let mut problems: Vec<_> = problems.iter().collect();
    problems.sort_by_key(|problem| problem.kind);
    let line = |problem: &Problem| {
        let fails = matches!(problem.kind, Kind::NoQuorum | Kind::Diverged | Kind::Inconclusive);
        format!("{}: {}", if fails { "error" } else { "warning" }, problem.message)
    };
    problems.into_iter().map(line).chain([text.to_owned()]).collect::<Vec<_>>().join("\n")
}
