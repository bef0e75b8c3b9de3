//! `setup --recover` after the quorum is lost, and the return of a control node whose cluster has gone on without it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Error, anyhow};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{note, with_progress};
use sandkeeper_client::v1;
use sandkeeper_control::recover::{self, Recovery};
use sandkeeper_control::storage::identity::NodeIdentity;
use sandkeeper_system::unix_time;
use tokio_util::sync::CancellationToken;

use crate::choices::Choices;
use crate::cluster::{self, Responder};
use crate::credentials::Issuer;
use crate::layout::{NODE_DATA, PEER_PORT, Service};
use crate::member::Member;
use crate::{install, systemd};

/// Where a recovery keeps the original data.
const ORIGINAL: &str = "before-recovery";

/// How much of the log a node has.
#[derive(Clone, Copy)]
struct Progress {
    /// The index up to which it knows its entries to be committed.
    committed: u64,
    last: u64,
}

impl Progress {
    fn reported_by(node: &Responder) -> Self {
        Self { committed: node.status.applied_index, last: node.status.last_log_index }
    }

    /// Whether it has every entry of `other` that can have been acknowledged. Only the terms of two undecided tails could
    /// order them, and a running node does not report those.
    fn covers(self, other: Self) -> bool {
        self.committed >= other.last
    }
}

fn identity() -> Result<Option<NodeIdentity>, Error> {
    Ok(NodeIdentity::load(Path::new(NODE_DATA))?)
}

/// Whether an interrupted recovery has begun to replace the node's data.
pub fn has_begun(choices: &Choices) -> bool {
    // The identity is unreadable while the directories are swapped.
    let is_original = identity().is_ok_and(|own| own.and_then(|own| own.cluster_id) == choices.recovering);
    choices.recovering.is_some() && !is_original
}

/// Fails unless the quorum is lost, and no other survivor has newer data. Returns what a recovery keeps.
pub async fn check(choices: &Choices) -> Result<String, CliError> {
    if has_begun(choices) {
        return Ok("Finishing a recovery that was interrupted.".to_owned());
    }
    let own = identity()?
        .with_context(|| format!("{NODE_DATA} has no data; recover another node, or use --restore"))?;
    let own_id = own.node_id.to_string();
    let admin = cluster::admin(choices.servers())?;
    let mut addresses = BTreeSet::from_iter(choices.servers());
    let known = cluster::survey(&admin, &addresses).await;
    addresses
        .extend(known.iter().flat_map(|node| &node.status.members).map(|member| member.api_address.clone()));
    let nodes = cluster::survey(&admin, &addresses).await;
    if let Some(node) = nodes.iter().find(|node| node.has_quorum) {
        let advice = if own.cluster_id.as_ref() == Some(&node.status.cluster_id) {
            "remove its dead machines with `sandkeeper setup --remove NAME`".to_owned()
        } else {
            format!("join it with `sandkeeper setup --join {}`", node.address)
        };
        return Err(anyhow!(
            "the cluster at {} has a quorum, so it needs no recovery; {advice}",
            node.address
        )
        .into());
    }
    let same_cluster = nodes.iter().filter(|node| own.cluster_id.as_ref() == Some(&node.status.cluster_id));
    // Two addresses may lead to one node.
    let mut others: BTreeMap<_, _> = same_cluster.map(|node| (&node.status.node_id, node)).collect();
    let running = others.remove(&own_id);
    let is_alive = |voter: &&v1::Member| voter.node_id == own_id || others.contains_key(&voter.node_id);
    for node in others.values().chain(&running) {
        let voters = || node.status.members.iter().filter(|member| member.role() == v1::MemberRole::Voter);
        if voters().filter(is_alive).count() > voters().count() / 2 {
            return Err(anyhow!(
                "a majority of the control nodes still exists, so a recovery could split the cluster; start them, and \
                 check that they reach each other on port {PEER_PORT}"
            )
            .into());
        }
    }
    let (progress, term) = if let Some(running) = running {
        (Progress::reported_by(running), String::new())
    } else {
        let examine = || Ok(recover::examine(Path::new(NODE_DATA), &CancellationToken::new())?);
        let found = with_progress("reading this node's data", blocking_or_fail(examine)).await?;
        let progress =
            Progress { committed: found.last_index - found.not_known_committed, last: found.last_index };
        (progress, format!("last term {} and ", found.last_term))
    };
    if let Some(other) = others.values().find(|other| !progress.covers(Progress::reported_by(other))) {
        let advice = if Progress::reported_by(other).covers(progress) {
            "has newer data; run this command there"
        } else {
            "may have newer data; stop sandkeeper-server there and here, run `sandkeeper setup --recover --dry-run` on \
             both, and recover the one with the highest last term, and then last index"
        };
        return Err(anyhow!("the control node at {} {advice}", other.address).into());
    }
    Ok(format!(
        "The cluster has no quorum. {} has the {term}last index {}, and {} responded, with no newer data.\n\
         Changes that only the lost nodes had are missing after a recovery.",
        choices.name,
        progress.last,
        human::count(others.len(), "other control node")
    ))
}

/// Makes this node's data that of a new cluster.
pub async fn execute(choices: &mut Choices) -> Result<(), CliError> {
    let data_dir = Path::new(NODE_DATA);
    systemd::stop(Service::SERVER).await?;
    blocking_or_fail(|| Ok(recover::resume(data_dir, &CancellationToken::new())?)).await?;
    let current = identity()?.and_then(|identity| identity.cluster_id);
    if !has_begun(choices) {
        if data_dir.join(ORIGINAL).exists() {
            install::set_aside(&data_dir.join(ORIGINAL), &install::new_archive("earlier-recovery")?).await?;
        }
        let prepare = || Ok(Recovery::prepare(data_dir, &CancellationToken::new())?);
        let recovery = with_progress("verifying this node's data", blocking_or_fail(prepare)).await?;
        choices.recovering = current;
        install::record(choices)?;
        let commit = || Ok(recovery.commit(unix_time::now_nanos(), &CancellationToken::new())?);
        let recovered = with_progress("writing the new cluster", blocking_or_fail(commit)).await?;
        note(format!(
            "Recovered revision {} of {}. The original data is in {}.",
            recovered.survivor.revision,
            human::moment(recovered.survivor.last_event_nanos),
            recovered.original.display()
        ));
    }
    choices.members = vec![Member::at_host(&choices.host)];
    Ok(install::record(choices)?)
}

/// If the cluster at `--join` has a quorum and does not count this node as a member, sets the node's data aside so that
/// it joins as a new one. Returns whether it did.
pub async fn rejoin(choices: &mut Choices, issuer: &Issuer) -> Result<bool, CliError> {
    let own = identity()?;
    let admin = cluster::admin(choices.join.clone())?;
    let nodes = cluster::survey(&admin, &choices.join).await;
    let Some(node) = nodes.iter().find(|node| node.has_quorum) else { return Ok(false) };
    let members = &node.status.members;
    let is_member =
        |own: &NodeIdentity| members.iter().any(|member| member.node_id == own.node_id.to_string());
    // A node without a cluster ID is still joining.
    if own.as_ref().is_some_and(|own| is_member(own) || own.cluster_id.is_none()) {
        return Ok(false);
    }
    if members.iter().any(|member| member.name == choices.name) {
        return Err(anyhow!(
            "the cluster has a member {0} with other data than this machine's; run `sandkeeper cluster remove {0}`, and \
             repeat this command",
            choices.name
        )
        .into());
    }
    let is_working =
        |found: &Responder| found.has_quorum && found.status.cluster_id != node.status.cluster_id;
    if cluster::survey(&admin, choices.servers().first()).await.iter().any(is_working) {
        return Err(anyhow!(
            "this node belongs to a working cluster, and {} to another one; run `sandkeeper setup --leave` first",
            node.address
        )
        .into());
    }
    systemd::stop(Service::SERVER).await?;
    issuer.replace_all(choices)?;
    choices.members = members.iter().map(Member::from).collect();
    install::record(choices)?;
    if own.is_some() {
        let archive = install::new_archive("before-rejoin")?;
        note(format!(
            "The cluster has gone on without this node. Its old data is now in {}",
            archive.display()
        ));
        install::set_aside(Path::new(NODE_DATA), &archive).await?;
    }
    Ok(true)
}
