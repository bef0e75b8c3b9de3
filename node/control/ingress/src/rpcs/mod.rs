//! Finds the declaration of an RPC by the path of a request.

#[cfg(test)]
mod reference;

use std::collections::HashMap;
use std::sync::LazyLock;

use sandkeeper_proto::rpc::{self, Callers, Limit, Rpc};

/// A gRPC message starts with a compression flag and a big-endian length of four bytes.
pub const PREFIX_BYTES: usize = 5;

/// The methods of gRPC's own services, which anybody may call, and whether their request and response are streams.
const STANDARD: [(&str, bool, bool); 4] = [
    ("/grpc.health.v1.Health/Check", false, false),
    ("/grpc.health.v1.Health/Watch", false, true),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", true, true),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", true, true),
];

static BY_PATH: LazyLock<HashMap<&str, Rpc>> = LazyLock::new(|| {
    let standard = STANDARD.map(|(path, requests, responses)| Rpc::public(path, requests, responses));
    rpc::ALL.iter().chain(&standard).map(|rpc| (rpc.path, *rpc)).collect()
});

pub fn find(path: &str) -> Option<&'static Rpc> {
    BY_PATH.get(path)
}

/// Whether anybody may call `path`, also in a secured cluster.
pub fn is_public(path: &str) -> bool {
    path.starts_with("/grpc.")
        || find(path).and_then(|rpc| rpc.rule).is_some_and(|rule| rule.callers.contains(&Callers::Anybody))
}

pub fn limit(path: &str) -> Limit {
    find(path).and_then(|rpc| rpc.rule).map_or(Limit::Other, |rule| rule.limit)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn the_table_has_exactly_the_methods_of_the_descriptors() {
        let sets = [
            sandkeeper_proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut methods = HashMap::new();
        for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    methods.insert(path, (method.client_streaming(), method.server_streaming()));
                }
            }
        }
        let shape = |rpc: &Rpc| (rpc.path.to_owned(), (rpc.client_streaming, rpc.server_streaming));
        assert_eq!(methods, BY_PATH.values().map(shape).collect());
        assert_eq!(find("/sandkeeper.internal.v1.PeerService/Forward").unwrap().rule, None);
    }

    #[test]
    fn every_stream_that_a_limited_caller_can_open_counts_as_one() {
        let limited = [Callers::Writers, Callers::Readers, Callers::FleetReaders, Callers::Gateways];
        for rpc in rpc::ALL {
            let Some(rule) = rpc.rule.filter(|rule| rule.callers.iter().any(|group| limited.contains(group)))
            else {
                continue;
            };
            assert_eq!(
                rule.limit == Limit::Stream,
                rpc.client_streaming || rpc.server_streaming,
                "{}",
                rpc.path
            );
        }
    }
}
