//! The generated gRPC clients, with this crate's response size limit.

use sandkeeper_proto::v1::access_service_client::AccessServiceClient;
use sandkeeper_proto::v1::cluster_service_client::ClusterServiceClient;
use sandkeeper_proto::v1::event_service_client::EventServiceClient;
use sandkeeper_proto::v1::file_service_client::FileServiceClient;
use sandkeeper_proto::v1::fleet_service_client::FleetServiceClient;
use sandkeeper_proto::v1::job_service_client::JobServiceClient;
use sandkeeper_proto::v1::process_service_client::ProcessServiceClient;
use sandkeeper_proto::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_proto::v1::ssh_key_service_client::SshKeyServiceClient;
use sandkeeper_proto::v1::template_service_client::TemplateServiceClient;
use sandkeeper_proto::v1::volume_service_client::VolumeServiceClient;

use crate::metadata::Transport;

/// The largest accepted response in bytes: a page of 5,000 average sandboxes, with a margin.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

pub(crate) fn sandbox(channel: Transport) -> SandboxServiceClient<Transport> {
    SandboxServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn process(channel: Transport) -> ProcessServiceClient<Transport> {
    ProcessServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn template(channel: Transport) -> TemplateServiceClient<Transport> {
    TemplateServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn job(channel: Transport) -> JobServiceClient<Transport> {
    JobServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn volume(channel: Transport) -> VolumeServiceClient<Transport> {
    VolumeServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn event(channel: Transport) -> EventServiceClient<Transport> {
    EventServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn file(channel: Transport) -> FileServiceClient<Transport> {
    FileServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn fleet(channel: Transport) -> FleetServiceClient<Transport> {
    FleetServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn cluster(channel: Transport) -> ClusterServiceClient<Transport> {
    ClusterServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn access(channel: Transport) -> AccessServiceClient<Transport> {
    AccessServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn ssh_key(channel: Transport) -> SshKeyServiceClient<Transport> {
    SshKeyServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}
