//! `sandkeeper image`, without containers.

use std::fs;

use cluster_tests::{Cluster, ClusterOptions, Security};
use sandkeeper_client::{Code, blob_digest, v1};
use serde_json::{Value, json};

use super::support::{digest_of, json_of, options, saved, script, succeeded};

async fn names(cluster: &Cluster, flags: &str) -> Vec<Value> {
    let listed = json_of(cluster, &format!("image list {flags}")).await;
    listed["images"].as_array().unwrap().iter().map(|image| image["name"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn images_are_imported_tagged_exported_and_deleted() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    let layer: Vec<u8> = (0..700_001u32).flat_map(u32::to_le_bytes).collect();
    saved(&cluster, "app.tar", &["app:1", "localhost:1/team/app:2"], &layer);
    succeeded(script(&cluster, "sk image import app.tar; sk image tag app:1 app").await);
    assert_eq!(names(&cluster, "").await, ["app:1", "app:latest", "localhost:1/team/app:2"]);
    assert_eq!(names(&cluster, "app").await, ["app:1", "app:latest"]);
    let digest = digest_of(&cluster, "docker.io/library/app:1").await;

    let copies = "find store -type f >before; gzip -1 <app.tar | sk image import - --name piped
        find store -type f | cmp - before
        sk image export app:1 - | sk image import - -n other
        sk image export app out.tar; mkdir out; tar -C out -xf out.tar";
    succeeded(script(&cluster, copies).await);
    for name in ["app", "piped", "app:1 -n other"] {
        assert_eq!(digest_of(&cluster, name).await, digest, "{name}");
    }
    let exported =
        fs::read(cluster.folder().join("out/blobs").join(blob_digest(&layer).replace(':', "/"))).unwrap();
    assert_eq!(blob_digest(&exported), blob_digest(&layer));
    let config: Value = serde_json::from_str(&cluster.cli("image get app --config").await).unwrap();
    assert_eq!(config["rootfs"]["diff_ids"], json!([blob_digest(&layer)]));
    assert!(script(&cluster, "sk image export app out.tar").await.stderr.contains("already exists"));

    let prune =
        async || json_of(&cluster, "image prune -n other --older-than 0s").await["freed_bytes"].clone();
    assert_eq!(prune().await, "0");
    cluster.cli("image delete app:1 -n other").await;
    cluster.try_cli("image get app:1 -n other").await.failed_saying(&["IMAGE_NOT_FOUND", "image list"]);
    assert_eq!(prune().await, json_of(&cluster, "image get app").await["image"]["size_bytes"]);
    let history = cluster.cli("history").await;
    assert!(
        history.lines().any(|line| line.contains("tagged") && line.contains("piped:latest")),
        "{history}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_platforms_of_an_archive_become_one_index() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    let (index, mut entries) = (cluster.folder().join("all/index.json"), Vec::new());
    for architecture in ["amd64", "arm64", "s390x"] {
        saved(&cluster, "one.tar", &["app"], architecture.as_bytes());
        succeeded(
            script(&cluster, "sk image import one.tar; mkdir -p all; sk image export app - | tar -C all -xi")
                .await,
        );
        let mut entry =
            serde_json::from_slice::<Value>(&fs::read(&index).unwrap()).unwrap()["manifests"][0].take();
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
    }
    fs::write(index, json!({"schemaVersion": 2, "manifests": entries}).to_string()).unwrap();
    let copy = "rm $(grep -rlx s390x all/blobs); tar -C all -cf all.tar .; sk image import all.tar -n two
        sk image export app -n two two.tar; mkdir two; tar -C two -xf two.tar; grep -rhx '.....' two/blobs | sort >&2";
    assert!(succeeded(script(&cluster, copy).await).ends_with("amd64\narm64\n"));
    assert!(cluster.cli("image get app -n two").await.contains("image.index"));
    let config = json_of(&cluster, "image get app -n two --config").await;
    assert_eq!(config["rootfs"]["diff_ids"], json!([blob_digest(b"amd64")]));
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_explained_and_changes_nothing() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    saved(&cluster, "app.tar", &[], &b"content ".repeat(10_000));
    succeeded(
        script(&cluster, "sk image import app.tar --name app; sk image export app oci.tar; mkdir src").await,
    );
    let revision = cluster.client().revision().await.unwrap();
    for (line, message) in [
        ("sk image import app.tar", "--name"),
        ("sk image import app.tar --name Not:Valid", "not a valid image name"),
        ("sk image import none.tar", "cannot read none.tar"),
        ("sk image import - </dev/null", "not an image archive"),
        ("head -c 40000 app.tar >cut.tar; sk image import cut.tar --name app", "damaged"),
        ("sed s/content/changed/ oci.tar | sk image import -", "does not match its digest"),
        ("tar --delete -f app.tar layer.tar; sk image import app.tar --name app", "missing layer.tar"),
        ("sk image build -t app none", "not a directory"),
        ("sk image build -t app src", "has no Dockerfile"),
        ("printf 'FROM app\\nRNU true\\n' | sk image build -t app -f - src", "line 2"),
        (
            "echo FROM app | sk image build -t app -f - --secret id=key,src=none src",
            "cannot read the secret key",
        ),
        ("sk image builds logs abc", "no build abc"),
    ] {
        script(&cluster, line).await.failed_saying(&[message]);
    }
    assert_eq!(cluster.client().revision().await.unwrap(), revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_sees_only_its_own_and_shared_images() {
    let cluster = Cluster::start_with(options(1, Security::Secured)).await;
    let ann = cluster.create_token("ann", v1::Role::User, "red").await;
    let bob = cluster.create_token("bob", v1::Role::User, "blue").await;
    let archive = saved(&cluster, "app.tar", &["app"], b"private");
    cluster.cli_with_token(&ann, &format!("image import {}", archive.display())).await;
    let (digest, client) = (digest_of(&cluster, "app -n red").await, cluster.client_with_token(&bob));
    let download = async |namespace: &str| {
        let request = v1::DownloadBlobRequest {
            namespace: namespace.into(),
            digest: blob_digest(b"private"),
            offset: 0,
        };
        client.download_blob(request).await.map(drop).map_err(|error| error.code().unwrap())
    };

    assert_eq!(cluster.cli_with_token(&bob, "image list -A").await, "No images.\n");
    for line in ["image get app", &format!("image tag app@{digest} mine"), "image delete app"] {
        cluster.try_cli_with_token(&bob, line).await.failed_saying(&["NOT_FOUND"]);
        cluster
            .try_cli_with_token(&bob, &format!("{line} -n red"))
            .await
            .failed_saying(&["PERMISSION_DENIED"]);
    }
    assert_eq!(
        (download("blue").await, download("red").await),
        (Err(Code::NotFound), Err(Code::PermissionDenied))
    );
    let keep = v1::KeepBlobsRequest { namespace: "blue".into(), names: vec![digest.clone()] };
    assert_eq!(client.keep_blobs(keep).await.unwrap().blobs.len(), 0);
    let r#ref = Some(v1::ImageRef { namespace: "blue".into(), name: "mine".into() });
    let put =
        client.put_image(v1::PutImageRequest { r#ref, digest: digest.clone(), ..Default::default() }).await;
    assert_eq!(put.unwrap_err().reason(), Some("BLOB_NOT_FOUND"));

    cluster.try_cli_with_token(&ann, "image share app").await.failed_saying(&["PERMISSION_DENIED"]);
    cluster.cli("image share app -n red").await;
    assert!(cluster.cli_with_token(&bob, "image get app").await.contains(&digest));
    assert!(cluster.cli_with_token(&bob, "image export app -").await.contains("private"));
    cluster.try_cli_with_token(&bob, "image tag app mine").await.failed_saying(&["image export"]);
    cluster.cli("image unshare app").await;
    assert_eq!(download("blue").await, Err(Code::NotFound));
    assert_eq!(names(&cluster, "-A").await, ["app:latest"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_and_templates_keep_their_digest_when_a_tag_moves() {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let cluster =
        Cluster::start_with(ClusterOptions { agents: 1, agent_flags, ..options(1, Security::Open) }).await;
    saved(&cluster, "old.tar", &["app"], b"old");
    saved(&cluster, "new.tar", &["app"], b"new");
    succeeded(
        script(
            &cluster,
            "sk image import old.tar; sk create web --image app; sk template create t --image app",
        )
        .await,
    );
    let old = digest_of(&cluster, "app").await;
    let moved = "sk image import new.tar; sk image prune --older-than 0s
        sk get web -o yaml | sed 's/name: web/name: copy/' | sk create --batch -";
    succeeded(script(&cluster, moved).await);
    for line in ["get web", "template get t", &format!("image get app@{old}")] {
        assert!(cluster.cli(line).await.contains(&old), "{line}");
    }
    assert!(cluster.cli("get copy").await.contains(&digest_of(&cluster, "app").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_that_no_agent_can_run_fails_at_once() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    let build = "mkdir src; echo FROM scratch >src/Dockerfile; sk image build -t app src";
    script(&cluster, build).await.failed_saying(&["runtime oci"]);
}
