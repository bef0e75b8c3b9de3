//! The template `code-interpreter-v1`, through E2B's SDK and through `sandkeeper mcp`.

pub(super) mod harness;

use std::fs;
use std::process::Command;
use std::time::Duration;

use cluster_tests::Cluster;
use cluster_tests::scripts::run;
use sandkeeper_client::v1;
use serde_json::json;
use test_networks::alone;

use self::harness::{Packages, TEMPLATE};
use super::harness::{Gateways, Scripts};
use crate::builds::harness::{BASE, start};
use crate::builds::upstream::{DefaultBase, Upstream};
use crate::conformance::network::World;
use crate::mcp::session::Session;
use crate::oci::rootless::Dev;
use crate::oci::saved;

const GUIDE: &str = include_str!("../../../../../docs/guides/code-interpreter.md");

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox, docker-registry, skopeo, jq, debootstrap and Python with the pinned packages"]
fn cells_run_through_the_sdk_and_mcp() {
    let base = DefaultBase::download();
    alone(move || async move {
        let upstream = base.serve().await;
        let cluster = start(upstream.options()).await;
        upstream.install(&cluster, TEMPLATE, &[]);
        cluster.cli(&format!("template update {TEMPLATE} --warm-min 1")).await;
        a_model_runs_code(&cluster).await;
        let gateways = Gateways::start(&cluster, 1).await;
        Scripts::new(&cluster, &gateways)
            .within(Duration::from_mins(15))
            .pytest(&["test_interpreter.py", "test_interpreter_libraries.py"])
            .await;
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, debootstrap and Python with the pinned packages"]
fn an_interpreter_pauses_moves_and_forks_with_its_memory() {
    let packages = Packages::download();
    alone(move || async move {
        let world = World::start();
        let cluster = start(saved::options(1, 2)).await;
        packages.install(&cluster, &world).await;
        let gateways = Gateways::start(&cluster, 1).await;
        Scripts::new(&cluster, &gateways)
            .within(Duration::from_mins(20))
            .env("SANDKEEPER_CA_FILE", cluster.ca_file())
            .env("SANDKEEPER_TOKEN", cluster.create_token("scripts", v1::Role::Admin, "").await)
            .pytest(&["test_saved_interpreter.py"])
            .await;
    });
}

async fn a_model_runs_code(cluster: &Cluster) {
    // The server refuses a token with a grant.
    let token = cluster.cli("token create model --role user").await.trim().to_owned();
    let line = format!("mcp --ca-file {} --template {TEMPLATE}", cluster.ca_file().display());
    let mut session = Session::start(cluster, &token, &line).await;
    session.call("create_sandbox", json!({ "name": "lab", "env": { "COLOUR": "green" } })).await;
    let cell = |code: &str| json!({ "sandbox": "lab", "code": code });

    let first = session.call("run_code", cell("import os; x = 6; print(os.environ['COLOUR']); x * 7")).await;
    assert_eq!(first, json!({ "stdout": "green\n", "stderr": "", "results": "42\n" }));
    let failed = session.call("run_code", cell("1 / 0")).await;
    assert!(failed["error"].as_str().unwrap().starts_with("ZeroDivisionError: "), "{failed}");

    let figures = cell("import matplotlib.pyplot as p\nfor n in range(9): p.plot([0, n]); p.show()");
    let shown = session.request("tools/call", json!({ "name": "run_code", "arguments": figures })).await;
    let images = &shown["content"].as_array().unwrap()[1..];
    assert_eq!(images.len(), 8);
    for image in images {
        assert!(
            image["mimeType"] == "image/png" && image["data"].as_str().unwrap().starts_with("iVBORw0KGgo")
        );
    }
    assert!(shown["structuredContent"]["notes"].to_string().contains("Images are omitted"));

    let endless = json!({ "sandbox": "lab", "code": "while True: pass", "timeout_seconds": 1 });
    assert!(session.call("run_code", endless).await["notes"].to_string().contains("timeout of 1 s"));
    let long = session.call("run_code", cell("print('a' * 100_000); x")).await;
    assert!(long["results"] == "6\n" && long["notes"].to_string().contains("truncated"), "{long}");

    let shell =
        json!({ "sandbox": "lab", "code": "echo $A; false", "language": "bash", "env": { "A": "b" } });
    let shell = session.call("run_code", shell).await;
    assert!(shell["stdout"] == "b\n" && shell["error"] == "exit code: 1", "{shell}");
    let unknown =
        session.try_call("run_code", json!({ "sandbox": "lab", "code": "", "language": "cobol" })).await;
    assert!(unknown.unwrap_err().contains("cobol is not installed"));

    session.call("create_sandbox", json!({ "name": "plain", "image": BASE })).await;
    let plain = session.try_call("run_code", json!({ "sandbox": "plain", "code": "1" })).await;
    assert!(plain.unwrap_err().contains("sandkeeper template install code-interpreter-v1"));
    for name in ["lab", "plain"] {
        session.call("terminate_sandbox", json!({ "sandbox": name })).await;
    }
    session.close().await;
}

#[test]
#[ignore = "needs root, crun, newuidmap, pasta, nft, iproute2, docker-registry, skopeo, jq, debootstrap and Python"]
fn an_ordinary_user_gets_a_chart_from_dev() {
    let base = DefaultBase::download();
    alone(move || async move {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        let folder = dev.cluster.folder().to_owned();
        let upstream = base.serve().await;
        let mirror = upstream.mirror();
        let egress = Upstream::network_flags();
        let mut flags = vec!["--install", TEMPLATE, "--warm-min=1", "--registry-mirror", &mirror];
        flags.extend(egress.iter().map(String::as_str));
        let banner = dev.start(&flags).await;
        assert!(!banner.contains("template install"), "{banner}");

        let exports = banner.lines().filter_map(|line| line.trim().strip_prefix("export ")?.split_once('='));
        let variables: Vec<_> = exports.filter(|(name, _)| name.starts_with("E2B_")).collect();
        for needed in ["E2B_API_URL", "E2B_SANDBOX_URL", "E2B_DOMAIN"] {
            assert!(variables.iter().any(|(name, _)| *name == needed), "{banner}");
        }
        let example = GUIDE.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
        let mut python = Command::new(cluster_tests::scripts::python());
        run(python.args(["-c", example]).envs(variables).current_dir(&folder));
        assert!(fs::read(folder.join("chart.png")).unwrap().starts_with(b"\x89PNG"));
        let template = dev.cluster.cli(&format!("template get {TEMPLATE}")).await;
        assert!(template.contains("1 warm, 0 cold"), "{template}");
        dev.end().await;
    });
}
