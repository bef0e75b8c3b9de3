//! Checks a command's principal again. The node that received the call has checked it, but on an older state.

use crate::access::actor::Actor;
use crate::access::{AccessCommand, EgressCommand, NewSecret, PeopleCommand, Principal, Role, SshCommand};
use crate::cluster::backups::BackupChange;
use crate::command::{CatalogAction, CatalogCommand, Command, Request, SandboxRef};
use crate::draft::Draft;
use crate::rejection::Rejection;
use crate::spec::named_template::TemplateAction;
use crate::values::ids::Label;
use crate::volume::VolumeCommand;

/// Who may issue a command.
pub(super) enum Needs<'a> {
    /// Only the control plane and its offline tools.
    ControlPlane,
    /// The control node that serves a call. It forwards the command as a client without credentials.
    ServingNode,
    Admin,
    Operator,
    /// Anybody who may read the whole cluster.
    FleetReader,
    JoinToken,
    /// A gateway that names no namespace, or an admin.
    Gateway,
    Writer(&'a Label),
    Reader(&'a Label),
}

/// No wildcard: a new command must state who may issue it.
pub(super) fn needs(command: &Command) -> Needs<'_> {
    match command {
        Command::CreateSandbox(create) | Command::CreateInStream { create, .. } => {
            Needs::Writer(&create.spec.name.namespace)
        }
        // The decision rejects a batch that is empty or mixes namespaces.
        Command::CreateSandboxes(creates) => {
            creates.first().map_or(Needs::Operator, |create| Needs::Writer(&create.spec.name.namespace))
        }
        Command::UpdateSandbox { target, .. }
        | Command::ResetSandbox(target)
        | Command::SuspendSandbox(target)
        | Command::ResumeSandbox(target)
        | Command::TerminateSandbox { target, .. }
        | Command::TerminateWithoutVolumes { target, .. }
        | Command::StopSandbox { target, .. }
        | Command::StopKeepingFiles { target, .. }
        | Command::KeepFiles { target, .. }
        | Command::StartSandbox { target, .. }
        | Command::ForkSandbox { target, .. } => Needs::Writer(namespace_of(&target.sandbox)),
        Command::Template(command) if matches!(command.action, TemplateAction::Share(_)) => Needs::Admin,
        Command::Template(command) => Needs::Writer(&command.name.namespace),
        Command::Job(command) if command.is_about_callback() => Needs::Gateway,
        Command::Job(command) => command.namespace().map_or(Needs::ControlPlane, Needs::Writer),
        Command::Catalog(command) => needs_in_catalog(command),
        Command::ExplainSandbox(sandbox) => Needs::Reader(namespace_of(sandbox)),
        Command::OpenStream { stream, .. } | Command::KeepStream { stream, .. } => {
            Needs::Writer(&stream.namespace)
        }
        Command::Volume(command) => match &**command {
            VolumeCommand::Create { name, .. }
            | VolumeCommand::Delete(name)
            | VolumeCommand::Resize { name, .. }
            | VolumeCommand::Revert { name, .. }
            | VolumeCommand::RequestCheckpoint(name)
            | VolumeCommand::CreateSnapshot { volume: name, .. } => Needs::Writer(&name.namespace),
            VolumeCommand::DeleteSnapshot(name) => Needs::Writer(&name.namespace),
            VolumeCommand::Unpin(_)
            | VolumeCommand::ReportDamage { .. }
            | VolumeCommand::FinishRepair { .. }
            | VolumeCommand::AdoptCheckpoint { .. } => Needs::Operator,
            VolumeCommand::ConfigureStore { .. }
            | VolumeCommand::Offer(_)
            | VolumeCommand::StartSalvage { .. }
            | VolumeCommand::FinishSalvage { .. }
            | VolumeCommand::ReportFault(_)
            | VolumeCommand::SalvageCheckpoint { .. } => Needs::ControlPlane,
        },
        Command::Access(command) => match &**command {
            AccessCommand::People(PeopleCommand::SignIn(_) | PeopleCommand::RecordUses(_)) => {
                Needs::ServingNode
            }
            AccessCommand::People(_)
            | AccessCommand::CreateToken { .. }
            | AccessCommand::RotateToken { .. }
            | AccessCommand::RevokeToken(_)
            | AccessCommand::RevokeCertificates { .. }
            | AccessCommand::Reencrypt(_)
            | AccessCommand::Protect(_)
            | AccessCommand::Egress(EgressCommand::RotateAuthority(_))
            | AccessCommand::Secure { .. } => Needs::Admin,
            AccessCommand::SetQuota { .. }
            | AccessCommand::ChangeQuota { .. }
            | AccessCommand::Egress(
                EgressCommand::SetPolicy { .. }
                | EgressCommand::SetDefaultPolicy(_)
                | EgressCommand::Exempt(_),
            ) => Needs::Operator,
            AccessCommand::Egress(EgressCommand::SetAuthority(_)) => Needs::ControlPlane,
            AccessCommand::Join { .. } => Needs::JoinToken,
            AccessCommand::Ssh(
                SshCommand::Add { namespace, .. } | SshCommand::AddSigned { namespace, .. },
            )
            | AccessCommand::Egress(
                EgressCommand::SetSecret(NewSecret { namespace, .. })
                | EgressCommand::DeleteSecret { namespace, .. },
            ) => Needs::Writer(namespace),
            AccessCommand::Ssh(SshCommand::Remove { namespace, .. }) => {
                namespace.as_ref().map_or(Needs::Operator, Needs::Writer)
            }
            AccessCommand::SetSigningKey { .. }
            | AccessCommand::Ssh(SshCommand::SignUp { .. } | SshCommand::SetHostKey { .. }) => Needs::Gateway,
        },
        // It enables the tokens of the backup.
        Command::ConfirmRestore => Needs::Admin,
        // Whoever chooses the store can read the whole state.
        Command::Backup(change) if matches!(**change, BackupChange::Scheduled(_)) => Needs::Admin,
        Command::ListUnknown { .. } => Needs::FleetReader,
        Command::CordonAgent { .. }
        | Command::UncordonAgent(_)
        | Command::DrainAgent { .. }
        | Command::RecoverAgent(_)
        | Command::RemoveAgent { .. }
        | Command::RemoveAgentDiscardingVolumes { .. }
        | Command::RehomeAgents { .. }
        | Command::AdoptSandboxes { .. } => Needs::Operator,
        Command::CreateCluster { .. }
        | Command::RegisterAgent(_)
        | Command::LoseAgent { .. }
        | Command::ReportPressure { .. }
        | Command::Backup(_)
        | Command::Depart { .. }
        | Command::RecoverSandbox { .. }
        | Command::MoveUnsent { .. }
        | Command::CorrectTime { .. }
        | Command::Report(_)
        | Command::Housekeeping
        | Command::RestoreCluster { .. }
        | Command::UpgradeCluster { .. } => Needs::ControlPlane,
    }
}

fn needs_in_catalog(command: &CatalogCommand) -> Needs<'_> {
    match command.action {
        CatalogAction::Share(_) | CatalogAction::Unshare(_) => Needs::Admin,
        CatalogAction::FinishBuild { .. } => Needs::ControlPlane,
        CatalogAction::Index(..) => Needs::ServingNode,
        CatalogAction::Blob(_)
        | CatalogAction::Tag(..)
        | CatalogAction::Untag(_)
        | CatalogAction::Collect { .. }
        | CatalogAction::StartBuild(_)
        | CatalogAction::CancelBuild { .. } => Needs::Writer(&command.namespace),
    }
}

fn namespace_of(sandbox: &SandboxRef) -> &Label {
    match sandbox {
        SandboxRef::Id { namespace, .. } => namespace,
        SandboxRef::Name(name) => &name.namespace,
    }
}

impl Needs<'_> {
    fn is_met_by(&self, principal: &Principal) -> bool {
        let role = principal.role;
        let operates = matches!(role, Role::Admin | Role::Operator);
        let uses = |namespace| role == Role::User && principal.namespace.as_ref() == Some(namespace);
        match *self {
            Self::ControlPlane | Self::ServingNode => false,
            Self::Admin => role == Role::Admin,
            Self::Operator => operates,
            Self::FleetReader => operates || (role == Role::Viewer && principal.namespace.is_none()),
            Self::JoinToken => role.joins_as().is_some(),
            Self::Gateway => matches!(role, Role::Admin | Role::Gateway),
            Self::Writer(namespace) => operates || uses(namespace),
            Self::Reader(namespace) => {
                operates || uses(namespace) || (role == Role::Viewer && principal.sees(namespace))
            }
        }
    }
}

impl Command {
    /// The namespace of a command that a user could give. None for those of agents, the leader and operators.
    pub fn tenant(&self) -> Option<&Label> {
        match needs(self) {
            Needs::Writer(namespace) | Needs::Reader(namespace) => Some(namespace),
            _ => None,
        }
    }
}

impl Request {
    /// Whether it is a client's request, which another node may forward. Other commands are forwarded only if they are
    /// about blobs or indexes, which every node handles, or are an agent's own departure.
    pub fn is_forwardable(&self) -> bool {
        if let Command::Depart { agent, .. } = &self.command {
            return matches!(&self.actor, Actor::Agent(actor) if actor == agent);
        }
        let is_transfer = match &self.command {
            Command::Catalog(command) => {
                matches!(command.action, CatalogAction::Blob(_) | CatalogAction::Index(..))
            }
            _ => false,
        };
        (is_transfer || matches!(self.actor, Actor::Client(_) | Actor::Principal(_)))
            && !matches!(needs(&self.command), Needs::ControlPlane)
    }
}

impl Draft {
    pub(in crate::decide) fn authorize(&self, request: &Request) -> Result<(), Rejection> {
        let needs = needs(&request.command);
        match &request.actor {
            Actor::Leader | Actor::Agent(_) => Ok(()),
            // The tool that restores a backup is a client, and its command is not forwardable.
            Actor::Client(_) if !self.state().is_secured() || matches!(needs, Needs::ControlPlane) => Ok(()),
            Actor::Client(_) if matches!(needs, Needs::ServingNode) => Ok(()),
            Actor::Client(_) | Actor::Authenticated(_) => Err(Rejection::Unauthenticated(
                "the cluster is secured, and the request has no token or client certificate".to_owned(),
            )),
            Actor::Principal(principal) => {
                self.state().check_principal(principal, self.next_time())?;
                if needs.is_met_by(principal) {
                    return Ok(());
                }
                Err(Rejection::PermissionDenied(match (needs, &principal.namespace) {
                    (Needs::Writer(wanted) | Needs::Reader(wanted), Some(own)) if wanted != own => {
                        format!("{principal} is limited to namespace {own}")
                    }
                    _ => {
                        format!("{principal} has the role {}, which may not do this", principal.role.as_str())
                    }
                }))
            }
        }
    }

    /// Whether the caller of the current command is limited to one namespace.
    pub(in crate::decide) fn caller_is_confined(&self) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.namespace.is_some())
    }

    /// Whether the caller of the current command may see the resources of a namespace.
    pub(in crate::decide) fn caller_sees(&self, namespace: &Label) -> bool {
        self.principal.as_ref().is_none_or(|principal| principal.sees(namespace))
    }
}
