//! Tells the audit log what a command changes. Values of variables, secrets and keys are never among the details.

use sandkeeper_statemachine::{
    AccessCommand, CatalogAction, Command, EgressCommand, JobCommand, Label, Outcome, PeopleCommand,
    Resource, SandboxRef, SshCommand, VolumeCommand,
};

use crate::access::{Subject, audit};

/// Notes a command that the current call is about to submit. A later command of the call replaces the details.
pub(super) fn note_command(command: &Command) {
    audit::note(|subject| {
        if subject.is_change() {
            describe(command, subject);
        }
    });
}

/// Notes the sandbox that a command has changed. A fork names its source, and has the new sandbox as a detail.
pub(super) fn note_outcome(command: &Command, outcome: &Outcome) {
    let (id, name) = match outcome {
        Outcome::Sandbox { sandbox, .. } => (&sandbox.id, &sandbox.spec.name),
        Outcome::Gone { id, name, .. } => (id, name),
        _ => return,
    };
    audit::note(|subject| match command {
        _ if !subject.is_change() => {}
        Command::ForkSandbox { .. } => subject.detail("fork_id", id),
        _ => subject.sandbox(id, name),
    });
}

fn describe(command: &Command, subject: &mut Subject) {
    if let Some(namespace) = command.tenant() {
        subject.namespace(namespace.as_str());
    }
    match command {
        Command::CreateSandbox(create) => subject.target(&SandboxRef::Name(create.spec.name.clone())),
        Command::ForkSandbox { target, fork } => {
            subject.target(&target.sandbox);
            subject.detail("object", &fork.name);
        }
        Command::UpdateSandbox { target, .. }
        | Command::ResetSandbox(target)
        | Command::SuspendSandbox(target)
        | Command::ResumeSandbox(target)
        | Command::TerminateSandbox { target, .. }
        | Command::TerminateWithoutVolumes { target, .. }
        | Command::StopSandbox { target, .. }
        | Command::StopKeepingFiles { target, .. }
        | Command::StartSandbox { target, .. } => subject.target(&target.sandbox),
        Command::CordonAgent { agent, .. }
        | Command::UncordonAgent(agent)
        | Command::DrainAgent { agent, .. }
        | Command::RecoverAgent(agent)
        | Command::RemoveAgent { agent, .. }
        | Command::RemoveAgentDiscardingVolumes { agent, .. }
        | Command::AdoptSandboxes { agent, .. } => subject.detail("agent", agent),
        Command::Template(command) => subject.detail("object", &command.name.name),
        Command::Job(command)
            if let JobCommand::Delete { id, .. }
            | JobCommand::ClaimCallback { id, .. }
            | JobCommand::FinishCallback(id) = &**command =>
        {
            subject.detail("object", id);
        }
        Command::Catalog(command) => match &command.action {
            CatalogAction::Untag(name) | CatalogAction::Share(name) | CatalogAction::Unshare(name) => {
                subject.object(&command.namespace, name);
            }
            CatalogAction::CancelBuild { id, .. } => subject.detail("object", id),
            _ => {}
        },
        Command::Volume(command) => describe_volume(command, subject),
        Command::Access(command) => describe_access(command, subject),
        _ => {}
    }
}

fn describe_volume(command: &VolumeCommand, subject: &mut Subject) {
    match command {
        VolumeCommand::Create { name, .. }
        | VolumeCommand::Delete(name)
        | VolumeCommand::Resize { name, .. }
        | VolumeCommand::Revert { name, .. }
        | VolumeCommand::Unpin(name)
        | VolumeCommand::RequestCheckpoint(name) => subject.object(&name.namespace, name.short()),
        VolumeCommand::CreateSnapshot { volume, name, .. } => {
            subject.object(&volume.namespace, name);
            subject.detail("volume", volume.short());
        }
        VolumeCommand::DeleteSnapshot(name) => subject.object(&name.namespace, &name.name),
        _ => {}
    }
}

fn describe_access(command: &AccessCommand, subject: &mut Subject) {
    match command {
        AccessCommand::CreateToken { spec, .. } => {
            subject.namespace(spec.namespace.as_ref().map_or("", Label::as_str));
            subject.detail("object", &spec.name);
            subject.detail("role", spec.role.as_str());
        }
        AccessCommand::RevokeToken(name) | AccessCommand::RotateToken { name, .. } => {
            subject.detail("object", name)
        }
        AccessCommand::RevokeCertificates { identity: name } | AccessCommand::Join { id: name, .. } => {
            subject.detail("object", name);
        }
        AccessCommand::SetQuota { namespace, .. }
        | AccessCommand::ChangeQuota { namespace: Some(namespace), .. }
        | AccessCommand::Egress(
            EgressCommand::SetPolicy { namespace, .. } | EgressCommand::Exempt(namespace),
        ) => {
            subject.namespace(namespace.as_str());
        }
        AccessCommand::Ssh(
            SshCommand::Add { key, .. } | SshCommand::AddSigned { key, .. } | SshCommand::SignUp { key, .. },
        ) => subject.detail("object", key.id()),
        AccessCommand::Ssh(SshCommand::Remove { id, .. }) => subject.detail("object", id),
        AccessCommand::Egress(EgressCommand::SetSecret(secret)) => subject.detail("object", &secret.name),
        AccessCommand::Egress(EgressCommand::DeleteSecret { name, .. }) => subject.detail("object", name),
        AccessCommand::People(command) => describe_people(command, subject),
        _ => {}
    }
}

fn describe_people(command: &PeopleCommand, subject: &mut Subject) {
    match command {
        PeopleCommand::AddIssuer(issuer) | PeopleCommand::UpdateIssuer(issuer) => {
            subject.detail("object", &issuer.name)
        }
        PeopleCommand::DeleteIssuer(name) => subject.detail("object", name),
        PeopleCommand::Offboard { owner, .. } | PeopleCommand::Unblock(owner) => {
            subject.detail("owner", owner)
        }
        PeopleCommand::Transfer { resource, owner } => {
            subject.detail("owner", owner.as_ref().map_or_else(|| "nobody".to_owned(), ToString::to_string));
            match resource {
                Resource::Volume(name) => subject.object(&name.namespace, format!("volume {}", name.short())),
                Resource::Snapshot(name) => {
                    subject.object(&name.namespace, format!("snapshot {}", name.name))
                }
                _ => {}
            }
        }
        PeopleCommand::SetPrivate { namespace, is_private } => {
            subject.namespace(namespace.as_str());
            subject.detail("private", is_private);
        }
        _ => {}
    }
}
