//! A Python client (`python/client.py`) that learns the API through gRPC reflection.
//!
//! `SANDKEEPER_TEST_PYTHON` names the interpreter. The default is `python3`.

use std::path::{Path, PathBuf};

use cluster_tests::{Cluster, run_program};

/// Returns the interpreter, and panics if it lacks a package that the client imports.
async fn python() -> PathBuf {
    let python = cluster_tests::scripts::python();
    let imports =
        run_program(&python, ["-c", "import grpc, grpc_reflection, grpc_health, google.protobuf"]).await;
    assert!(
        imports.code == Some(0),
        "{} lacks a package: {}\ninstall grpcio, grpcio-reflection, grpcio-health-checking and protobuf, \
         or set SANDKEEPER_TEST_PYTHON to an interpreter that has them",
        python.display(),
        imports.stderr
    );
    python
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with grpcio"]
async fn a_reflection_only_client_runs_a_sandbox_life_cycle() {
    let python = python().await;
    let cluster = Cluster::start().await;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/client.py");
    for (index, node) in cluster.nodes.iter().enumerate() {
        let name = format!("from-python-{index}");
        let ended = run_program(&python, [script.as_os_str(), node.api.as_ref(), name.as_ref()]).await;
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        let report: serde_json::Value = serde_json::from_str(&ended.stdout).unwrap();
        assert_eq!(report["sandbox"]["name"], name);
        assert_eq!(report["health"][""], "SERVING");
        let events: Vec<_> =
            report["events"].as_array().unwrap().iter().map(|event| event.as_str().unwrap()).collect();
        let story = [
            "EVENT_TYPE_SANDBOX_CREATED",
            "EVENT_TYPE_SANDBOX_ALLOCATED",
            "EVENT_TYPE_SANDBOX_RUNNING",
            "EVENT_TYPE_SANDBOX_TERMINATING",
            "EVENT_TYPE_SANDBOX_REMOVED",
        ];
        assert_eq!(events, story);
    }
    let view = cluster.wait_identical().await;
    assert_eq!((view.sandboxes, view.allocated.unwrap().slots), (0, 0), "nothing is left");
}
