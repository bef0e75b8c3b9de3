//! Blobs, images and builds.

use cluster_tests::{SyntheticImage, eventually};
use sandkeeper_client::blob_digest;
use sandkeeper_client::v1::Role;
use serde_json::{Value, json};
use test_containerd::Archive;

use super::super::harness::{Gateways, Http, Reply};
use super::{column, simulated, with_key};
use crate::builds::harness::{BASE, options, start};

async fn upload(http: &Http, query: &str, content: &[u8]) -> Reply {
    Reply::to(http.request("POST", &format!("/v1/blobs?{query}")).body(content.to_vec())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn images_are_uploaded_tagged_shared_and_pruned() {
    const APP: &str = "/v1/images/team%2Fapp:1";
    let cluster = simulated(1, 4).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (http, image) = (gateways.http(0), SyntheticImage::new(vec![b"layer".to_vec()]));
    let wrong = upload(&http, &format!("digest={}", image.digest()), b"other").await;
    assert_eq!(wrong.json(400)["reason"], "BLOB_MISMATCH");
    for blob in image.parts.iter().chain([&image.manifest]) {
        let expected = json!({"digest": blob_digest(blob), "size_bytes": blob.len()});
        assert_eq!(upload(&http, "", blob).await.json(201), expected);
    }
    for path in [APP, "/v1/images/copy"] {
        with_key(&http, path, "PUT", path, &json!({"digest": image.digest()})).await.json(200);
    }
    let first = http.get("/v1/images?page_size=1").await.json(200);
    assert_eq!(column(&first["images"], "name"), ["copy:latest"]);
    let token = format!("page_token={}", first["next_page_token"].as_str().unwrap());
    for query in [token.as_str(), "repository=team/app"] {
        let page = http.get(&format!("/v1/images?{query}")).await.json(200);
        assert_eq!(column(&page["images"], "name"), ["team/app:1"]);
    }

    let admin = http.with_token(&cluster.create_token("admin", Role::Admin, "").await);
    let tenant = http.with_token(&cluster.create_token("tenant", Role::User, "other").await);
    let (share, layer) = (format!("{APP}/share"), format!("/v1/blobs/{}", blob_digest(b"layer")));
    http.post(&share, &json!({})).await.json(403);
    admin.post(&share, &json!({})).await.json(204);
    assert_eq!(tenant.get(APP).await.json(200)["shared"], true);
    assert_eq!(tenant.get(&layer).await.text, "layer");
    admin.post(&share, &json!({"stop": true})).await.json(204);
    assert_eq!(tenant.get(APP).await.json(404)["reason"], "IMAGE_NOT_FOUND");
    tenant.get(&layer).await.json(404);
    tenant.get(&format!("{layer}?namespace=default")).await.json(403);

    let size = http.get(APP).await.json(200)["size_bytes"].clone();
    for (path, freed) in [(APP, json!(0)), ("/v1/images/copy", size)] {
        http.delete(path).await.json(204);
        assert_eq!(
            http.post("/v1/blobs/prune", &json!({"older_than": 0})).await.json(200)["freed_bytes"],
            freed
        );
    }
    assert_eq!(http.get(&layer).await.json(404)["reason"], "BLOB_NOT_FOUND");
}

fn path_of(build: &Value) -> String {
    format!("/v1/builds/{}", build["id"].as_str().unwrap())
}

/// The whole log of a build, once it has finished.
async fn finished(http: &Http, build: &Value) -> Value {
    eventually("the build finishes", || async {
        let log = http.get(&format!("{}/log?wait=true", path_of(build))).await.json(200);
        if log["end"] == true { Ok(log) } else { Err(log.to_string()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and busybox-static"]
async fn builds_are_started_followed_and_cancelled() {
    let cluster = start(options(1, 1)).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    // Any tar archive is a context.
    let archive = std::fs::read(Archive::scratch().write(&cluster.folder().join("context.tar"))).unwrap();
    let context = upload(&http, "", &archive).await.json(201)["digest"].clone();
    let request = |command: &str| {
        json!({
            "dockerfile": format!("FROM {BASE}\nARG WORD\nCOPY index.json /\nRUN {command}"),
            "context": context, "args": {"WORD": "hello"}, "secrets": {"key": "sesame"},
            "images": ["app"], "templates": ["app"], "sandbox": {"network": "none"},
            "template_spec": {"command": [":pause"], "network": "none"},
        })
    };
    let good = request("--mount=type=secret,id=key echo $WORD $(wc -c </run/secrets/key)");
    let build = with_key(&http, "once", "POST", "/v1/builds", &good).await.json(201);
    assert_eq!(with_key(&http, "once", "POST", "/v1/builds", &good).await.json(201)["id"], build["id"]);
    let log = finished(&http, &build).await;
    assert!(column(&log["entries"], "text").contains(&"hello 6"), "{log}");
    let rest = http.get(&format!("{}/log?offset={}", path_of(&build), log["next_offset"])).await;
    assert_eq!(rest.json(200)["entries"], json!([]));

    let failing = http.post("/v1/builds", &request("exit 3")).await.json(201);
    let failure = &finished(&http, &failing).await["build"]["failure"];
    assert!(failure["line"] == 4 && failure["exit_code"] == 3, "{failure}");
    let endless = http.post("/v1/builds", &request("sleep 600")).await.json(201);
    http.post(&format!("{}/cancel", path_of(&endless)), &json!({})).await.json(204);
    finished(&http, &endless).await;
    let builds = http.get("/v1/builds").await.json(200);
    assert_eq!(column(&builds["builds"], "status"), ["failed", "failed", "succeeded"]);
    assert_eq!(http.post("/v1/builds", &json!({"images": ["app"]})).await.json(400)["field"], "dockerfile");

    let digest = &http.get(&path_of(&build)).await.json(200)["digest"];
    assert_eq!(&http.get("/v1/images/app").await.json(200)["digest"], digest);
    assert_eq!(&http.get("/v1/templates/app").await.json(200)["image_digest"], digest);
    assert_eq!(
        &http.post("/v1/sandboxes", &json!({"template": "app"})).await.json(201)["image_digest"],
        digest
    );
    cluster.terminate_all().await;
}
