//! The typed methods: one for each RPC, in a file for each service.

mod access;
mod build;
mod cluster;
mod egress;
mod event;
mod file;
mod fleet;
mod image;
mod job;
mod namespace;
mod pages;
mod people;
mod process;
mod sandbox;
mod ssh_key;
mod template;
mod ttl;
mod version;
mod volume;

pub use build::BuildFollower;
pub(crate) use job::job_feature;
use sandkeeper_system::unix_time;
use uuid::Uuid;

/// Generates a request ID if the caller set none. It is generated before the first attempt, so all attempts share it.
fn ensure_request_id(request_id: &mut String) -> String {
    if request_id.is_empty() {
        *request_id = ordered_uuid().to_string();
    }
    request_id.clone()
}

/// A UUID of version 7, which starts with the time. Such IDs enter the cluster's request table at one end and expire at
/// the other, so that its copies share the rest.
fn ordered_uuid() -> Uuid {
    let millis = unix_time::now().as_millis() as u64;
    uuid::Builder::from_unix_timestamp_millis(millis, &rand::random()).into_uuid()
}

/// Calls a mutation with a request ID, which makes it safe to retry.
macro_rules! change {
    ($client:expr, $kind:expr, $request:expr) => {{
        let mut request = $request;
        let id = $crate::calls::ensure_request_id(&mut request.request_id);
        let kind = $crate::client::Kind { retry: $crate::client::Retry::SameId, ..$kind };
        $client.mutate(kind, &request).await.map_err(|error| error.with_request_id(id))
    }};
}
use change;
