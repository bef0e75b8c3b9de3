//! Only `node/transport` builds gRPC endpoints, servers and listeners, so a change such as TLS is made in one place.

use crate::module_graph::ModuleGraph;
use crate::workspace::{directory, package, packages};

/// Functions that open connections or listeners, as a type and a prefix of the function's name.
const CONSTRUCTORS: [(&str, &str); 9] = [
    ("Channel", "builder"),
    ("Channel", "from"),
    ("Endpoint", "from"),
    ("Endpoint", "new"),
    ("Endpoint", "try_from"),
    ("Server", "builder"),
    ("TcpIncoming", ""),
    ("TcpListener", "bind"),
    ("TcpSocket", "new"),
];

/// The constructors that non-test code calls in `module` of a library and below it.
fn constructors_in(name: &str, module: &[&str]) -> Vec<String> {
    let graph = ModuleGraph::read(&directory(package(name)).join("src/lib.rs"));
    let is_constructor = |path: &[String]| {
        matches!(path, [.., owner, function]
            if CONSTRUCTORS.iter().any(|(kind, prefix)| owner == kind && function.starts_with(prefix)))
    };
    let paths: Vec<_> = graph.paths_below(module).collect();
    assert!(!paths.is_empty(), "{name} has no module {module:?}");
    let calls = paths.iter().filter(|(_, path)| is_constructor(path));
    calls.map(|(module, path)| format!("{name}::{} calls {}", module.join("::"), path.join("::"))).collect()
}

#[test]
fn only_transport_builds_endpoints_servers_and_listeners() {
    let in_transport = constructors_in("sandkeeper-transport", &[]).join("\n");
    for expected in ["Endpoint::from", "Server::builder", "TcpSocket::new"] {
        assert!(in_transport.contains(expected), "{expected} is not detected in transport: {in_transport}");
    }
    let control = packages().filter(|package| package.name.starts_with("sandkeeper-control"));
    // The rest of the agent connects to containerd and to sandboxes, which are not part of the cluster's transport.
    let elsewhere = [
        control.flat_map(|part| constructors_in(&part.name, &[])).collect(),
        constructors_in("sandkeeper-client", &[]),
        constructors_in("sandkeeper-agent-core", &["session"]),
        constructors_in("sandkeeper-agent-images", &["cluster_client"]),
    ]
    .concat();
    assert!(elsewhere.is_empty(), "use sandkeeper-transport instead:\n{}", elsewhere.join("\n"));
}
