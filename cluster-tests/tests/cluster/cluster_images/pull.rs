//! `image pull`.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cluster_tests::{Cluster, Security, SyntheticImage};
use sandkeeper_client::blob_digest;
use test_containerd::mock::{Mock, Reply, Seen};
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_networks::alone;

use super::support::{digest_of, json_of, options, script, succeeded};
use crate::builds::harness;

/// Serves every tag as an image with a common layer and one of its own.
fn serve(seen: &Seen) -> Reply {
    let image = |tag: &str| SyntheticImage::new(vec![b"common".to_vec(), tag.as_bytes().to_vec()]);
    let path: Vec<_> = seen.line.split([' ', '/']).collect();
    let [_, "", "v2", name, kind, reference, ..] = path[..] else { return Reply::new(200, "") };
    let image = image(name);
    match kind {
        _ if name == "missing" => Reply::new(404, ""),
        "manifests" => Reply::new(200, image.manifest.clone())
            .with("content-type", "application/vnd.oci.image.manifest.v1+json")
            .with("docker-content-digest", &image.digest()),
        _ => Reply::new(200, image.parts.into_iter().find(|part| blob_digest(part) == reference).unwrap()),
    }
}

fn count(registry: &Mock, method: &str, part: &str) -> usize {
    registry.seen().iter().filter(|seen| seen.line.starts_with(method) && seen.line.contains(part)).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_list_is_pulled_past_a_rate_limit_and_resumed_after_failures() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    let is_broken = Arc::new(AtomicBool::new(true));
    let breaks = Arc::clone(&is_broken);
    let registry = Mock::start(move |seen| match seen.number {
        200..210 => Reply::new(429, "").with("retry-after", "1"),
        _ if seen.line.contains("/task-7/blobs/") && breaks.load(Relaxed) => Reply::new(403, ""),
        _ => serve(seen),
    })
    .await;
    let host = &registry.host;
    let list =
        (0..100).map(|number| format!("{host}/task-{number}:1 # a task\n\n")).collect::<Vec<_>>().concat();
    fs::write(cluster.folder().join("list"), list).unwrap();
    let pull = async |more: &str| {
        script(&cluster, &format!("DOCKER_CONFIG=none sk image pull -f list {more}")).await
    };

    pull(&format!("{host}/missing")).await.failed_saying(&["2 of 101", "task-7", "missing"]);
    assert_eq!(json_of(&cluster, "image list").await["images"].as_array().unwrap().len(), 99);
    let pulls = count(&registry, "GET", "/manifests/");
    is_broken.store(false, Relaxed);
    succeeded(pull("").await);
    assert_eq!(count(&registry, "GET", "/manifests/"), pulls, "a registry counts these as pulls");
    assert_eq!(count(&registry, "GET", &blob_digest(b"common")), 1);
    let expected = SyntheticImage::new(vec![b"common".to_vec(), b"task-7".to_vec()]).digest();
    assert_eq!(digest_of(&cluster, &format!("{host}/task-7:1")).await, expected);

    let requests = registry.seen().len();
    let invalid = format!("printf '{host}/new\\nNo Name\\n' | sk image pull -f -");
    let refused = script(&cluster, &invalid).await;
    assert!(refused.code == Some(2) && refused.stderr.contains("line 2"), "{refused:?}");
    assert_eq!(registry.seen().len(), requests);
}

#[test]
#[ignore = "needs root, crun, containerd, docker-registry and busybox"]
fn ten_agents_cause_one_download_from_a_registry_with_a_login() {
    alone(async || {
        let registry = Registry::authenticated();
        let image = Archive::busybox().with_file("root/note", b"text");
        let name = registry.push(&Containerd::new(), &image, "task:1");
        let mut options = harness::options(1, 10);
        options.server_flags.push("--index-agents=*".to_owned());
        let cluster = harness::start(options).await;
        let logins = cluster.folder().join("logins");
        fs::create_dir(&logins).unwrap();
        let pull = async || {
            let mut command = cluster.admin_command(&format!("image pull {name} --wait"));
            command.env("DOCKER_CONFIG", &logins);
            Box::pin(cluster_tests::run_command(command)).await
        };
        pull().await.failed_saying(&["login"]);
        let (username, password) = LOGIN;
        let config =
            serde_json::json!({"auths": {registry.address(): {"username": username, "password": password}}});
        fs::write(logins.join("config.json"), config.to_string()).unwrap();
        let before = registry.requests("/blobs/");
        succeeded(pull().await);
        let after_pull = registry.requests("/v2/");
        assert_eq!(registry.requests("/blobs/") - before, 2, "the configuration and the layer");
        for agent in 0..10 {
            let flags = format!("box-{agent} --mode strong --agent-label name=a{agent} --image {name}");
            cluster.cli(&format!("create {flags} -- sleep 600")).await;
            assert_eq!(cluster.cli(&format!("exec box-{agent} -- cat /root/note")).await, "text");
            assert!(cluster.cli(&format!("explain box-{agent}")).await.contains("loaded on demand"));
        }
        assert_eq!(registry.requests("/v2/"), after_pull);
    });
}
