//! Egress rules and secrets through E2B's SDK, REST, the console and MCP. See also `gateway/python/test_egress.py`.

use cluster_tests::{Cluster, ClusterOptions};
use sandkeeper_client::v1::Role;
use serde_json::{Value, json};
use test_networks::alone;

use super::harness::{Gateways, Scripts};
use crate::builds::harness::{DEBIAN, options};
use crate::egress::world::{OTHER, World};
use crate::mcp::session::Session;

const OFFERED: &str = "api.test=X-Key:${secret:KEY}";

/// A cluster whose image [`DEBIAN`] has curl.
pub async fn start() -> (World, Cluster) {
    let world = World::start().await;
    let mut cluster = Cluster::prepare(ClusterOptions { slots: 32, ..options(1, 1) }).await;
    World::configure(&mut cluster);
    cluster.start_all().await;
    cluster.cli(&format!("image import {}", World::image(&["curl"]).display())).await;
    (world, cluster)
}

/// The header `X-Key` of the one request for this path.
pub fn key_of(world: &World, path: &str) -> Option<String> {
    let mut requests = world.records("request");
    requests.retain(|request| request.path == path);
    assert_eq!(requests.len(), 1, "{path}: {requests:?}");
    requests[0].headers.remove("x-key")
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, Node.js, Chromium, and Python with the pinned packages"]
fn e2b_rest_and_the_console_have_egress_rules() {
    alone(|| async {
        let (world, cluster) = start().await;
        let gateways = Gateways::start(&cluster, 1).await;
        Scripts::new(&cluster, &gateways)
            .env("SANDKEEPER_TEST_IMAGE", DEBIAN)
            .env("SANDKEEPER_TEST_OPERATOR", cluster.create_token("operator", Role::Operator, "").await)
            .env("SANDKEEPER_TEST_FORBIDDEN", OTHER)
            .pytest(&["test_egress.py"])
            .await;
        for (path, key) in [
            ("/created", Some("Bearer first-value")),
            ("/rotated", Some("Bearer second-value")),
            ("/cleared", None),
            ("/added", Some("later")),
            ("/kept", Some("template")),
            ("/rest", Some("rest-value")),
        ] {
            assert_eq!(key_of(&world, path).as_deref(), key, "{path}");
        }
        world.assert_nothing_forbidden_arrived();
        assert!(!gateways.log(0).contains("-value"));
    });
}

async fn reaches(session: &mut Session, sandbox: &str, url: &str) -> bool {
    let run = json!({ "sandbox": sandbox, "command": format!("curl -fsS -m 20 https://{url}") });
    session.call("run_command", run).await["exit_code"] == 0
}

#[test]
#[ignore = "needs root, crun, nft, iproute2 and Node.js"]
fn a_model_can_only_narrow_its_egress() {
    alone(|| async {
        let (world, cluster) = start().await;
        let token = cluster.create_token("model", Role::User, "default").await;
        let secret = cluster.folder().join("secret");
        std::fs::write(&secret, "mcp-value").unwrap();
        cluster.cli(&format!("secret set KEY --from-file {}", secret.display())).await;
        let rules = "--egress-allow api.test --egress-allow pypi.test";
        cluster.cli(&format!("template create base --image {DEBIAN} {rules} -- exec sleep 600")).await;
        cluster.cli("create theirs --template base --no-egress").await;
        let ca = cluster.ca_file();
        let line =
            format!("mcp --allow-host --template base --allow-header {OFFERED} --ca-file {}", ca.display());
        let mut session = Session::start(&cluster, &token, &line).await;

        let offered = json!(["api.test=X-Key: ${secret:KEY}"]);
        let secrets = session.call("list_secrets", json!({})).await;
        assert_eq!(secrets, json!({ "secrets": [{ "name": "KEY", "egress_headers": offered }] }));
        let create = json!({ "name": "work", "egress_allow": ["api.test"], "egress_headers": offered });
        let egress = json!({ "allow": ["api.test"], "deny": [], "headers": ["api.test=X-Key"] });
        assert_eq!(session.call("create_sandbox", create).await["egress"], egress);
        assert!(reaches(&mut session, "work", "api.test/mcp").await);
        assert_eq!(key_of(&world, "/mcp").unwrap(), "mcp-value");
        assert!(!reaches(&mut session, "work", "pypi.test").await);
        let log = session.call("read_egress_log", json!({ "sandbox": "work" })).await;
        let is_refusal = |entry: &Value| entry["host"] == "pypi.test" && entry["outcome"] == "refused";
        assert!(log["entries"].as_array().unwrap().iter().any(is_refusal), "{log}");

        // Neither clearing the rules nor choosing an image leaves the template's limits.
        session.call("set_egress", json!({ "sandbox": "work" })).await;
        session.call("create_sandbox", json!({ "name": "plain", "image": DEBIAN })).await;
        for sandbox in ["work", "plain"] {
            assert!(reaches(&mut session, sandbox, "pypi.test").await);
            assert!(!reaches(&mut session, sandbox, "forbidden.test").await);
        }
        for (sandbox, argument, value, says) in [
            ("work", "egress_allow", json!(["forbidden.test"]), "does not allow"),
            ("work", "egress_allow", json!("api.test"), "array of strings"),
            ("work", "egress_deny", json!(["*.test"]), "top-level"),
            ("work", "egress_headers", json!(["pypi.test=X-Key: ${secret:KEY}"]), "--allow-header"),
            ("work", "egress_headers", json!(["api.test=Origin: ${secret:KEY}"]), "--allow-header"),
            ("plain", "egress_headers", offered, "create_sandbox"),
            ("theirs", "egress_allow", json!(["api.test"]), "only the user"),
        ] {
            let error = session.try_call("set_egress", json!({ "sandbox": sandbox, argument: value })).await;
            assert!(error.as_ref().unwrap_err().contains(says), "{error:?}");
        }
        let create = json!({ "egress_headers": ["pypi.test=X-Key: ${secret:KEY}"] });
        assert!(session.try_call("create_sandbox", create).await.unwrap_err().contains("--allow-header"));

        // Without the template, the current rules are the limit.
        let mut unused = Session::start(&cluster, &token, &line).await;
        cluster.cli("template delete base").await;
        session.call("set_egress", json!({ "sandbox": "work", "egress_allow": [] })).await;
        assert_eq!(
            session.call("set_egress", json!({ "sandbox": "work" })).await["egress"]["allow"],
            json!([])
        );
        // An image still gets the rules that the template had.
        unused.call("create_sandbox", json!({ "name": "late", "image": DEBIAN })).await;
        unused.call("set_egress", json!({ "sandbox": "late" })).await;
        assert!(reaches(&mut unused, "late", "pypi.test").await);
        assert!(!reaches(&mut unused, "late", "forbidden.test").await);
        let wider = json!({ "image": DEBIAN, "egress_allow": ["forbidden.test"] });
        assert!(unused.try_call("create_sandbox", wider).await.unwrap_err().contains("does not allow"));
        unused.close().await;
        world.assert_nothing_forbidden_arrived();
        session.close().await;
    });
}
