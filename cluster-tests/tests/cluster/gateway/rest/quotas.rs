//! `/v1/quota`, and the defaults that it holds for E2B's SDKs.

use cluster_tests::eventually;
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::{create, simulated};
use crate::gateway::harness::{Gateways, Http, Reply};

async fn patch(http: &Http, query: &str, body: Value) -> Reply {
    Reply::to(http.json_request("PATCH", &format!("/v1/quota{query}"), &body)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_changes_a_quota_and_its_users_read_it() {
    let cluster = simulated(1, 4).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let user = gateways.http(0);
    let admin = user.with_token(&cluster.create_token("quotas", v1::Role::Admin, "").await);
    create(&user, "first").await;
    assert_eq!(user.get("/v1/quota").await.json(200)["sandboxes"], json!({"used": 1, "limit": null}));
    patch(&user, "", json!({"sandboxes": 9})).await.json(403);

    let change =
        json!({"sandboxes": 1, "max": {"ttl": 3600}, "templates": {"warm_min": 2, "save_memory": true}});
    let changed = patch(&admin, "", change).await.json(200);
    assert_eq!(changed, user.get("/v1/quota").await.json(200));
    assert_eq!(changed["templates"], json!({"warm_min": 2, "save_memory": true, "runtime_class": ""}));
    let refused = user.post("/v1/sandboxes", &json!({"name": "second", "command": ["true"]})).await;
    assert_eq!(refused.json(429)["reason"], "QUOTA_EXCEEDED");
    assert!(cluster.cli("quota get").await.contains("TEMPLATE WARM MIN"));

    let changed =
        patch(&admin, "", json!({"sandboxes": null, "templates": {"warm_min": null}})).await.json(200);
    assert_eq!((&changed["sandboxes"]["limit"], &changed["max"]["ttl"]), (&Value::Null, &json!(3600)));
    assert_eq!(changed["templates"], json!({"warm_min": 0, "save_memory": true, "runtime_class": ""}));
    for wrong in
        [json!({"sandbox": 1}), json!({"sandboxes": -1}), json!({"templates": {"warm_min": 1_000_000}})]
    {
        patch(&admin, "", wrong).await.json(400);
    }

    patch(&admin, "?default=true", json!({"sandboxes": 7})).await.json(200);
    assert_eq!(admin.delete("/v1/quota").await.status, 204);
    let inherited = user.get("/v1/quota").await.json(200);
    assert_eq!((&inherited["inherited"], &inherited["sandboxes"]["limit"]), (&json!(true), &json!(7)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ratios_of_a_quota_decide_what_later_sandboxes_reserve() {
    let cluster = simulated(1, 4).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let user = gateways.http(0);
    let admin = user.with_token(&cluster.create_token("quotas", v1::Role::Admin, "").await);
    let create = async |name: &str| {
        let resources = json!({"cpu_millis": 1000, "memory_bytes": 96 << 20});
        let spec =
            json!({"name": name, "command": ["sleep", "600"], "mode": "strong", "resources": resources});
        user.post("/v1/sandboxes", &spec).await.json(201)
    };
    let settings = |quota: Value| {
        json!([quota["cpu_overcommit"], quota["memory_overcommit"], quota["devices"]["limit"]])
    };
    assert_eq!(settings(user.get("/v1/quota").await.json(200)), json!([1, 1, null]));
    assert_eq!(create("full").await["reservation"], Value::Null);

    let change = json!({"cpu_overcommit": 20, "memory_overcommit": 1.5, "devices": 3});
    assert_eq!(settings(patch(&admin, "", change).await.json(200)), json!([20, 1.5, 3]));
    let reservation = json!({"cpu_millis": 50, "memory_bytes": 64 << 20});
    assert_eq!(create("dense").await["reservation"], reservation);
    let history = user.get("/v1/sandboxes/dense/history").await.json(200);
    let mut events = history["events"].as_array().unwrap().iter();
    assert_eq!(
        events.find(|event| event["type"] == "sandbox_allocated").unwrap()["reservation"],
        reservation
    );
    assert_eq!(admin.get("/v1/capacity").await.json(200)["allocated"]["cpu_millis"], 1050);
    assert_eq!(user.get("/v1/quota").await.json(200)["cpu_millis"]["used"], 2000);

    for wrong in [json!(0.5), json!(1001), json!(1.0005), json!("2")] {
        assert_eq!(
            patch(&admin, "", json!({"cpu_overcommit": wrong})).await.json(400)["field"],
            "cpu_overcommit"
        );
    }
    let removal = json!({"cpu_overcommit": null, "devices": null});
    assert_eq!(settings(patch(&admin, "", removal).await.json(200)), json!([1, 1.5, null]));
    assert_eq!(user.get("/v1/sandboxes/dense").await.json(200)["reservation"], reservation);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_makes_the_ports_of_the_sdks_sandboxes_public() {
    let cluster = simulated(1, 8).await;
    cluster.cli("template create base -- sleep 600").await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    let is_public = async |id: &Value| {
        let found = http.get(&format!("/sandboxes/{}", id.as_str().unwrap())).await.json(200);
        found["network"]["allowPublicTraffic"] == true
    };
    let create = async |network: Value| {
        let request = json!({"templateID": "base", "timeout": 600, "network": network});
        http.post("/sandboxes", &request).await.json(201)["sandboxID"].clone()
    };
    let earlier = create(json!({})).await;
    cluster.cli("quota set --public-traffic").await;
    // A gateway remembers a namespace's rules briefly.
    let public = eventually("new sandboxes are public", || async {
        let id = create(json!({})).await;
        if is_public(&id).await {
            return Ok(id);
        }
        Err(http.delete(&format!("/sandboxes/{}", id.as_str().unwrap())).await.text)
    })
    .await;
    assert!(
        !is_public(&earlier).await && !is_public(&create(json!({"allowPublicTraffic": false})).await).await
    );

    cluster.cli("quota set --public-traffic=false").await;
    eventually("the ports are private again", || async {
        if is_public(&public).await { Err(public.to_string()) } else { Ok(()) }
    })
    .await;
}
