//! Names the action of each RPC in the audit log.

/// Which calls of an RPC are logged, beside its refusals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Logged {
    /// All, under this action.
    Always(&'static str),
    /// Those with credentials, under this action. The history has the changes of an open cluster's anonymous callers.
    Change(&'static str),
    /// Its handler names the action.
    ByHandler,
    /// None. It changes nothing and reveals no sandbox's data, or only machines of the cluster call it.
    Never,
}

/// None: the RPC is unknown.
pub(super) fn logged(method: &str) -> Option<Logged> {
    use Logged::{Always, ByHandler, Change, Never};
    Some(match method {
        "SubmitJob" => Always("job"),
        "StartBuild" => Always("build"),
        "StreamLogs" => Always("logs"),
        "GetActivity" => Always("activity"),
        "DeleteActivity" => Always("activity.delete"),
        "UploadBlob" => Always("blob.upload"),
        "DownloadBlob" => Always("blob.download"),
        "PutImage" => Always("image.put"),
        "Backup" => Always("backup"),
        "AddMember" => Always("member.add"),
        "RemoveMember" => Always("member.remove"),
        "TransferLeadership" => Always("leader.transfer"),

        "CreateSandbox" => Change(CREATE),
        "BatchCreateSandboxes" => Change("sandbox.batch"),
        "UpdateSandbox" => Change("sandbox.update"),
        "ResetSandbox" => Change("sandbox.reset"),
        "StopSandbox" => Change("sandbox.stop"),
        "StartSandbox" => Change("sandbox.start"),
        "SuspendSandbox" => Change("sandbox.suspend"),
        "ResumeSandbox" => Change("sandbox.resume"),
        "ForkSandbox" => Change("sandbox.fork"),
        "TerminateSandbox" => Change("sandbox.terminate"),
        "CreateVolume" => Change("volume.create"),
        "DeleteVolume" => Change("volume.delete"),
        "ResizeVolume" => Change("volume.resize"),
        "CheckpointVolume" => Change("volume.checkpoint"),
        "UnpinVolume" => Change("volume.unpin"),
        "RevertVolume" => Change("volume.revert"),
        "VerifyVolumes" => Change("volume.verify"),
        "AdoptVolumes" => Change("volume.adopt"),
        "CreateVolumeSnapshot" => Change("snapshot.create"),
        "DeleteVolumeSnapshot" => Change("snapshot.delete"),
        "CreateTemplate" => Change("template.create"),
        "UpdateTemplate" => Change("template.update"),
        "ShareTemplate" => Change("template.share"),
        "DeleteTemplate" => Change("template.delete"),
        "DeleteImage" => Change("image.delete"),
        "ShareImage" => Change("image.share"),
        "PruneImages" => Change("image.prune"),
        "KeepBlobs" => Change("blob.keep"),
        "CancelBuild" => Change("build.cancel"),
        "DeleteJob" => Change("job.delete"),
        "ClaimJobCallback" => Change("callback.claim"),
        "FinishJobCallback" => Change("callback.finish"),
        "SetSecret" => Change("secret.set"),
        "DeleteSecret" => Change("secret.delete"),
        "ReencryptSecrets" => Change("secret.reencrypt"),
        "SetEgressPolicy" => Change("policy.set"),
        "RotateEgressAuthority" => Change("authority.rotate"),
        "CreateToken" => Change("token.create"),
        "RotateToken" => Change("token.rotate"),
        "RevokeToken" => Change("token.revoke"),
        "KeepSigningKey" => Change("signing-key.keep"),
        "Join" => Change("join"),
        "RevokeCertificates" => Change("certificate.revoke"),
        "AddSshKey" => Change("ssh-key.add"),
        "RemoveSshKey" => Change("ssh-key.remove"),
        "SignUpSshKey" => Change("ssh-key.sign-up"),
        "GetSshHostKey" => Change("host-key.get"),
        "SetIssuer" => Change("issuer.set"),
        "DeleteIssuer" => Change("issuer.delete"),
        "TransferOwnership" => Change("owner.transfer"),
        "OffboardOwner" => Change("owner.offboard"),
        "UnblockOwner" => Change("owner.unblock"),
        "SetNamespacePrivacy" => Change("namespace.set"),
        "SetQuota" => Change("quota.set"),
        "CordonAgent" => Change("agent.cordon"),
        "UncordonAgent" => Change("agent.uncordon"),
        "DrainAgent" => Change("agent.drain"),
        "RemoveAgent" => Change("agent.remove"),
        "RecoverAgent" => Change("agent.recover"),
        "RehomeAgents" => Change("agent.rehome"),
        "AdoptSandboxes" => Change("agent.adopt"),
        "SecureCluster" => Change("cluster.secure"),
        "SetProtection" => Change("cluster.protect"),
        "InstallKeys" => Change("cluster.keys"),
        "TriggerSnapshot" => Change("cluster.snapshot"),
        "SetBackupSchedule" => Change("backup.schedule"),
        "ReviewRestore" => Change("restore.review"),
        "ConfirmRestore" => Change("restore.confirm"),

        "SignIn" | "CreateSandboxes" | "MultiplexWrites" | "RunTask" | "ExecSandbox" | "ForwardPort"
        | "StartProcess" | "AttachProcess" | "SignalProcess" | "ReadFile" | "WriteFile" | "MoveFile"
        | "RemoveFile" | "MakeDirectory" | "WatchFiles" | "CreateWatcher" | "PollWatcher"
        | "RemoveWatcher" | "ListFiles" => ByHandler,

        "WhoAmI" | "WatchEvents" | "WaitSandbox" | "ExplainSandbox" | "ReadBuildLog" | "Verify"
        | "StatFile" | "FindUrlSigner" | "ResolveSshKey" | "Connect" | "Tunnel" | "DepartAgent"
        | "RenewCertificate" | "CheckStore" | "StatObjects" | "ReadObject" | "CreateObject"
        | "ReadIndexBlob" | "ReportReads" | "FinishIndexing" => Never,
        read if read.starts_with("Get") || read.starts_with("List") => Never,
        _ => return None,
    })
}

/// The action of a create, also of each one in a batch or a stream.
pub(super) const CREATE: &str = "sandbox.create";

#[cfg(test)]
mod tests {
    use sandkeeper_proto::rpc::ALL;

    use super::*;

    #[test]
    fn every_rpc_is_classified_and_every_action_is_documented() {
        let reference = include_str!("../../../../../docs/reference/audit.md");
        for rpc in ALL.iter().filter(|rpc| rpc.rule.is_some()) {
            let method = rpc.path.rsplit('/').next().unwrap();
            let logged =
                logged(method).unwrap_or_else(|| panic!("say whether the audit log records {method}"));
            if let Logged::Always(action) | Logged::Change(action) = logged {
                assert!(reference.contains(&format!("`{action}`")), "audit.md lacks `{action}`");
            }
        }
    }
}
