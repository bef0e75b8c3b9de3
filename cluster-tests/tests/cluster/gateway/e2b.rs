//! E2B's API for sandboxes: exactly-once creates, access, and the routes that today's SDKs do not call.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, eventually_for};
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::harness::{Containers, Gateways, Reply, Scripts};

/// Creates the template `gated`. Its sandboxes become ready when `gate` exists, so creates stay in flight until then.
pub(super) async fn create_gated_template(cluster: &Cluster, gate: &Path) {
    let command = vec!["test".to_owned(), "-e".to_owned(), gate.display().to_string()];
    let readiness = v1::Probe {
        check: Some(v1::probe::Check::Command(v1::CommandCheck { command })),
        period: std::time::Duration::from_millis(300).try_into().ok(),
        ..Default::default()
    };
    let command = vec!["sleep".to_owned(), "600".to_owned()];
    let request = v1::CreateTemplateRequest {
        r#ref: Some(v1::TemplateRef { name: "gated".to_owned(), ..Default::default() }),
        spec: Some(v1::CreateSandboxRequest { command, readiness: Some(readiness), ..Default::default() }),
        ..Default::default()
    };
    cluster.client().create_template(request).await.unwrap();
}

pub(super) async fn until_count(cluster: &Cluster, count: usize) -> Vec<v1::Sandbox> {
    eventually(&format!("there are {count} sandboxes"), || async {
        let listed = cluster.client().list_all(v1::ListSandboxesRequest::default()).await;
        let sandboxes = listed.map_err(|error| error.to_string())?.sandboxes;
        if sandboxes.len() == count { Ok(sandboxes) } else { Err(format!("there are {}", sandboxes.len())) }
    })
    .await
}

fn id_of(sandbox: &Value) -> &str {
    sandbox["sandboxID"].as_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the pinned packages"]
async fn twenty_identical_creates_make_twenty_sandboxes_while_the_leader_is_killed() {
    // Duplicates would find free slots.
    let mut cluster =
        Cluster::start_with(ClusterOptions { agents: 1, slots: 64, ..Default::default() }).await;
    // The gateway calls the first node, so the kill also breaks its connection.
    cluster.make_leader(0).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (gate, owners) = (cluster.folder().join("gate"), cluster.folder().join("owners"));
    create_gated_template(&cluster, &gate).await;
    let scripts = Scripts::new(&cluster, &gateways).env("GATE", &gate).env("OWNERS", &owners);
    // The script needs no plugin, and pytest would compile each from its source.
    let scripts = scripts.env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");

    let kill = async {
        eventually_for(5 * LONG, "the script has started", || {
            std::future::ready(std::fs::read(&owners).map_err(|error| error.to_string()))
        })
        .await;
        let in_flight = until_count(&cluster, 20).await;
        assert!(in_flight.iter().all(|sandbox| sandbox.phase() == v1::Phase::Allocated), "{in_flight:?}");
        let leader = cluster.wait_leader().await;
        cluster.kill_node(leader);
        assert_ne!(cluster.wait_leader().await, leader);
        std::fs::write(&gate, "").unwrap();
        in_flight
    };
    let ((), in_flight) = tokio::join!(scripts.pytest(&["test_failover.py"]), kill);

    let ids = |sandboxes: Vec<v1::Sandbox>| -> BTreeSet<_> {
        sandboxes.into_iter().map(|one| one.sandbox_id).collect()
    };
    let owned: BTreeSet<_> = std::fs::read_to_string(&owners).unwrap().lines().map(str::to_owned).collect();
    assert_eq!(owned, ids(in_flight));
    assert_eq!(
        owned,
        ids(cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes)
    );
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_create_leaves_no_sandbox_without_an_owner() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 2).await;
    let gate = cluster.folder().join("gate");
    create_gated_template(&cluster, &gate).await;
    let body = json!({ "templateID": "gated", "timeout": 3600 });
    let create = |gateway| gateways.http(gateway).json_request("POST", "/v2/sandboxes", &body);

    // The SDKs must not repeat a create that has been committed.
    let failing = tokio::spawn(Reply::to(create(0)));
    let name = until_count(&cluster, 1).await.remove(0).name;
    cluster.cli(&format!("terminate {name}")).await;
    let failed = failing.await.unwrap();
    assert_eq!((failed.status, failed.header("should-retry")), (409, "false"), "{}", failed.text);
    until_count(&cluster, 0).await;

    // Two clients disconnect. Only the one with a key can ask again.
    let with_key = tokio::spawn(Reply::to(create(0).header("idempotency-key", "mine")));
    let kept = until_count(&cluster, 1).await.remove(0).sandbox_id;
    let without_key = tokio::spawn(Reply::to(create(0)));
    until_count(&cluster, 2).await;
    for request in [with_key, without_key] {
        request.abort();
        request.await.unwrap_err();
    }
    assert_eq!(until_count(&cluster, 1).await[0].sandbox_id, kept);
    std::fs::write(&gate, "").unwrap();
    assert_eq!(id_of(&Reply::to(create(1).header("idempotency-key", "mine")).await.json(201)), kept);

    let other = json!({ "templateID": "gated", "timeout": 60 });
    let other =
        gateways.http(1).json_request("POST", "/v2/sandboxes", &other).header("idempotency-key", "mine");
    assert_eq!(Reply::to(other).await.json(409)["reason"], "REQUEST_ID_REUSED");
    until_count(&cluster, 1).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_explicit_kill_overrides_the_expiry_of_a_template() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    cluster.cli("template create base --ttl 1h --on-expiry suspend -- exec sleep 600").await;
    let mut path = String::new();
    for (sdk, auto_pause, expected) in
        [("2.68.0", None, "pause"), ("2.9.0", Some(false), "pause"), ("2.68.0", Some(false), "kill")]
    {
        let body = json!({ "templateID": "base", "timeout": 600, "autoPause": auto_pause });
        let create = http.json_request("POST", "/sandboxes", &body).header("package_version", sdk);
        path = format!("/sandboxes/{}", id_of(&Reply::to(create).await.json(201)));
        assert_eq!(http.get(&path).await.json(200)["lifecycle"]["onTimeout"], expected, "{sdk}: {body}");
    }
    http.post(&format!("{path}/timeout"), &json!({ "timeout": 1 })).await.json(204);
    until_count(&cluster, 2).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and bash-static"]
async fn a_timeout_keeps_only_the_files_with_or_without_a_disk() {
    let containers = Containers::start().await;
    let http = containers.gateways.http(0);
    for template in ["base", "disk"] {
        let source =
            http.post("/sandboxes", &json!({ "templateID": template, "timeout": 600 })).await.json(201);
        let path = format!("/sandboxes/{}/snapshots", id_of(&source));
        http.post(&path, &json!({ "name": format!("of-{template}") })).await.json(201);
    }
    for template in ["base", "of-base", "of-disk"] {
        let body =
            json!({ "templateID": template, "timeout": 600, "autoPause": true, "autoPauseMemory": false });
        let created = http.post("/sandboxes", &body).await.json(201);
        let id = id_of(&created);
        containers.cluster.cli(&format!("exec {id} -- echo kept >/tmp/note")).await;
        http.post(&format!("/sandboxes/{id}/timeout"), &json!({ "timeout": 1 })).await.json(204);
        containers.cluster.cli(&format!("wait {id} --for stopped")).await;
        http.post(&format!("/sandboxes/{id}/connect"), &json!({ "timeout": 600 })).await.json(201);
        assert_eq!(
            containers.cluster.cli(&format!("exec {id} -- cat /tmp/note")).await,
            "kept\n",
            "{template}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn older_sdks_claim_warm_instances_and_tokens_keep_to_their_rights() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (http, none) = (gateways.http(0), json!({}));
    cluster.cli("template create base --warm-min 1 -- exec sleep 600").await;
    let warm = eventually("an instance is warm", || async {
        let phases = vec![v1::Phase::Running.into()];
        let request = v1::ListSandboxesRequest { include_warm: true, phases, ..Default::default() };
        cluster.client().list(request).await.unwrap().sandboxes.pop().ok_or_else(String::new)
    })
    .await;
    let path = format!("/sandboxes/{}", warm.sandbox_id);
    http.post(&format!("{path}/connect"), &none).await.json(404);

    let body = json!({
        "templateID": "base", "timeout": 60, "metadata": { "a": "b" }, "envVars": { "A": "B" }, "secure": true,
        "autoPause": false, "autoResume": { "enabled": false }, "allow_internet_access": true, "mcp": null,
    });
    let created = http.post("/sandboxes", &body).await.json(201);
    assert_eq!(id_of(&created), warm.sandbox_id);
    assert_eq!(created["domain"], gateways.domain(0));
    assert_eq!(http.get("/sandboxes").await.json(200)[0]["metadata"], json!({ "a": "b" }));
    http.post(&format!("{path}/refreshes"), &json!({ "duration": 600 })).await.json(204);
    http.post(&format!("{path}/resume"), &none).await.json(409);
    http.post(&format!("{path}/pause"), &none).await.json(204);
    assert_eq!(http.get("/sandboxes").await.json(200), json!([]));
    assert_eq!(http.post(&format!("{path}/resume"), &json!({ "timeout": 60 })).await.json(201), created);

    // Only a pause through this API replaces the timeout, so a connect does not shorten it after another suspend.
    http.post(&format!("{path}/timeout"), &json!({ "timeout": 1_000_000 })).await.json(204);
    let before = http.get(&path).await.json(200);
    let name = until_count(&cluster, 1).await.remove(0).name;
    cluster.cli(&format!("suspend {name}")).await;
    http.post(&format!("{path}/connect"), &none).await.json(201);
    assert_eq!(http.get(&path).await.json(200), before);

    let viewer = http.with_token(&cluster.create_token("viewer", v1::Role::Viewer, "default").await);
    let outsider = http.with_token(&cluster.create_token("outsider", v1::Role::User, "other").await);
    assert_eq!(viewer.get(&path).await.json(200).get("envdAccessToken"), None);
    assert_eq!(outsider.get("/v2/sandboxes").await.json(200), json!([]));
    for (client, status) in [(&viewer, 403), (&outsider, 404), (&http.without_token(), 401)] {
        for action in ["connect", "resume", "pause", "fork", "snapshots", "refreshes"] {
            client.post(&format!("{path}/{action}"), &none).await.json(status);
        }
        client.delete(&path).await.json(status);
        client.post("/v2/sandboxes", &body).await.json(status);
    }

    let volume = http.post("/volumes", &json!({ "name": "data" })).await.json(201);
    let volume_id = volume["volumeID"].as_str().unwrap();
    assert_eq!(viewer.get("/volumes").await.json(200)[0].get("token"), None);
    viewer.get(&format!("/volumes/{volume_id}")).await.json(403);
    outsider.get(&format!("/volumes/{volume_id}")).await.json(404);
    // The token of a deleted volume does not reach a new one of the same name.
    http.delete(&format!("/volumes/{volume_id}")).await.json(204);
    let second = http.post("/volumes", &json!({ "name": "data" })).await.json(201);
    let holder = http.with_token(volume["token"].as_str().unwrap());
    holder.get(&format!("/volumecontent/{volume_id}/dir?path=/")).await.json(404);
    holder
        .get(&format!("/volumecontent/{}/dir?path=/", second["volumeID"].as_str().unwrap()))
        .await
        .json(401);

    http.delete(&path).await.json(204);
    cluster.cli("template delete base").await;
    cluster.terminate_all().await;
}
