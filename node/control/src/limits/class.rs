//! Which allowance each method draws from.

/// A group of methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Creates one sandbox.
    Create,
    /// Creates several sandboxes. The handler counts them.
    Batch,
    /// Frees capacity. It has an allowance of its own, so it passes while other calls are rejected.
    Release,
    /// Holds one of the node's slots for watchers, tunnels or create streams.
    Stream,
    Other,
}

impl Class {
    /// Method names are unique across services.
    pub(super) fn of(path: &str) -> Self {
        match path.rsplit_once('/').map_or(path, |(_, method)| method) {
            "CreateSandbox" | "ForkSandbox" | "SubmitJob" => Self::Create,
            "BatchCreateSandboxes" => Self::Batch,
            "TerminateSandbox"
            | "StopSandbox"
            | "DeleteVolume"
            | "DeleteVolumeSnapshot"
            | "DeleteJob"
            | "RemoveSshKey"
            | "DeleteTemplate" => Self::Release,
            "CreateSandboxes" | "ExecSandbox" | "StreamLogs" | "WatchEvents" | "AttachProcess"
            | "ForwardPort" | "ReadFile" | "WriteFile" | "ListFiles" | "WatchFiles" | "VerifyVolumes"
            | "AdoptVolumes" => Self::Stream,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stream_that_a_user_can_open_counts_as_one() {
        let mut classified = 0;
        for service in sandkeeper_proto::descriptor_pool().services() {
            let is_for_users =
                ["SandboxService", "ProcessService", "FileService", "EventService", "VolumeService"]
                    .contains(&service.name());
            for method in service.methods() {
                let class = Class::of(&format!("/{}/{}", service.full_name(), method.name()));
                assert_eq!(
                    class == Class::Stream,
                    is_for_users && (method.is_server_streaming() || method.is_client_streaming()),
                    "{method:?}"
                );
                classified += usize::from(class != Class::Other);
            }
        }
        assert_eq!(classified, 23, "a method was renamed");
    }
}
