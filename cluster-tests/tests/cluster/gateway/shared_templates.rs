//! The templates that the namespace `platform` shares, through each interface. SSH has its own tests.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, eventually};
use sandkeeper_client::v1::{self, Role};
use serde_json::{Value, json};
use test_networks::alone;

use super::egress;
use super::harness::{Gateways, Http, Reply, Scripts, image};
use crate::builds::harness::{DEBIAN, options};
use crate::egress::world::World;
use crate::mcp::session::Session;

async fn share(cluster: &Cluster, name: &str, flags: &str) {
    cluster.cli(&format!("template create {name} -n platform {flags} -- exec sleep 600")).await;
    cluster.cli(&format!("template share {name} -n platform")).await;
}

/// Waits for a warm instance, and returns the number of claims so far.
async fn warm(cluster: &Cluster, name: &str) -> u64 {
    let client = cluster.client();
    eventually("an instance is ready", || async {
        let pool = client.find_template("platform", name).await.unwrap().unwrap().pool.unwrap();
        if pool.ready > 0 { Ok(pool.hits) } else { Err(format!("{pool:?}")) }
    })
    .await
}

/// A user without grants.
async fn team(cluster: &Cluster, gateways: &Gateways, name: &str) -> Http {
    gateways
        .http(0)
        .with_token(cluster.cli(&format!("token create {name} --role user -n {name}")).await.trim())
}

async fn create(http: &Http, name: &str, template: &str) -> Reply {
    http.post("/v1/sandboxes", &json!({"name": name, "template": template})).await
}

async fn exec(http: &Http, sandbox: &str, script: &str) -> Value {
    http.post(&format!("/v1/sandboxes/{sandbox}/exec"), &json!({"command": ["sh", "-c", script]}))
        .await
        .json(200)
}

/// Runs a job whose input and result are blobs in a warm instance of `platform/base`.
async fn a_claimed_job_has_its_own_blobs(cluster: &Cluster, http: &Http) {
    let (input, hits) = ("line\n".repeat(300_000), warm(cluster, "base").await);
    let job = json!({"template": "platform/base", "command": "cat", "stdin": input, "output_limit": "4MiB"});
    let result = http.post("/sandbox/reserve?wait=true", &job).await.json(200);
    assert!(result["stdout"] == input, "{:.1000}", result.to_string());
    assert_eq!(warm(cluster, "base").await, hits + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_jobs_and_mcp_use_a_template_while_it_is_shared() {
    let (agent_flags, volumes) = (vec!["--runtime=process".to_owned()], Some(VolumeOptions::default()));
    let options = ClusterOptions { nodes: 1, agents: 1, agent_flags, volumes, ..Default::default() };
    let cluster = Cluster::start_with(options).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let user = gateways.http(0);
    let admin = user.with_token(&cluster.create_token("root", Role::Admin, "").await);
    cluster.cli("template create base -n platform --warm-min 1 -- exec sleep 600").await;
    let (route, empty) = (|verb| format!("/v1/templates/base/{verb}?namespace=platform"), json!({}));
    create(&user, "web", "platform/base").await.json(403);
    user.post(&route("share"), &empty).await.json(403);
    assert_eq!(admin.post(&route("share"), &empty).await.json(200)["shared"], true);
    for route in ["/v1/templates", "/v1/templates?namespace=*"] {
        let listed = user.get(route).await.json(200);
        assert_eq!(listed["templates"], json!([]));
        assert_eq!(listed["shared_templates"][0]["name"], "base");
    }
    assert_eq!(admin.get("/v1/templates?namespace=*").await.json(200)["shared_templates"], json!([]));
    let listed = user.get("/v1/templates?include_shared=true").await.json(200);
    assert_eq!(listed["templates"][0]["namespace"], "platform");
    user.get("/v1/templates/base?namespace=platform").await.json(200);
    assert_eq!(create(&user, "web", "platform/base").await.json(201)["template"], "platform/base");
    a_claimed_job_has_its_own_blobs(&cluster, &user).await;

    let operator = cluster.create_token("operator", Role::Operator, "").await;
    let mut model = Session::start(&cluster, &operator, "mcp --allow-host --template platform/base").await;
    assert_eq!(model.call("list_templates", json!({})).await["templates"][0]["name"], "platform/base");
    assert_eq!(model.call("create_sandbox", json!({})).await["template"], "platform/base");

    assert_eq!(admin.post(&route("unshare"), &empty).await.json(200)["shared"], false);
    create(&user, "late", "platform/base").await.json(403);
    assert!(model.try_call("create_sandbox", json!({})).await.unwrap_err().contains("not shared"));
    user.with_token(&operator).post("/sandboxes", &json!({"templateID": "platform/base"})).await.json(404);
    assert_eq!(exec(&user, "web", "true").await["exit_code"], 0);
    cluster.cli("template delete base -n platform").await;
    cluster.terminate_all().await;
}

/// A secured cluster in which `platform/base` has a cluster image and a warm instance.
async fn start_containers() -> (Cluster, Gateways) {
    let volumes = Some(VolumeOptions { disk_bytes: 16 << 30, ..VolumeOptions::default() });
    let cluster = Cluster::start_with(ClusterOptions { slots: 32, volumes, ..options(1, 1) }).await;
    let archive = image().named("tools:latest").write(&cluster.folder().join("tools.tar"));
    cluster.cli(&format!("image import {} -n platform", archive.display())).await;
    share(&cluster, "base", "--image tools --warm-min 1").await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0].push("--judge0-template=platform/base".to_owned());
    gateways.restart(0).await;
    (cluster, gateways)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and bash-static"]
async fn one_pool_of_containers_serves_two_teams() {
    let (cluster, gateways) = start_containers().await;
    let owner = team(&cluster, &gateways, "platform").await;
    let blob = Reply::to(owner.request("POST", "/v1/blobs").body("private")).await.json(201)["digest"].take();
    share(&cluster, "host", "--image tools --network host --warm-min 1").await;
    for name in ["red", "blue"] {
        let (http, hits) = (team(&cluster, &gateways, name).await, warm(&cluster, "base").await);
        let id = create(&http, "web", "platform/base").await.json(201)["id"].as_str().unwrap().to_owned();
        assert_eq!(warm(&cluster, "base").await, hits + 1);
        assert_eq!(exec(&http, "web", "printf $SANDKEEPER_SANDBOX_NAMESPACE").await["stdout"], name);
        owner.get(&format!("/v1/sandboxes/{id}")).await.json(404);
        cluster.cli(&format!("quota set -n {name} --sandboxes 1")).await;
        assert_eq!(create(&http, "more", "platform/base").await.json(429)["reason"], "QUOTA_EXCEEDED");
        cluster.cli(&format!("quota delete -n {name}")).await;
        warm(&cluster, "host").await;
        create(&http, "host", "platform/host").await.json(403);

        let cold = json!({"name": "cold", "template": "platform/base", "working_dir": "/tmp"});
        http.post("/v1/sandboxes", &cold).await.json(201);
        assert_eq!(exec(&http, "cold", "pwd").await["stdout"], "/tmp\n");
        assert_eq!(warm(&cluster, "base").await, hits + 1);
        a_claimed_job_has_its_own_blobs(&cluster, &http).await;
        let job = json!({"template": "platform/base", "command": "cat", "stdin": {"blob": blob}});
        assert_eq!(http.post("/sandbox/reserve", &job).await.json(404)["reason"], "BLOB_NOT_FOUND");
        http.get(&format!("/v1/blobs/{}?namespace=platform", blob.as_str().unwrap())).await.json(403);
        http.get("/v1/images?namespace=platform").await.json(403);
        let submission = json!({"language_id": 46, "source_code": "echo hi"});
        assert_eq!(http.post("/judge0/submissions?wait=true", &submission).await.json(201)["stdout"], "hi\n");
    }
    warm(&cluster, "base").await;
    let quotas = cluster.client().get_quota("platform", v1::ReadOptions::default()).await.unwrap().quotas;
    assert_eq!(quotas[0].used.unwrap().sandboxes, 2, "only the warm instances count for their owner");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, bash-static, and Python with the pinned packages"]
async fn e2bs_sdk_uses_shared_templates() {
    let (cluster, gateways) = start_containers().await;
    share(&cluster, "disk", "--image tools --disk 64MiB --warm-min 1 --egress-allow 192.0.2.0/24").await;
    cluster.cli("template create private -n platform --image tools -- exec sleep 600").await;
    cluster.cli("template create disk --image unused.invalid/image -- exec sleep 600").await;
    warm(&cluster, "disk").await;
    Scripts::new(&cluster, &gateways).pytest(&["test_teams.py", "-k", "shared"]).await;
    assert!(warm(&cluster, "disk").await > 0);
}

#[test]
#[ignore = "needs root, crun, nft, iproute2 and Node.js"]
fn a_claimed_instance_has_the_egress_policy_and_secrets_of_its_claimant() {
    alone(|| async {
        let (world, cluster) = egress::start().await;
        let gateways = Gateways::start(&cluster, 1).await;
        cluster.cli(&format!("image import {} -n platform", World::image(&["curl"]).display())).await;
        for (namespace, host) in [("platform", "pypi.test"), ("red", "api.test")] {
            cluster.cli(&format!("egress policy set -n {namespace} --egress-allow {host}")).await;
        }
        let file = cluster.folder().join("secret");
        for namespace in ["platform", "red", "blue"] {
            std::fs::write(&file, namespace).unwrap();
            cluster.cli(&format!("secret set KEY -n {namespace} --from-file {}", file.display())).await;
        }
        share(&cluster, "base", &format!("--image {DEBIAN} --egress-intercept --warm-min 1")).await;
        let header = "--egress-header api.test=X-Key:${secret:KEY}";
        for (name, flags, key) in
            [("red", header, Some("red")), ("blue", header, Some("blue")), ("green", "", None)]
        {
            let (token, hits) =
                (cluster.create_token(name, Role::User, name).await, warm(&cluster, "base").await);
            cluster.cli_with_token(&token, &format!("create web --template platform/base {flags}")).await;
            let http = gateways.http(0).with_token(&token);
            let reaches = async |host| {
                exec(&http, "web", &format!("curl -fsSm 20 https://{host}")).await["exit_code"] == 0
            };
            assert_eq!(reaches("pypi.test".to_owned()).await, name != "red", "{name}");
            assert!(reaches(format!("api.test/{name}")).await, "{name}");
            assert_eq!(egress::key_of(&world, &format!("/{name}")).as_deref(), key);
            assert_eq!(warm(&cluster, "base").await, hits + 1, "{name}");
            cluster.cli(&format!("egress policy set -n {name} --egress-allow x.wild.test")).await;
            eventually("a later policy applies", || async {
                if reaches("api.test".to_owned()).await { Err("reachable".to_owned()) } else { Ok(()) }
            })
            .await;
        }
    });
}
