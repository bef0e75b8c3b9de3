//! Checks a caller against the rule that the .proto files declare for an RPC.

use sandkeeper_control_ingress::rpcs;
use sandkeeper_proto::rpc::{self, Callers};
use sandkeeper_statemachine::{Rejection, Role};

use super::caller::Caller;
use super::presented::ACTING_NAMESPACE_KEY;

/// The rule of an RPC of the API port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub path: &'static str,
    declared: rpc::Rule,
    streams: bool,
}

/// The groups that a role belongs to.
fn groups(role: Role, has_namespace: bool) -> &'static [Callers] {
    use Callers::{Admins, FleetReaders, Gateways, JoinTokens, Operators, Readers, Writers};
    match role {
        Role::Admin => &[Admins, Operators, Writers, FleetReaders, Readers],
        Role::Operator => &[Operators, Writers, FleetReaders, Readers],
        Role::User => &[Writers, Readers],
        Role::Viewer if has_namespace => &[Readers],
        Role::Viewer => &[FleetReaders, Readers],
        // A gateway that names a namespace is a user.
        Role::Gateway => &[Gateways],
        Role::JoinAgent | Role::JoinNode => &[JoinTokens],
        _ => &[],
    }
}

/// Whether a gateway needs the RPC to resume a stream or to wait for a job. None of these changes anything.
pub(super) fn may_be_continued(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    ["StreamLogs", "WatchEvents", "GetJob", "DownloadBlob", "GetStatus", "WhoAmI"].contains(&method)
}

impl Rule {
    /// The rule for the path of a request. None: nobody may call it.
    pub(super) fn for_path(path: &str) -> Option<Self> {
        let rpc = rpcs::find(path)?;
        Some(Self {
            path: rpc.path,
            declared: rpc.rule?,
            streams: rpc.client_streaming || rpc.server_streaming,
        })
    }

    /// Whether credentials are ignored.
    pub(super) fn is_public(self) -> bool {
        self.admits(&[Callers::Anybody])
    }

    /// Whether its request or response is a stream, which can outlast a credential.
    pub(super) fn streams(self) -> bool {
        self.streams
    }

    pub(super) fn is_watch(self) -> bool {
        self.path.ends_with("/WatchEvents")
    }

    pub(super) fn is_at_most_once(self) -> bool {
        self.declared.at_most_once
    }

    pub(super) fn works_without_quorum(self) -> bool {
        self.declared.without_quorum
    }

    fn admits(self, groups: &[Callers]) -> bool {
        groups.iter().any(|group| self.declared.callers.contains(group))
    }

    /// Checks an authenticated caller's role. An anonymous caller exists only in an open cluster, which allows everything.
    pub(super) fn check(self, caller: &Caller) -> Result<(), Rejection> {
        let (member_of, name): (&[Callers], _) = match caller {
            Caller::Anonymous => return Ok(()),
            Caller::Agent(_) => (&[Callers::Agents], "agent"),
            Caller::Node(_) => (&[Callers::Nodes], "node"),
            Caller::Client(principal) => {
                (groups(principal.role, principal.namespace.is_some()), principal.role.as_str())
            }
        };
        if self.admits(member_of) {
            return Ok(());
        }
        let method = self.path.rsplit('/').next().unwrap_or(self.path);
        let role = if let Caller::Client(principal) = caller { Some(principal.role) } else { None };
        let hint = match role {
            Some(Role::Gateway) if self.admits(groups(Role::User, true)) => {
                format!(" without the metadata {ACTING_NAMESPACE_KEY}")
            }
            Some(Role::Viewer) if self.admits(groups(Role::Viewer, false)) => {
                " while it is limited to a namespace".to_owned()
            }
            _ => String::new(),
        };
        Err(Rejection::PermissionDenied(format!(
            "{caller} has the role {name}, which may not call {method}{hint}"
        )))
    }
}
