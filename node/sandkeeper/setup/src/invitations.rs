//! The commands with which further machines join.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, v1};

use crate::choices::{Choices, MOVE_STORE};
use crate::member::Member;
use crate::{cluster, report};

/// A token for control nodes is printed only until the cluster has this many, because it is worth the whole cluster.
const CONTROL_NODES: usize = 3;
/// The uses of the printed token for workers.
const WORKERS: usize = 20;

/// Creates join tokens, and returns the paragraphs with their commands.
pub async fn create(choices: &Choices, admin: &Client, members: &[Member]) -> Result<[String; 3], CliError> {
    let token = cluster::join_token(admin, v1::Role::JoinAgent, WORKERS).await?;
    let workers = format!(
        "To add up to {WORKERS} workers, run on each as root:\n{}",
        report::join_command(choices, members, "agent", &token)
    );
    // Another control node could not reach a store on this machine's disk.
    let nodes = if choices.has_shared_store() {
        let (token, source) = match CONTROL_NODES.saturating_sub(members.len()) {
            0 => ("TOKEN".to_owned(), "\nand a token from `sandkeeper token join --role node`"),
            missing => (cluster::join_token(admin, v1::Role::JoinNode, missing).await?, ""),
        };
        format!(
            "To add a control node, run there as root, with the store's credentials in the environment{source}:\n{}{}\n\
             With the role node,agent it also runs sandboxes.",
            report::join_command(choices, members, "node", &token),
            report::shared_flags(choices)
        )
    } else {
        MOVE_STORE.to_owned()
    };
    Ok([
        workers,
        nodes,
        "Keep join tokens secret. They expire in an hour, and `sandkeeper setup` prints new ones.".to_owned(),
    ])
}
