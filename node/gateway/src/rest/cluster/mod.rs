//! The control nodes, and the caller's identity.

pub(super) mod fleet;
pub(super) mod tokens;

use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use futures::future::join_all;
use sandkeeper_client::{Client, ClientError, Code, v1};
use serde::Serialize;

use super::call::NoQuery;
use super::json::values::{Time, enumeration, lower_case};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::{Caller, client_with_token, required_token};
use crate::request::extract::{Json, Query};
use crate::rest::json::owner::Owner;

/// How long a member may take to respond, and the cluster to prove its quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Under heavy writes, several revisions are tried until all members report digests for the same one.
const VERIFY_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) fn routes() -> Vec<Operation> {
    operations![whoami, get_cluster, verify_cluster]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Identity {
    /// The name of the token.
    name: String,
    #[cfg_attr(test, schema(examples("user")))]
    role: String,
    /// Empty if the token is not limited to a namespace.
    namespace: String,
    grants: Vec<String>,
    expire_time: Option<Time>,
    /// Whether the control nodes require credentials.
    secured: bool,
    /// Who owns what the caller creates.
    owner: Option<Owner>,
    /// Whether the token is a login of `owner`.
    signed_in: bool,
    /// Whether it is a long-lived token that expires within a week.
    expires_soon: bool,
}

/// Describe the caller's token
#[cfg_attr(test, utoipa::path(get, path = "/v1/whoami", tag = "cluster", responses((status = 200, body = Identity))))]
async fn whoami(caller: Caller, _query: Query<NoQuery>) -> Result<Json<Identity>, ApiError> {
    // The cached identity may outlast a revocation.
    let found = caller.client.who_am_i().await?;
    Ok(Json(Identity {
        role: lower_case(found.role().as_str_name(), "ROLE_"),
        grants: found.grants().map(|grant| lower_case(grant.as_str_name(), "GRANT_")).collect(),
        name: found.name,
        namespace: found.namespace,
        expire_time: Time::from_nanos(found.expire_time),
        secured: found.secured,
        owner: found.owner.map(Into::into),
        signed_in: found.signed_in,
        expires_soon: found.expires_soon,
    }))
}

enumeration! { MemberRole { Voter, Learner } }

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ClusterHealth {
    cluster_id: String,
    /// Whether `problems` is empty.
    healthy: bool,
    has_quorum: bool,
    /// Empty without a quorum.
    leader: String,
    secured: bool,
    /// The most serious first.
    problems: Vec<Problem>,
    /// Empty for a token with a namespace.
    members: Vec<Member>,
    /// As the leader sees them. Null for a token with a namespace, and before cluster version 18.
    backups: Option<Backups>,
}

/// The scheduled backups. A warning does not affect `healthy`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Backups {
    /// `ok`, `local`, `overdue`, `failing`, `paused` or `off`.
    condition: String,
    /// When the newest one began.
    last_time: Option<Time>,
    /// What is wrong, and its remedy. Empty if nothing is.
    warning: String,
}

impl Backups {
    fn from_wire(status: v1::BackupStatus) -> Self {
        Self {
            condition: lower_case(status.condition().as_str_name(), "BACKUP_CONDITION_"),
            last_time: Time::from_nanos(status.last_time),
            warning: status.warning,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Problem {
    kind: ProblemKind,
    /// Empty if the problem concerns the whole cluster.
    node: String,
    message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum ProblemKind {
    NoQuorum,
    Diverged,
    Unreachable,
    NotReady,
    DiskLow,
    RestoreUnconfirmed,
}

/// A control node.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Member {
    name: String,
    node_id: String,
    api_address: String,
    role: Option<MemberRole>,
    /// `leader`, `follower`, `candidate`, `learner`, `no-quorum`, `starting`, `stopping`, `removed` or `unreachable`.
    state: String,
    /// Why the gateway cannot reach the member.
    error: String,
    /// How many revisions the member is behind the most advanced one.
    lag: Option<u64>,
    status: Option<MemberStatus>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MemberStatus {
    version: String,
    term: u64,
    /// The leader that this member knew last.
    leader: String,
    /// The digests are those at this revision.
    revision: u64,
    applied_index: u64,
    history_digest: String,
    state_digest: String,
    agents_connected: u64,
    /// In seconds.
    uptime: u64,
    disk_free_bytes: u64,
    disk_low: bool,
    #[serde(skip)]
    backups: Option<v1::BackupStatus>,
}

/// Get the health of the control nodes
///
/// Asks every member for its status. This works without a quorum.
#[cfg_attr(test, utoipa::path(get, path = "/v1/cluster", tag = "cluster", responses((status = 200, body = ClusterHealth))))]
async fn get_cluster(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    _query: Query<NoQuery>,
) -> Result<Json<ClusterHealth>, ApiError> {
    // `Caller` needs a quorum. `status` checks the token without one.
    let client = client_with_token(&gateway, required_token(&headers)?)?;
    let status = client.status().await?;
    let client = client.with_deadline(PROBE_TIMEOUT);
    let probes = join_all(status.members.iter().map(|member| probe(&client, member)));
    // Only a linearizable read proves that a majority follows a leader.
    let (read, mut members) = tokio::join!(client.revision(), probes);
    let has_quorum = match read {
        Err(error) if error.code() == Some(Code::PermissionDenied) => return Err(error.into()),
        read => read.is_ok(),
    };
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let statuses = || members.iter().filter_map(|member| member.status.as_ref());
    let newest = statuses().map(|status| status.revision).max().unwrap_or_default();
    // A member that is cut off may still name an earlier leader, so the highest term decides.
    let leader = statuses().filter(|status| !status.leader.is_empty()).max_by_key(|status| status.term);
    let leader = leader.map_or(&status.leader, |status| &status.leader);
    let leader = if has_quorum { leader.clone() } else { String::new() };
    for member in &mut members {
        member.lag = member.status.as_ref().map(|status| newest - status.revision);
        if member.state == "leader" && member.name != leader {
            "no-quorum".clone_into(&mut member.state);
        }
    }
    let leading = members.iter().find(|member| member.name == leader);
    let backups = leading.and_then(|member| member.status.as_ref()?.backups.clone()).or(status.backups);
    let is_unconfirmed = status.restored.is_some_and(|restore| !restore.confirmed);
    let problems = problems(&members, has_quorum, is_unconfirmed);
    let cluster_id = status.cluster_id;
    let secured = status.secured;
    Ok(Json(ClusterHealth {
        cluster_id,
        healthy: problems.is_empty(),
        has_quorum,
        leader,
        secured,
        problems,
        members,
        backups: backups.map(Backups::from_wire),
    }))
}

async fn probe(client: &Client, member: &v1::Member) -> Member {
    let unreachable = |error: String| Member {
        name: member.name.clone(),
        node_id: member.node_id.clone(),
        api_address: member.api_address.clone(),
        role: MemberRole::from_wire(member.role()),
        state: "unreachable".to_owned(),
        error,
        lag: None,
        status: None,
    };
    let found = match async { client.on_server(&member.api_address)?.status().await }.await {
        // Another node may have taken over the member's address.
        Ok(found) if found.node_id == member.node_id => found,
        Ok(_) => return unreachable(format!("another node responds at {}", member.api_address)),
        Err(ClientError::Unreachable(failures)) if !failures.is_empty() => {
            return unreachable(failures[0].to_string());
        }
        Err(ClientError::Deadline { .. }) => {
            return unreachable(format!("no response within {PROBE_TIMEOUT:?}"));
        }
        Err(error) => return unreachable(error.to_string()),
    };
    let status = MemberStatus {
        version: found.version,
        term: found.term,
        leader: found.leader,
        revision: found.header.unwrap_or_default().revision,
        applied_index: found.applied_index,
        history_digest: found.history_digest,
        state_digest: found.state_digest,
        agents_connected: found.agents_connected,
        uptime: found.uptime_seconds,
        disk_free_bytes: found.disk_free_bytes,
        disk_low: found.disk_low,
        backups: found.backups,
    };
    Member { state: found.state, status: Some(status), ..unreachable(String::new()) }
}

fn problems(members: &[Member], has_quorum: bool, is_unconfirmed: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut report =
        |kind, node: &str, message: String| problems.push(Problem { kind, node: node.to_owned(), message });
    if !has_quorum {
        let message =
            "The cluster has no quorum. Restart the missing nodes, or repair the network between them.";
        report(ProblemKind::NoQuorum, "", message.to_owned());
    }
    if is_unconfirmed {
        let message =
            "The cluster was restored from a backup, and waits for `sandkeeper cluster confirm-restore`.";
        report(ProblemKind::RestoreUnconfirmed, "", message.to_owned());
    }
    for (index, Member { name, state, error, status, .. }) in members.iter().enumerate() {
        let Some(status) = status else {
            report(ProblemKind::Unreachable, name, format!("{name} is unreachable: {error}"));
            continue;
        };
        if has_quorum && !matches!(state.as_str(), "leader" | "follower" | "learner") {
            report(
                ProblemKind::NotReady,
                name,
                format!("{name} does not follow the leader: its state is {state}."),
            );
        }
        if status.disk_low {
            report(
                ProblemKind::DiskLow,
                name,
                format!("The disk of {name} is nearly full. Free up disk space."),
            );
        }
        // Digests are comparable only at the same revision.
        let differs = |other: &MemberStatus| {
            other.revision == status.revision
                && (&other.history_digest, &other.state_digest)
                    != (&status.history_digest, &status.state_digest)
        };
        if let Some(other) = members[..index].iter().find(|other| other.status.as_ref().is_some_and(differs))
        {
            let message =
                format!("{name} and {} have different digests at revision {}.", other.name, status.revision);
            report(ProblemKind::Diverged, name, message);
        }
    }
    problems.sort_by_key(|problem| problem.kind);
    problems
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Verification {
    /// The revision at which the members were compared.
    revision: u64,
    /// Every member responded, and all digests are equal.
    identical: bool,
    members: Vec<MemberDigests>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MemberDigests {
    name: String,
    revision: u64,
    history_digest: String,
    state_digest: String,
    /// Why the member sent no digests.
    error: String,
}

/// Compare the digests of all members at one revision
#[cfg_attr(test, utoipa::path(get, path = "/v1/cluster/verify", tag = "cluster", responses((status = 200, body = Verification))))]
async fn verify_cluster(caller: Caller, _query: Query<NoQuery>) -> Result<Json<Verification>, ApiError> {
    let v1::VerifyResponse { revision, identical, nodes } =
        caller.client.with_deadline(VERIFY_TIMEOUT).verify().await?;
    let member = |v1::verify_response::Node { name, revision, history_digest, state_digest, error }| {
        MemberDigests { name, revision, history_digest, state_digest, error }
    };
    Ok(Json(Verification { revision, identical, members: nodes.into_iter().map(member).collect() }))
}
