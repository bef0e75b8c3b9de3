//! The generated gRPC clients, for streams, with this crate's response size limit.

use sandkeeper_proto::v1::blob_service_client::BlobServiceClient;
use sandkeeper_proto::v1::cluster_service_client::ClusterServiceClient;
use sandkeeper_proto::v1::event_service_client::EventServiceClient;
use sandkeeper_proto::v1::file_service_client::FileServiceClient;
use sandkeeper_proto::v1::multiplex_service_client::MultiplexServiceClient;
use sandkeeper_proto::v1::process_service_client::ProcessServiceClient;
use sandkeeper_proto::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_proto::v1::task_service_client::TaskServiceClient;
use sandkeeper_proto::v1::volume_service_client::VolumeServiceClient;

use super::metadata::Transport;

/// The largest accepted response in bytes: a page of 5,000 average sandboxes, with a margin.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

pub(crate) fn sandbox(channel: Transport) -> SandboxServiceClient<Transport> {
    SandboxServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn process(channel: Transport) -> ProcessServiceClient<Transport> {
    ProcessServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn task(channel: Transport) -> TaskServiceClient<Transport> {
    TaskServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn multiplex(channel: Transport) -> MultiplexServiceClient<Transport> {
    MultiplexServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn volume(channel: Transport) -> VolumeServiceClient<Transport> {
    VolumeServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn blob(channel: Transport) -> BlobServiceClient<Transport> {
    BlobServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn event(channel: Transport) -> EventServiceClient<Transport> {
    EventServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn file(channel: Transport) -> FileServiceClient<Transport> {
    FileServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

pub(crate) fn cluster(channel: Transport) -> ClusterServiceClient<Transport> {
    ClusterServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}
