//! How the request body of each gRPC method is bounded.

/// The only method whose input is paced by another caller, who may be slow for any length of time.
const TUNNEL: &str = "/sandkeeper.v1.AgentService/Tunnel";

/// The methods whose request is a stream of messages.
const CLIENT_STREAMING: [&str; 12] = [
    "/sandkeeper.v1.SandboxService/CreateSandboxes",
    "/sandkeeper.v1.SandboxService/ExecSandbox",
    "/sandkeeper.v1.SandboxService/ForwardPort",
    "/sandkeeper.v1.ProcessService/AttachProcess",
    "/sandkeeper.v1.FileService/WriteFile",
    "/sandkeeper.v1.AgentService/Connect",
    TUNNEL,
    "/sandkeeper.internal.v1.PeerService/Append",
    "/sandkeeper.internal.v1.PeerService/Forward",
    "/sandkeeper.internal.v1.PeerService/InstallSnapshot",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// The largest message for public methods, which carry at most a name.
const STANDARD_MESSAGE_BYTES: usize = 4 * 1024;

/// The shape of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// One message. The request is unfinished until its body ends.
    Single,
    /// Any number of messages, with pauses of any length between them.
    Stream,
    /// A stream whose input after the first message is bounded by the number of tunnels, and is never evicted.
    Tunnel,
}

impl Shape {
    pub(super) fn of(path: &str) -> Self {
        if path == TUNNEL {
            Self::Tunnel
        } else if CLIENT_STREAMING.contains(&path) {
            Self::Stream
        } else {
            Self::Single
        }
    }
}

/// Whether `path` belongs to gRPC's health checks or reflection.
fn is_standard_service(path: &str) -> bool {
    path.starts_with("/grpc.")
}

/// Whether anybody may call `path`, also in a secured cluster.
pub(crate) fn is_public(path: &str) -> bool {
    is_standard_service(path) || path == "/sandkeeper.v1.CertificateService/GetTrust"
}

/// The largest message of a method, on a port that allows `port_limit` bytes.
pub(super) fn max_message_bytes(path: &str, port_limit: usize) -> usize {
    if is_public(path) { STANDARD_MESSAGE_BYTES } else { port_limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_the_shape_that_its_descriptor_declares() {
        let mut streams = 0;
        for service in sandkeeper_proto::descriptor_pool().services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                assert_eq!(Shape::of(&path) != Shape::Single, method.is_client_streaming(), "{path}");
                streams += usize::from(method.is_client_streaming());
            }
        }
        assert_eq!(streams, CLIENT_STREAMING.iter().filter(|path| !is_standard_service(path)).count());
    }
}
