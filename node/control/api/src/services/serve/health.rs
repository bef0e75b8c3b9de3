//! `grpc.health.v1` for each service, and reflection for the public packages.

use std::time::Duration;

use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::services::{Api, WITHOUT_LEADER};

/// The services that clients and agents could call in version 0.2.0. Its length is part of its type, so it cannot grow.
/// [`public_descriptors`] has all services.
pub const PUBLIC_SERVICES: [&str; 13] = [
    "sandkeeper.v1.SandboxService",
    "sandkeeper.v1.EventService",
    "sandkeeper.v1.FleetService",
    "sandkeeper.v1.AgentService",
    "sandkeeper.v1.ClusterService",
    "sandkeeper.v1.VolumeService",
    "sandkeeper.v1.TemplateService",
    "sandkeeper.v1.AccessService",
    "sandkeeper.v1.CertificateService",
    "sandkeeper.v1.ProcessService",
    "sandkeeper.v1.FileService",
    "sandkeeper.v1.JobService",
    "sandkeeper.v1.SshKeyService",
];
/// The public services that were added later.
const LATER_SERVICES: [&str; 14] = [
    "sandkeeper.v1.BlobService",
    "sandkeeper.v1.ImageService",
    "sandkeeper.v1.BuildService",
    "sandkeeper.v1.SecretService",
    "sandkeeper.v1.NamespaceService",
    "sandkeeper.v1.EgressService",
    "sandkeeper.v1.TaskService",
    "sandkeeper.v1.MultiplexService",
    "sandkeeper.v1.StoreRelayService",
    "sandkeeper.v1.ActivityService",
    "sandkeeper.v1.LoginService",
    "sandkeeper.v1.IssuerService",
    "sandkeeper.v1.OwnerService",
    "sandkeeper.v1.ImageIndexService",
];

/// The peer protocol, which reflection omits.
const PRIVATE_PACKAGE: &str = "sandkeeper.internal.v1";

/// The interval between checks for a leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for a known leader to confirm its leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The descriptors of the public packages, for reflection.
///
/// # Panics
/// If this build's descriptor set is invalid, which a test rules out.
pub fn public_descriptors() -> FileDescriptorSet {
    let mut set = FileDescriptorSet::decode(sandkeeper_proto::FILE_DESCRIPTOR_SET)
        .expect("the build wrote a valid descriptor set");
    set.file.retain(|file| file.package() != PRIVATE_PACKAGE);
    set
}

/// Reports this node's health until it stops: NOT_SERVING unless a majority confirms the leader. The known
/// leader may have failed long ago, so each check requests a read index.
pub(in crate::services) async fn report_health(api: Api, reporter: HealthReporter, stop: CancellationToken) {
    let raft = &api.parts().raft;
    let mut reported = None;
    let checks = async {
        loop {
            // After NOT_SERVING only a recovery matters, so the check may take as long as a read.
            let timeout = if reported == Some(false) { WITHOUT_LEADER } else { CONFIRM_TIMEOUT };
            let serves = raft.leader().is_some() && api.inner.gate.confirm(timeout).await;
            if serves {
                api.parts().sessions.confirm_listening();
            }
            if reported != Some(serves) {
                reported = Some(serves);
                api.inner.serves.send_replace(serves);
                let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
                set_all(&reporter, status).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(checks).await;
    set_all(&reporter, ServingStatus::NotServing).await;
}

/// Sets the status of each public service, and of "", which stands for all.
pub(in crate::services) async fn set_all(reporter: &HealthReporter, status: ServingStatus) {
    for service in std::iter::once("").chain(PUBLIC_SERVICES).chain(LATER_SERVICES) {
        reporter.set_service_status(service, status).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reflection_lists_only_public_packages() {
        let set = public_descriptors();
        let services: Vec<String> = set
            .file
            .iter()
            .flat_map(|file| {
                file.service.iter().map(|service| format!("{}.{}", file.package(), service.name()))
            })
            .collect();
        for service in PUBLIC_SERVICES.into_iter().chain(LATER_SERVICES) {
            assert!(services.iter().any(|found| found == service), "{service} is missing in {services:?}");
        }
        assert_eq!(services.len(), PUBLIC_SERVICES.len() + LATER_SERVICES.len(), "{services:?}");
        assert!(
            set.file.iter().any(|file| file.name() == "google/protobuf/duration.proto"),
            "imports are there"
        );
    }
}
