//! The table of who may call which RPC.

use std::collections::HashMap;
use std::sync::LazyLock;

use sandkeeper_statemachine::{Rejection, Role};

use super::caller::Caller;
use super::presented::ACTING_NAMESPACE_KEY;

/// A set of kinds of caller, and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rule(u16);

const ADMIN: u16 = 1;
const OPERATOR: u16 = 1 << 1;
const USER: u16 = 1 << 2;
/// A viewer of the whole cluster.
const VIEWER: u16 = 1 << 3;
const NAMESPACE_VIEWER: u16 = 1 << 4;
/// A gateway that names no namespace. One that does is a user.
const GATEWAY: u16 = 1 << 5;
const JOIN_TOKEN: u16 = 1 << 6;
const AGENT: u16 = 1 << 7;
const NODE: u16 = 1 << 8;
/// Credentials are not looked at.
const PUBLIC: u16 = 1 << 9;
/// Also served by a node that may have missed a revocation, because it is needed when there is no quorum.
const WITHOUT_QUORUM: u16 = 1 << 10;
/// Its request or response is a stream, which can outlast a credential.
const STREAMS: u16 = 1 << 11;
/// Once admitted, it must not fail with a status that clients retry.
const AT_MOST_ONCE: u16 = 1 << 12;

const OPERATORS: u16 = ADMIN | OPERATOR;
const WRITERS: u16 = OPERATORS | USER;
const FLEET_READERS: u16 = OPERATORS | VIEWER;
const READERS: u16 = WRITERS | VIEWER | NAMESPACE_VIEWER;

/// The methods of each service. A test checks that every RPC has a row.
const TABLE: &[(&str, &[(&str, u16)])] = &[
    (
        "sandkeeper.v1.SandboxService",
        &[
            ("CreateSandbox", WRITERS),
            ("CreateSandboxes", WRITERS | STREAMS),
            ("BatchCreateSandboxes", WRITERS),
            ("GetSandbox", READERS | GATEWAY),
            ("ListSandboxes", READERS),
            ("UpdateSandbox", WRITERS),
            ("ResetSandbox", WRITERS),
            ("StopSandbox", WRITERS),
            ("StartSandbox", WRITERS),
            ("SuspendSandbox", WRITERS),
            ("ResumeSandbox", WRITERS),
            ("ForkSandbox", WRITERS),
            ("TerminateSandbox", WRITERS),
            ("WaitSandbox", READERS),
            ("ExplainSandbox", READERS),
            // A node without a session with the agent forwards these two, after it has authorized them.
            ("StreamLogs", WRITERS | NODE | STREAMS),
            ("ExecSandbox", WRITERS | NODE | STREAMS | AT_MOST_ONCE),
            ("ForwardPort", WRITERS | STREAMS),
            ("GetSandboxStats", READERS),
        ],
    ),
    (
        "sandkeeper.v1.ProcessService",
        &[
            ("StartProcess", WRITERS | AT_MOST_ONCE),
            ("ListProcesses", WRITERS),
            ("AttachProcess", WRITERS | STREAMS),
            ("SignalProcess", WRITERS | AT_MOST_ONCE),
        ],
    ),
    (
        "sandkeeper.v1.FileService",
        &[
            ("ReadFile", WRITERS | STREAMS),
            ("WriteFile", WRITERS | STREAMS | AT_MOST_ONCE),
            ("StatFile", WRITERS),
            ("ListFiles", WRITERS | STREAMS),
            ("MoveFile", WRITERS | AT_MOST_ONCE),
            ("RemoveFile", WRITERS | AT_MOST_ONCE),
            ("MakeDirectory", WRITERS | AT_MOST_ONCE),
            ("WatchFiles", WRITERS | STREAMS),
            ("CreateWatcher", WRITERS | AT_MOST_ONCE),
            ("PollWatcher", WRITERS | AT_MOST_ONCE),
            ("RemoveWatcher", WRITERS | AT_MOST_ONCE),
        ],
    ),
    (
        "sandkeeper.v1.VolumeService",
        &[
            ("CreateVolume", WRITERS),
            ("GetVolume", READERS),
            ("ListVolumes", READERS),
            ("DeleteVolume", WRITERS),
            ("ResizeVolume", WRITERS),
            ("CheckpointVolume", WRITERS),
            ("UnpinVolume", OPERATORS),
            ("CreateVolumeSnapshot", WRITERS),
            ("ListVolumeSnapshots", READERS),
            ("DeleteVolumeSnapshot", WRITERS),
            ("RevertVolume", WRITERS),
            ("VerifyVolumes", OPERATORS | STREAMS),
            ("AdoptVolumes", OPERATORS | STREAMS),
        ],
    ),
    (
        "sandkeeper.v1.TemplateService",
        &[
            ("CreateTemplate", WRITERS),
            ("GetTemplate", READERS),
            ("ListTemplates", READERS),
            ("UpdateTemplate", WRITERS),
            ("DeleteTemplate", WRITERS),
        ],
    ),
    (
        "sandkeeper.v1.JobService",
        &[("SubmitJob", WRITERS), ("GetJob", WRITERS), ("DeleteJob", WRITERS), ("GetJobQueue", READERS)],
    ),
    ("sandkeeper.v1.EventService", &[("WatchEvents", READERS | STREAMS), ("ListEvents", READERS)]),
    (
        "sandkeeper.v1.FleetService",
        &[
            ("ListAgents", FLEET_READERS),
            ("GetAgent", FLEET_READERS | NODE),
            ("GetCapacity", FLEET_READERS),
            ("ListUnknown", FLEET_READERS),
            ("CordonAgent", OPERATORS),
            ("UncordonAgent", OPERATORS),
            ("DrainAgent", OPERATORS),
            ("RemoveAgent", OPERATORS),
            ("AdoptSandboxes", OPERATORS),
            ("RehomeAgents", OPERATORS),
            ("RecoverAgent", OPERATORS),
        ],
    ),
    (
        "sandkeeper.v1.ClusterService",
        &[
            ("GetStatus", READERS | GATEWAY | NODE | WITHOUT_QUORUM),
            ("ListMembers", FLEET_READERS),
            ("Verify", FLEET_READERS),
            ("AddMember", OPERATORS),
            ("RemoveMember", OPERATORS),
            ("TransferLeadership", OPERATORS),
            ("TriggerSnapshot", OPERATORS | WITHOUT_QUORUM),
            ("Backup", ADMIN | STREAMS),
            ("ConfirmRestore", ADMIN),
        ],
    ),
    (
        "sandkeeper.v1.AccessService",
        &[
            ("WhoAmI", READERS | GATEWAY | JOIN_TOKEN | AGENT | NODE),
            ("CreateToken", ADMIN),
            ("ListTokens", ADMIN),
            ("RevokeToken", ADMIN),
            ("RevokeCertificates", ADMIN),
            ("ListRevocations", OPERATORS),
            ("SecureCluster", ADMIN),
            ("SetQuota", OPERATORS),
            ("GetQuota", READERS),
        ],
    ),
    (
        "sandkeeper.v1.SshKeyService",
        &[
            ("AddSshKey", WRITERS),
            ("ListSshKeys", READERS),
            ("RemoveSshKey", WRITERS),
            ("ResolveSshKey", ADMIN | GATEWAY),
            ("SignUpSshKey", ADMIN | GATEWAY),
            ("GetSshHostKey", ADMIN | GATEWAY),
        ],
    ),
    (
        "sandkeeper.v1.CertificateService",
        &[("GetTrust", PUBLIC), ("Join", JOIN_TOKEN), ("RenewCertificate", AGENT | NODE)],
    ),
    ("sandkeeper.v1.AgentService", &[("Connect", AGENT | STREAMS), ("Tunnel", AGENT | STREAMS)]),
    ("grpc.health.v1.Health", &[("Check", PUBLIC), ("Watch", PUBLIC | STREAMS)]),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", PUBLIC | STREAMS)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", PUBLIC | STREAMS)]),
];

static RULES: LazyLock<HashMap<String, Rule>> = LazyLock::new(|| {
    let rows =
        TABLE.iter().flat_map(|(service, methods)| methods.iter().map(move |method| (service, method)));
    rows.map(|(service, (method, rule))| (format!("/{service}/{method}"), Rule(*rule))).collect()
});

impl Rule {
    /// The rule for the path of a request, and that path. None: nobody may call it.
    pub(super) fn of(path: &str) -> Option<(&'static str, Self)> {
        RULES.get_key_value(path).map(|(path, rule)| (path.as_str(), *rule))
    }

    pub(super) fn is_public(self) -> bool {
        self.0 & PUBLIC != 0
    }

    pub(super) fn streams(self) -> bool {
        self.0 & STREAMS != 0
    }

    pub(super) fn is_at_most_once(self) -> bool {
        self.0 & AT_MOST_ONCE != 0
    }

    pub(super) fn works_without_quorum(self) -> bool {
        self.0 & WITHOUT_QUORUM != 0
    }

    /// Checks an authenticated caller's role. An anonymous caller exists only in an open cluster, which allows everything.
    pub(super) fn check(self, caller: &Caller, path: &str) -> Result<(), Rejection> {
        let (kind, role) = match caller {
            Caller::Anonymous => return Ok(()),
            Caller::Agent(_) => (AGENT, "agent"),
            Caller::Node(_) => (NODE, "node"),
            Caller::Client(principal) => {
                let kind = match principal.role {
                    Role::Admin => ADMIN,
                    Role::Operator => OPERATOR,
                    Role::User => USER,
                    Role::Viewer if principal.namespace.is_some() => NAMESPACE_VIEWER,
                    Role::Viewer => VIEWER,
                    Role::Gateway => GATEWAY,
                    Role::JoinAgent | Role::JoinNode => JOIN_TOKEN,
                    _ => 0,
                };
                (kind, principal.role.as_str())
            }
        };
        if self.0 & kind != 0 {
            return Ok(());
        }
        let method = path.rsplit('/').next().unwrap_or(path);
        let hint = match kind {
            GATEWAY if self.0 & USER != 0 => format!(" without the metadata {ACTING_NAMESPACE_KEY}"),
            NAMESPACE_VIEWER if self.0 & VIEWER != 0 => " while it is limited to a namespace".to_owned(),
            _ => String::new(),
        };
        Err(Rejection::PermissionDenied(format!(
            "{caller} has the role {role}, which may not call {method}{hint}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_rpc_of_the_api_port_has_a_row_and_every_row_an_rpc() {
        let sets = [
            sandkeeper_proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut paths = BTreeSet::new();
        for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
            // The peer port has one rule for all of its RPCs: a control node's certificate.
            for service in file.service.iter().filter(|_| file.package() != "sandkeeper.internal.v1") {
                let prefix = format!("/{}.{}", file.package(), service.name());
                for method in &service.method {
                    let streams = method.client_streaming() || method.server_streaming();
                    paths.insert((format!("{prefix}/{}", method.name()), streams));
                }
            }
        }
        assert_eq!(paths, RULES.iter().map(|(path, rule)| (path.clone(), rule.streams())).collect());
        assert_eq!(Rule::of("/sandkeeper.internal.v1.PeerService/Forward"), None);
    }
}
