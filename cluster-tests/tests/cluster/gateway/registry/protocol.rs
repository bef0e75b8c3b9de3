//! The distribution API, request by request, through two gateways of an open cluster.

use cluster_tests::{Cluster, ClusterOptions, SyntheticImage, VolumeOptions};
use sandkeeper_client::blob_digest;
use sandkeeper_client::v1::Role;
use serde_json::json;

use crate::gateway::harness::{Gateways, Http, Reply};

const UPLOADS: &str = "/v2/team/app/blobs/uploads/";
const TEXT: &[u8] = b"0123456789";

#[tokio::test(flavor = "multi_thread")]
async fn the_registry_follows_the_distribution_api() {
    let volumes = Some(VolumeOptions::default());
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, volumes, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 2).await;
    let (one, other) = (gateways.http(0), gateways.http(1));
    let image = SyntheticImage::new(vec![TEXT.to_vec()]);
    logins(&one.without_token(), &gateways.token).await;
    uploads(&one, &other).await;
    ranges(&one).await;
    manifests(&one, &image).await;
    bad_input(&one, &image).await;
    confinement(&cluster, &one, &image).await;
    lists_and_deletes(&other, &image).await;
}

async fn send(http: &Http, method: &str, path: &str, body: &[u8]) -> Reply {
    Reply::to(http.request(method, path).body(body.to_vec())).await
}

#[track_caller]
fn assert_error(reply: &Reply, status: u16, code: &str) {
    assert_eq!(reply.json(status)["errors"][0]["code"], code, "{}", reply.text);
}

fn blob_path() -> String {
    format!("/v2/team/app/blobs/{}", blob_digest(TEXT))
}

async fn logins(http: &Http, token: &str) {
    let challenge = http.get("/v2/").await;
    assert_error(&challenge, 401, "UNAUTHORIZED");
    assert!(challenge.header("www-authenticate").starts_with("Basic realm="));
    assert_eq!(challenge.header("docker-distribution-api-version"), "registry/2.0");
    let login = |path, password| http.request("GET", path).basic_auth("anyone", Some(password));
    Reply::to(login("/v2/", token)).await.json(200);
    for request in [
        login("/v2/", "skt_wrong"),
        login("/v2/", token).header("origin", "http://localhost"),
        login("/v1/images", token),
    ] {
        Reply::to(request).await.json(401);
    }
}

async fn uploads(one: &Http, other: &Http) {
    let ending =
        |reply: &Reply, whole: &[u8]| format!("{}&digest={}", reply.header("location"), blob_digest(whole));
    let started = send(one, "POST", UPLOADS, b"").await;
    started.json(202);
    let first = send(other, "PATCH", started.header("location"), b"0123").await;
    let chunk =
        |range| one.request("PATCH", first.header("location")).header("content-range", range).body("456");
    assert_error(&Reply::to(chunk("5-7")).await, 416, "BLOB_UPLOAD_INVALID");
    let second = Reply::to(chunk("4-6")).await;
    let status = other.get(second.header("location")).await;
    assert_eq!((second.status, status.status, status.header("range")), (202, 204, "0-6"));
    for incomplete in [&started, &first, &second] {
        assert_error(&send(one, "PUT", &ending(incomplete, TEXT), b"").await, 400, "DIGEST_INVALID");
    }
    assert_error(&one.get(&blob_path()).await, 404, "BLOB_UNKNOWN");

    for (reply, last, whole) in
        [(&second, "789", "0123456789"), (&first, "", "0123"), (&started, "all", "all"), (&started, "", "")]
    {
        let done = send(other, "PUT", &ending(reply, whole.as_bytes()), last.as_bytes()).await;
        done.json(201);
        assert_eq!(one.get(done.header("location")).await.text, whole);
    }
    let head = send(one, "HEAD", &blob_path(), b"").await;
    assert_eq!(
        (head.header("content-length"), head.header("docker-content-digest")),
        ("10", &*blob_digest(TEXT))
    );
    one.delete(second.header("location")).await.json(204);

    for (chunks, status) in [(255, 202), (256, 400)] {
        let path = started.header("location").to_owned() + &vec![blob_digest(TEXT); chunks].join(".");
        send(one, "PATCH", &path, TEXT).await.json(status);
    }
}

async fn ranges(http: &Http) {
    let get = |range| Reply::to(http.request("GET", &blob_path()).header("range", format!("bytes={range}")));
    for (range, stated, text) in
        [("0-1", "0-1", "01"), ("7-", "7-9", "789"), ("-2", "8-9", "89"), ("9-99", "9-9", "9")]
    {
        let part = get(range).await;
        assert_eq!((part.status, &*part.text), (206, text));
        assert_eq!(part.header("content-range"), format!("bytes {stated}/10"));
    }
    assert_eq!((get("10-").await.status, get("0-1,4-5").await.status), (416, 200));
}

async fn manifests(http: &Http, image: &SyntheticImage) {
    let early = send(http, "PUT", "/v2/team/app/manifests/1", &image.manifest).await;
    assert_error(&early, 400, "MANIFEST_BLOB_UNKNOWN");
    let config = &image.parts[1];
    send(http, "POST", &format!("{UPLOADS}?digest={}", blob_digest(config)), config).await.json(201);
    for (name, reference) in [
        ("team/app", "1"),
        ("team/app", "2"),
        ("team/app", "3"),
        ("untagged", &image.digest()),
        ("templates", "builds"),
        ("sandboxes", "connect"),
        ("a/blobs/uploads", "list"),
    ] {
        let path = format!("/v2/{name}/manifests/{reference}");
        send(http, "PUT", &path, &image.manifest).await.json(201);
        assert_eq!(http.get(&path).await.text.as_bytes(), image.manifest);
        let head = send(http, "HEAD", &path, b"").await;
        assert_eq!(head.header("content-type"), "application/vnd.oci.image.manifest.v1+json");
        assert_eq!(head.header("content-length"), image.manifest.len().to_string());
        assert_eq!(head.header("docker-content-digest"), image.digest());
    }
    assert_eq!(http.get("/v2/sandboxes").await.json(200), json!([]));

    let mut largest = image.manifest.clone();
    largest.resize(4 << 20, b' ');
    send(http, "PUT", "/v2/templates/manifests/large", &largest).await.json(201);
    assert_eq!(http.get("/v2/templates/manifests/large").await.text.len(), largest.len());
    largest.push(b' ');
    // With a stated length, the gateway would close the connection while the client still writes.
    let body = reqwest::Body::wrap_stream(tokio_stream::once(std::io::Result::Ok(largest)));
    assert_error(&Reply::to(http.request("PUT", "/v2/a/manifests/1").body(body)).await, 413, "SIZE_INVALID");
}

async fn bad_input(http: &Http, image: &SyntheticImage) {
    let layer = format!("/v2/app/manifests/{}", blob_digest(TEXT));
    for (method, path, body, status, code) in [
        ("PUT", layer.as_str(), &image.manifest[..], 400, "DIGEST_INVALID"),
        ("PUT", "/v2/App/manifests/1", &image.manifest, 400, "NAME_INVALID"),
        ("PUT", "/v2/app/manifests/a%20b", &image.manifest, 400, "MANIFEST_INVALID"),
        ("PUT", "/v2/app/manifests/1", br#"{"mediaType": "text/html"}"#, 400, "MANIFEST_INVALID"),
        ("PUT", "/v2/app/manifests/1", br#"{"layers": 1}"#, 400, "MANIFEST_INVALID"),
        ("GET", "/v2/app/manifests/1", b"", 404, "MANIFEST_UNKNOWN"),
        ("GET", &layer, b"", 404, "MANIFEST_UNKNOWN"),
        ("GET", "/v2/app/blobs/md5:00", b"", 400, "DIGEST_INVALID"),
        ("PATCH", "/v2/app/blobs/uploads/none", b"", 404, "BLOB_UPLOAD_UNKNOWN"),
        ("DELETE", &blob_path(), b"", 405, "UNSUPPORTED"),
    ] {
        assert_error(&send(http, method, path, body).await, status, code);
    }
}

async fn confinement(cluster: &Cluster, owner: &Http, image: &SyntheticImage) {
    let tenant = owner.with_token(&cluster.create_token("tenant", Role::User, "other").await);
    let by_digest = format!("/v2/team/app/manifests/{}", image.digest());
    for path in [&*blob_path(), &by_digest, "/v2/team/app/manifests/1", "/v2/team/app/tags/list"] {
        for method in ["GET", "HEAD"] {
            send(&tenant, method, path, b"").await.json(404);
        }
    }
    assert_eq!(tenant.get("/v2/_catalog").await.json(200), json!({"repositories": []}));
    let digest = blob_digest(TEXT);
    let mount = format!("/v2/copy/blobs/uploads/?mount={digest}&from=team/app");
    send(owner, "POST", &mount, b"").await.json(201);
    let started = send(&tenant, "POST", &mount, b"").await;
    started.json(202);
    for last in ["", "more"] {
        let borrowed = format!("{}{digest}&digest={digest}", started.header("location"));
        assert_error(&send(&tenant, "PUT", &borrowed, last.as_bytes()).await, 404, "BLOB_UPLOAD_UNKNOWN");
    }
    let viewer = owner.with_token(&cluster.create_token("viewer", Role::Viewer, "default").await);
    assert_error(&viewer.get(&blob_path()).await, 403, "DENIED");
    assert_error(&viewer.delete(&by_digest).await, 403, "DENIED");

    cluster.cli("image share templates:builds").await;
    tenant.get("/v2/templates/manifests/builds").await.json(200);
    assert_eq!(tenant.get(&blob_path()).await.text.as_bytes(), TEXT);
    tenant.delete("/v2/templates/manifests/builds").await.json(404);
}

async fn lists_and_deletes(http: &Http, image: &SyntheticImage) {
    const TAGS: &str = "/v2/team/app/tags/list";
    let page = http.get(&format!("{TAGS}?n=2")).await;
    assert_eq!(page.json(200), json!({"name": "team/app", "tags": ["1", "2"]}));
    let last = http.get(page.header("link").split(['<', '>']).nth(1).unwrap()).await;
    assert_eq!((&last.json(200)["tags"], last.header("link")), (&json!(["3"]), ""));
    http.delete("/v2/team/app/manifests/2").await.json(202);
    assert_eq!(http.get(TAGS).await.json(200)["tags"], json!(["1", "3"]));
    http.delete(&format!("/v2/team/app/manifests/{}", image.digest())).await.json(202);
    assert_error(&http.get(TAGS).await, 404, "NAME_UNKNOWN");
    let catalog = http.get("/v2/_catalog").await.json(200);
    assert_eq!(catalog["repositories"], json!(["a/blobs/uploads", "sandboxes", "templates"]));
}
