//! Members, agents and capacity.

use cluster_tests::eventually;
use sandkeeper_client::v1::Role;
use serde_json::{Value, json};

use super::super::harness::{Gateways, Http};
use super::{column, create, simulated};

async fn wait_problems(http: &Http, kinds: &[&str]) -> Value {
    eventually(&format!("the problems are {kinds:?}"), || async {
        let health = http.get("/v1/cluster").await.json(200);
        if column(&health["problems"], "kind") == kinds { Ok(health) } else { Err(health.to_string()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_of_the_members_is_reported_even_without_a_quorum() {
    let mut cluster = simulated(3, 4).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0).with_token(&cluster.create_token("viewer", Role::Viewer, "").await);
    create(&gateways.http(0), "web").await;
    let capacity = http.get("/v1/capacity").await.json(200);
    assert_eq!((&capacity["total"]["slots"], &capacity["free"]["slots"]), (&json!(4), &json!(3)));
    assert_eq!(column(&http.get("/v1/agents").await.json(200)["agents"], "status"), ["ready"]);
    assert_eq!(http.get("/v1/agents/a0").await.json(200)["allocated"]["slots"], 1);

    let health = wait_problems(&http, &[]).await;
    let mut states = column(&health["members"], "state");
    states.sort_unstable();
    assert_eq!(states, ["follower", "follower", "leader"]);
    assert!(health["members"][0]["lag"].is_u64() && health["members"][0]["status"]["state_digest"] != "");
    assert_eq!(http.get("/v1/cluster/verify").await.json(200)["identical"], true);

    cluster.kill_node(0);
    let health = wait_problems(&http, &["unreachable"]).await;
    assert_eq!((&health["healthy"], &health["has_quorum"]), (&json!(false), &json!(true)));
    assert_eq!(health["members"][0]["state"], "unreachable");
    assert_eq!(http.get("/v1/cluster/verify").await.json(200)["identical"], false);

    cluster.kill_node(1);
    assert_eq!(wait_problems(&http, &["no_quorum", "unreachable", "unreachable"]).await["leader"], "");
}
