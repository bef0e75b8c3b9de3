//! Pulls from registries.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_agent::images::{ImageError, Images, ImagesConfig, Progress, RegistryConfig};
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_wait::eventually;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::support::{collect, images, images_with, noise};

fn pair() -> (Containerd, Registry) {
    (Containerd::new(), Registry::anonymous())
}

/// Checks that `ctr` can run the image `name`. It uses the exit code, because `ctr` may lose a short command's output.
/// The container id is unique, because all containerd instances share one cgroup directory.
pub fn runs(containerd: &Containerd, name: &str) {
    let id = containerd.folder().file_name().unwrap().to_str().unwrap();
    containerd.ctr(&["run", "--rm", name, id, "echo", "hello"]);
}

/// The digest of the one layer.
fn layer_of(containerd: &Containerd) -> String {
    let blobs = containerd.ctr(&["content", "list"]);
    let size = |line: &str| -> f64 {
        let size = line.split_whitespace().nth(1).expect("a size");
        let digits = size.trim_end_matches(|c: char| c.is_alphabetic());
        let unit = if size.ends_with("MB") || size.ends_with("MiB") { 1e6 } else { 1.0 };
        digits.parse::<f64>().expect("a number") * unit
    };
    let largest = blobs.lines().skip(1).max_by(|a, b| size(a).total_cmp(&size(b)));
    largest.expect("it has blobs").split_whitespace().next().expect("a digest").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn one_pull_serves_all_waiters_and_the_image_is_kept() {
    let (containerd, registry) = pair();
    let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    collect(&containerd);
    let images = images(&containerd);
    let found = join_all((0..20).map(|_| images.ensure(&name))).await;
    let found: Vec<_> = found.into_iter().map(|image| image.expect("it is pulled")).collect();
    assert!(found.iter().all(|image| image.digest == found[0].digest && !image.chain_id.is_empty()));
    let command = found[0].config.config().as_ref().and_then(|config| config.cmd().clone());
    assert_eq!(command.expect("the image has one"), ["sh"]);
    let layer = layer_of(&containerd);
    assert_eq!(registry.requests(&format!("/blobs/{layer}")), 1, "{}", registry.log());
    collect(&containerd);
    runs(&containerd, &name);
    // The image is present now, so none of its names causes a registry request.
    let before = registry.requests("");
    let pinned = format!("{}@{}", name.trim_end_matches(":test"), found[0].digest);
    assert_eq!(images.ensure(&name).await.unwrap().chain_id, found[0].chain_id);
    assert_eq!(images.ensure(&pinned).await.unwrap().chain_id, found[0].chain_id);
    assert_eq!(registry.requests(""), before);
}

/// containerd shares blobs between its namespaces: Docker or Kubernetes may have the image beside us.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn blobs_of_another_containerd_namespace_are_reused() {
    let (containerd, registry) = pair();
    let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    collect(&containerd);
    let file = Archive::busybox().named(&name).write(&containerd.folder().join("busybox.tar"));
    let file_name = file.to_str().unwrap();
    containerd.ctr(&["--namespace", "other", "images", "import", "--snapshotter", "overlayfs", file_name]);
    assert!(containerd.ctr(&["images", "list", "--quiet"]).is_empty());
    let images = images(&containerd);
    images.ensure(&name).await.unwrap();
    runs(&containerd, &name);
    images.remove(&name).await.unwrap().expect("it was there");
    collect(&containerd);
    images.import(&file, None, &Progress::default()).await.unwrap();
    runs(&containerd, &name);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn an_image_is_pulled_by_its_digest() {
    let (containerd, registry) = pair();
    let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    let images = images(&containerd);
    let digest = images.ensure(&name).await.unwrap().digest.clone();
    images.remove(&name).await.unwrap().expect("it was there");
    let pinned = format!("{}@{digest}", name.trim_end_matches(":test"));
    assert_eq!(images.ensure(&pinned).await.unwrap().digest, digest);
    runs(&containerd, &pinned);
    let unknown = pinned.replace(&digest[digest.len() - 4..], "0000");
    let error = images.ensure(&unknown).await.unwrap_err();
    assert!(matches!(*error, ImageError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("check the name"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_digest_mismatch_is_rejected() {
    let (containerd, registry) = pair();
    let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    let images = images(&containerd);
    images.ensure(&name).await.unwrap();
    let blob = registry.blob(&layer_of(&containerd));
    images.remove(&name).await.unwrap().expect("it was there");
    let good = fs::read(&blob).unwrap();
    let mut broken = good.clone();
    broken[good.len() / 2] ^= 1;
    fs::write(&blob, &broken).unwrap();
    let error = images.ensure(&name).await.unwrap_err();
    assert!(error.to_string().contains("does not match digest sha256:"), "{error}");
    assert_eq!(containerd.ctr(&["images", "list", "--quiet"]), "");
    // The corrupt blob does not block a valid one.
    fs::write(&blob, &good).unwrap();
    images.ensure(&name).await.unwrap();
    runs(&containerd, &name);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_private_registry_uses_the_docker_login() {
    let (containerd, registry) = (Containerd::new(), Registry::authenticated());
    let name = registry.push(&containerd, &Archive::busybox(), "private/busybox:1");
    let with = |text: &str| {
        let file = containerd.folder().join("config.json");
        fs::write(&file, text).unwrap();
        images_with(&containerd, RegistryConfig { credentials: Some(file), ..RegistryConfig::default() })
    };
    let login = |password: &str| {
        format!(
            r#"{{"auths": {{"{}": {{"username": "{}", "password": "{password}"}}}}}}"#,
            registry.address(),
            LOGIN.0
        )
    };
    let error = with("{}").ensure(&name).await.unwrap_err().to_string();
    assert!(error.contains(&format!("`docker login {}`", registry.address())), "{error}");
    let error = with(&login("wrong")).ensure(&name).await.unwrap_err().to_string();
    assert!(error.contains("check the password"), "{error}");
    with(&login(LOGIN.1)).ensure(&name).await.unwrap();
    runs(&containerd, &name);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_failed_or_hung_pull_does_not_block_others() {
    let (containerd, registry) = pair();
    let good = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    let images = images(&containerd);
    // It accepts connections and never responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap();
    let hanging: Vec<_> = (0..12)
        .map(|number| {
            let images = images.clone();
            tokio::spawn(async move { images.ensure(&format!("{silent}/a{number}")).await })
        })
        .collect();
    let said = format!("image {silent}/a11:latest: contacting the registry");
    eventually("all of them wait", async || images.waits_for(&format!("{silent}/a11")) == Some(said.clone()))
        .await;
    let missing = format!("{}/nothing:1", registry.address());
    let (missing, good) = tokio::join!(images.ensure(&missing), images.ensure(&good));
    assert!(missing.unwrap_err().to_string().contains("check the name"));
    good.unwrap();
    for waiting in hanging {
        assert!(!waiting.is_finished());
        waiting.abort();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_pull_has_a_deadline() {
    let containerd = Containerd::new();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = ImagesConfig { pull_deadline: Some(Duration::from_millis(300)), ..ImagesConfig::default() };
    let images = Images::at(&containerd.address(), config).unwrap();
    let error = images.ensure(&format!("{}/a", silent.local_addr().unwrap())).await.unwrap_err();
    assert!(matches!(*error, ImageError::Deadline { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_pull_resumes_after_a_broken_connection() {
    const SIZE: usize = 8 * 1024 * 1024;
    let (containerd, registry) = pair();
    let large = Archive::busybox().with_file("root/large", &noise(SIZE, 6));
    let name = registry.push(&containerd, &large, "large:1");
    let broken = breaking_after(&registry.address(), 3 * 1024 * 1024).await;
    let name = name.replace(&registry.address(), &broken);
    images(&containerd).ensure(&name).await.unwrap();
    runs(&containerd, &name);
    // The size of the last response, from the registry's log.
    let log = registry.log();
    let last = log
        .lines()
        .rfind(|line| line.contains("/blobs/") && line.contains("\" 206 "))
        .expect("it is asked for parts");
    let sent: usize = last.split("\" 206 ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(sent < SIZE / 2, "{last}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn unpacking_resumes_after_a_crash() {
    let (mut containerd, registry) = pair();
    let large = Archive::busybox().with_file("root/large", &noise(64 * 1024 * 1024, 6));
    let name = registry.push(&containerd, &large, "large:1");
    let images = images(&containerd);
    // Retry if the pull finishes too early.
    loop {
        let pull = tokio::spawn({
            let (images, name) = (images.clone(), name.clone());
            async move { images.ensure(&name).await }
        });
        let unpacks = || images.waits_for(&name).is_some_and(|said| said.contains("unpacked"));
        eventually("it is being unpacked", async || unpacks() || pull.is_finished()).await;
        containerd.kill();
        let ended = pull.await.unwrap();
        containerd.restart();
        match ended {
            Ok(_) => drop(images.remove(&name).await.unwrap()),
            Err(error) => {
                assert!(matches!(*error, ImageError::Containerd(_)), "{error}");
                break;
            }
        }
    }
    images.ensure(&name).await.unwrap();
    runs(&containerd, &name);
    // Deleting the lease removes only the leftovers of the interrupted attempt.
    for lease in containerd.ctr(&["leases", "list", "--quiet"]).lines() {
        containerd.ctr(&["leases", "delete", lease]);
    }
    collect(&containerd);
    assert_eq!(containerd.active_snapshots(), [""; 0]);
    runs(&containerd, &name);
}

/// A containerd that is killed in Prepare has created the snapshot's directory, but not recorded its number. The next Prepare
/// gets the same number, and fails. The test above hits that moment only by chance.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd and docker-registry"]
async fn a_pull_survives_the_directory_of_an_interrupted_prepare() {
    let (containerd, registry) = pair();
    let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
    collect(&containerd);
    containerd.ctr(&["snapshots", "prepare", "last"]);
    let snapshots = containerd.folder().join("root/io.containerd.snapshotter.v1.overlayfs/snapshots");
    let names = fs::read_dir(&snapshots).unwrap().map(|entry| entry.unwrap().file_name());
    let last: u64 = names.map(|name| name.to_str().unwrap().parse().unwrap()).max().unwrap();
    let leave_directory = || fs::create_dir_all(snapshots.join(format!("{}/fs", last + 1))).unwrap();

    leave_directory();
    containerd.try_ctr(&["snapshots", "prepare", "next"]).expect_err("the directory is in the way");

    leave_directory();
    images(&containerd).ensure(&name).await.unwrap();
    runs(&containerd, &name);
}

/// A proxy to `to` that closes each connection after `bytes` bytes.
async fn breaking_after(to: &str, bytes: u64) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let to = to.to_owned();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&to).await.unwrap();
            tokio::spawn(async move {
                let ((mut from_client, mut to_client), (from_server, mut to_server)) =
                    (client.into_split(), server.into_split());
                let mut from_server = from_server.take(bytes);
                let up = tokio::io::copy(&mut from_client, &mut to_server);
                let down = tokio::io::copy(&mut from_server, &mut to_client);
                tokio::select! { _ = up => {}, _ = down => {} }
            });
        }
    });
    address
}
