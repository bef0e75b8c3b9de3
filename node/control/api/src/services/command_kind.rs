//! Names commands for the label `kind` of the metrics.

use sandkeeper_statemachine::{
    AccessCommand, CatalogAction, Command, EgressCommand, JobCommand, PeopleCommand, SshCommand,
    TemplateAction, VolumeCommand,
};

pub(super) fn kind_of(command: &Command) -> &'static str {
    match command {
        Command::CreateSandbox(_) => "create_sandbox",
        Command::CreateSandboxes(_) => "create_sandboxes",
        Command::CreateInStream { .. } => "create_in_stream",
        Command::OpenStream { .. } => "open_stream",
        Command::KeepStream { .. } => "keep_stream",
        Command::UpdateSandbox { .. } => "update_sandbox",
        Command::ResetSandbox(_) => "reset_sandbox",
        Command::TerminateSandbox { .. } | Command::TerminateWithoutVolumes { .. } => "terminate_sandbox",
        Command::CordonAgent { .. } => "cordon_agent",
        Command::UncordonAgent(_) => "uncordon_agent",
        Command::DrainAgent { .. } => "drain_agent",
        Command::RecoverAgent(_) => "recover_agent",
        Command::RemoveAgent { .. } | Command::RemoveAgentDiscardingVolumes { .. } => "remove_agent",
        Command::StopSandbox { .. } | Command::StopKeepingFiles { .. } => "stop_sandbox",
        Command::KeepFiles { .. } => "keep_files",
        Command::StartSandbox { .. } => "start_sandbox",
        Command::SuspendSandbox(_) => "suspend_sandbox",
        Command::ResumeSandbox(_) => "resume_sandbox",
        Command::Template(command) => match command.action {
            TemplateAction::Create { .. } => "create_template",
            TemplateAction::Delete => "delete_template",
            _ => "update_template",
        },
        Command::Job(command) => match **command {
            JobCommand::Submit { .. } => "submit_job",
            JobCommand::Delete { .. } => "delete_job",
            JobCommand::ClaimCallback { .. } => "claim_job_callback",
            JobCommand::FinishCallback(_) => "finish_job_callback",
            _ => "internal",
        },
        Command::Catalog(command) => match command.action {
            CatalogAction::Blob(_) => "change_blob",
            CatalogAction::Tag(..) => "put_image",
            CatalogAction::Untag(_) => "delete_image",
            CatalogAction::Share(_) | CatalogAction::Unshare(_) => "share_image",
            CatalogAction::Collect { .. } => "prune_images",
            CatalogAction::StartBuild(_) => "start_build",
            CatalogAction::CancelBuild { .. } => "cancel_build",
            _ => "internal",
        },
        Command::ForkSandbox { .. } => "fork_sandbox",
        Command::Volume(command) => match **command {
            VolumeCommand::Create { .. } => "create_volume",
            VolumeCommand::Delete(_) => "delete_volume",
            VolumeCommand::Resize { .. } => "resize_volume",
            VolumeCommand::RequestCheckpoint(_) => "checkpoint_volume",
            VolumeCommand::Unpin(_) => "unpin_volume",
            VolumeCommand::CreateSnapshot { .. } => "create_volume_snapshot",
            VolumeCommand::DeleteSnapshot(_) => "delete_volume_snapshot",
            VolumeCommand::Revert { .. } => "revert_volume",
            VolumeCommand::ConfigureStore { .. }
            | VolumeCommand::ReportDamage { .. }
            | VolumeCommand::FinishRepair { .. }
            | VolumeCommand::ReportFault(_)
            | VolumeCommand::SalvageCheckpoint { .. }
            | VolumeCommand::AdoptCheckpoint { .. }
            | VolumeCommand::Offer(_)
            | VolumeCommand::StartSalvage { .. }
            | VolumeCommand::FinishSalvage { .. } => "internal",
        },
        Command::Access(command) => match **command {
            AccessCommand::CreateToken { .. } => "create_token",
            AccessCommand::RevokeToken(_) => "revoke_token",
            AccessCommand::Join { .. } => "join",
            AccessCommand::RevokeCertificates { .. } => "revoke_certificates",
            AccessCommand::Secure { .. } => "secure_cluster",
            AccessCommand::SetQuota { .. } => "set_quota",
            AccessCommand::Ssh(SshCommand::Add { .. } | SshCommand::AddSigned { .. }) => "add_ssh_key",
            AccessCommand::Ssh(SshCommand::Remove { .. }) => "remove_ssh_key",
            AccessCommand::Ssh(SshCommand::SignUp { .. }) => "sign_up_ssh_key",
            AccessCommand::Ssh(SshCommand::SetHostKey { .. }) => "set_ssh_host_key",
            AccessCommand::People(PeopleCommand::AddIssuer(_) | PeopleCommand::UpdateIssuer(_)) => {
                "set_issuer"
            }
            AccessCommand::People(PeopleCommand::DeleteIssuer(_)) => "delete_issuer",
            AccessCommand::People(PeopleCommand::SignIn(_)) => "sign_in",
            AccessCommand::People(PeopleCommand::Offboard { .. }) => "offboard_owner",
            AccessCommand::People(PeopleCommand::Unblock(_)) => "unblock_owner",
            AccessCommand::People(PeopleCommand::Transfer { .. }) => "transfer_ownership",
            AccessCommand::People(PeopleCommand::SetPrivate { .. }) => "set_namespace_privacy",
            AccessCommand::Protect(_) => "set_protection",
            AccessCommand::Reencrypt(_) => "reencrypt_secrets",
            AccessCommand::Egress(EgressCommand::RotateAuthority(_)) => "rotate_egress_authority",
            AccessCommand::Egress(EgressCommand::SetSecret(_)) => "set_secret",
            AccessCommand::Egress(EgressCommand::DeleteSecret { .. }) => "delete_secret",
            AccessCommand::Egress(
                EgressCommand::SetPolicy { .. }
                | EgressCommand::SetDefaultPolicy(_)
                | EgressCommand::Exempt(_),
            ) => "set_egress_policy",
            _ => "internal",
        },
        Command::ConfirmRestore => "confirm_restore",
        Command::Backup(_) => "set_backup_schedule",
        Command::Depart { .. } => "depart_agent",
        Command::RehomeAgents { .. } => "rehome_agents",
        Command::ListUnknown { .. } => "list_unknown",
        Command::ExplainSandbox(_) => "explain_sandbox",
        Command::AdoptSandboxes { .. } => "adopt_sandboxes",
        Command::CreateCluster { .. }
        | Command::RegisterAgent(_)
        | Command::LoseAgent { .. }
        | Command::ReportPressure { .. }
        | Command::RecoverSandbox { .. }
        | Command::MoveUnsent { .. }
        | Command::CorrectTime { .. }
        | Command::Report(_)
        | Command::RestoreCluster { .. }
        | Command::UpgradeCluster { .. }
        | Command::Housekeeping => "internal",
    }
}
