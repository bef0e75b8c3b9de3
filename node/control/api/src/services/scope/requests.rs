//! Where each request names a namespace.

use sandkeeper_proto::v1;
use tonic::Status;

use super::Scope;

/// A message that selects a namespace.
pub(in crate::services) trait Namespaced {
    /// Passes each of its namespace fields to [`Scope::claim`].
    fn confine(&mut self, scope: &Scope) -> Result<(), Status>;
}

impl Namespaced for String {
    fn confine(&mut self, scope: &Scope) -> Result<(), Status> {
        scope.claim(self)
    }
}

/// A missing message is treated as an empty one, because a missing event filter would select all namespaces.
impl<T: Namespaced + Default> Namespaced for Option<T> {
    fn confine(&mut self, scope: &Scope) -> Result<(), Status> {
        if scope.namespace().is_none() {
            return Ok(());
        }
        self.get_or_insert_default().confine(scope)
    }
}

impl<T: Namespaced> Namespaced for Vec<T> {
    fn confine(&mut self, scope: &Scope) -> Result<(), Status> {
        self.iter_mut().try_for_each(|item| item.confine(scope))
    }
}

macro_rules! namespaced {
    ($($message:ident: $($field:ident),+;)+) => {$(
        impl Namespaced for v1::$message {
            fn confine(&mut self, scope: &Scope) -> Result<(), Status> {
                $(self.$field.confine(scope)?;)+
                Ok(())
            }
        }
    )+};
}

namespaced! {
    SandboxRef: namespace;
    CreateSandboxRequest: namespace;
    BatchCreateSandboxesRequest: namespace, creates;
    OpenCreateStream: namespace;
    GetSandboxRequest: r#ref;
    ListSandboxesRequest: namespace;
    UpdateSandboxRequest: r#ref;
    ResetSandboxRequest: r#ref;
    StopSandboxRequest: r#ref;
    SuspendSandboxRequest: r#ref;
    ResumeSandboxRequest: r#ref;
    StartSandboxRequest: r#ref;
    ForkSandboxRequest: r#ref;
    TerminateSandboxRequest: r#ref;
    WaitSandboxRequest: r#ref;
    ExplainSandboxRequest: r#ref;
    StreamLogsRequest: r#ref;
    GetActivityRequest: r#ref;
    DeleteActivityRequest: r#ref;

    GetUsageRequest: namespace;

    EventFilter: namespace;
    WatchEventsRequest: filter;
    ListEventsRequest: filter;

    TemplateRef: namespace;
    CreateTemplateRequest: r#ref;
    GetTemplateRequest: r#ref;
    ListTemplatesRequest: namespace;
    UpdateTemplateRequest: r#ref;
    ShareTemplateRequest: r#ref;
    DeleteTemplateRequest: r#ref;

    SubmitJobRequest: namespace;
    ListJobsRequest: namespace;
    DeleteJobRequest: namespace;
    GetJobQueueRequest: namespace;

    UploadBlobStart: namespace;
    DownloadBlobRequest: namespace;
    KeepBlobsRequest: namespace;
    ImageRef: namespace;
    ListImagesRequest: namespace;
    PruneImagesRequest: namespace;
    BuildRef: namespace;
    ListBuildsRequest: namespace;
    PutImageRequest: r#ref;
    GetImageRequest: r#ref;
    DeleteImageRequest: r#ref;
    ShareImageRequest: r#ref;
    StartBuildRequest: r#ref;
    GetBuildRequest: r#ref;
    ReadBuildLogRequest: r#ref;
    CancelBuildRequest: r#ref;

    AddSshKeyRequest: namespace;
    ListSshKeysRequest: namespace;
    RemoveSshKeyRequest: namespace;

    SetSecretRequest: namespace;
    ListSecretsRequest: namespace;
    DeleteSecretRequest: namespace;
    SetEgressPolicyRequest: namespace;
    ListEgressPoliciesRequest: namespace;
    GetEgressLogRequest: r#ref;

    VolumeRef: namespace;
    CreateVolumeRequest: namespace;
    GetVolumeRequest: r#ref;
    ListVolumesRequest: namespace;
    DeleteVolumeRequest: r#ref;
    ResizeVolumeRequest: r#ref;
    CheckpointVolumeRequest: r#ref;
    UnpinVolumeRequest: r#ref;
    RevertVolumeRequest: r#ref;
    VerifyVolumesRequest: namespace;
    CreateVolumeSnapshotRequest: volume;
    ListVolumeSnapshotsRequest: namespace;
    DeleteVolumeSnapshotRequest: namespace;
}
