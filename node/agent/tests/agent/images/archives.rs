//! Archives of images.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::Compression;
use flate2::write::GzEncoder;
use sandkeeper_agent::images::{Image, ImageError, Images, Progress};
use test_containerd::{Archive, BUSYBOX, Containerd};
use tokio_util::sync::CancellationToken;

use super::pulls::runs;
use super::support::{collect, images};

async fn import(images: &Images, file: &Path, name: Option<&str>) -> Result<Vec<Arc<Image>>, ImageError> {
    images.import(file, name, &Progress::default()).await
}

fn gzip(file: &Path) -> PathBuf {
    let to = file.with_added_extension("gz");
    let mut packed = GzEncoder::new(File::create(&to).unwrap(), Compression::fast());
    packed.write_all(&fs::read(file).unwrap()).unwrap();
    packed.finish().unwrap();
    to
}

fn is_empty(containerd: &Containerd) -> bool {
    collect(containerd);
    containerd.ctr(&["images", "list", "--quiet"]).is_empty()
        && containerd.ctr(&["content", "list", "--quiet"]).is_empty()
}

/// The same image in the older `docker save` format: layers are named by directory, and one is a link.
fn as_docker_saves(layout: &Path, name: &str) -> PathBuf {
    let mut blobs = std::collections::HashMap::new();
    let mut index = Vec::new();
    for entry in tar::Archive::new(File::open(layout).unwrap()).entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().to_string_lossy().into_owned();
        let mut content = Vec::new();
        std::io::copy(&mut entry, &mut content).unwrap();
        if path == "index.json" {
            index = content
        } else {
            blobs.insert(path, content);
        }
    }
    let read = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    let blob =
        |digest: &serde_json::Value| &blobs[&format!("blobs/{}", digest.as_str().unwrap().replace(':', "/"))];
    let manifest = read(blob(&read(&index)["manifests"][0]["digest"]));
    let config = blob(&manifest["config"]["digest"]);
    let layer = blob(&manifest["layers"][0]["digest"]);
    let saved =
        serde_json::json!([{ "Config": "abc.json", "RepoTags": [name], "Layers": ["two/layer.tar"] }]);

    let to = layout.with_extension("docker.tar");
    let mut archive = tar::Builder::new(File::create(&to).unwrap());
    let mut add = |path: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, content).unwrap();
    };
    add("abc.json", config);
    add("one/layer.tar", layer);
    add("one/VERSION", b"1.0");
    add("manifest.json", saved.to_string().as_bytes());
    let mut link = tar::Header::new_gnu();
    link.set_entry_type(tar::EntryType::Symlink);
    link.set_size(0);
    archive.append_link(&mut link, "two/layer.tar", "../one/layer.tar").unwrap();
    archive.finish().unwrap();
    to
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn archives_of_every_kind_become_images_that_run() {
    let containerd = Containerd::new();
    let images = images(&containerd);
    let layout = Archive::busybox().write(&containerd.folder().join("busybox.tar"));
    let docker = as_docker_saves(&layout, "busybox:docker");
    for (file, name) in [
        (layout.clone(), BUSYBOX),
        (gzip(&layout), BUSYBOX),
        (docker.clone(), "docker.io/library/busybox:docker"),
        (gzip(&docker), "docker.io/library/busybox:docker"),
    ] {
        assert!(is_empty(&containerd));
        let imported = import(&images, &file, None).await.unwrap();
        let names: Vec<_> = imported.iter().map(|image| image.name.to_string()).collect();
        assert_eq!(names, [name], "{}", file.display());
        collect(&containerd);
        assert_eq!(images.ensure(name).await.unwrap().chain_id, imported[0].chain_id);
        runs(&containerd, name);
        let listed = images.all().await.unwrap();
        assert!(listed.len() == 1 && listed[0].complete && listed[0].bytes > 500_000, "{listed:?}");
        assert_eq!(images.remove(name).await.unwrap().unwrap().to_string(), name);
        assert!(images.remove(name).await.unwrap().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn an_archive_with_existing_blobs_is_imported() {
    let containerd = Containerd::new();
    let images = images(&containerd);
    let layout = Archive::busybox().write(&containerd.folder().join("busybox.tar"));
    let docker = as_docker_saves(&layout, "busybox:docker");
    import(&images, &layout, None).await.unwrap();
    for _ in 0..2 {
        let imported = import(&images, &docker, None).await.unwrap();
        assert_eq!(imported[0].name.to_string(), "docker.io/library/busybox:docker");
    }
    runs(&containerd, "docker.io/library/busybox:docker");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn an_incomplete_archive_changes_nothing() {
    let containerd = Containerd::new();
    let images = images(&containerd);
    let good = Archive::busybox().write(&containerd.folder().join("busybox.tar"));
    let bytes = fs::read(&good).unwrap();
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    for (name, content, says) in [
        ("flipped", &flipped[..], "the archive is damaged: blobs/sha256/"),
        ("short", &bytes[..bytes.len() / 2], "the archive is damaged"),
        ("text", b"no archive at all", "is not a tar archive, or is damaged"),
        ("empty", &[0; 1024][..], "neither index.json nor manifest.json"),
        ("zstd", &[0x28, 0xb5, 0x2f, 0xfd, 0], "is not a tar archive, or is damaged"),
    ] {
        let file = containerd.folder().join(name);
        fs::write(&file, content).unwrap();
        let error = import(&images, &file, None).await.unwrap_err().to_string();
        assert!(error.contains(says), "{name}: {error}");
        assert!(is_empty(&containerd), "{name}");
    }
    let error = import(&images, Path::new("/nowhere.tar"), None).await.unwrap_err().to_string();
    assert!(error.contains("cannot read /nowhere.tar"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn an_image_can_be_given_another_name() {
    let containerd = Containerd::new();
    let images = images(&containerd);
    let file = Archive::busybox().write(&containerd.folder().join("busybox.tar"));
    let imported = import(&images, &file, Some("mine")).await.unwrap();
    assert_eq!(imported[0].name.to_string(), "docker.io/library/mine:latest");
    assert!(images.ensure("mine:latest").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn heartbeats_list_images_from_any_source() {
    let containerd = Containerd::new();
    let images = images(&containerd);
    let mut list = images.list();
    let token = CancellationToken::new();
    let keeper = tokio::spawn(images.clone().keep_list(token.clone()));
    let mut until = async |has: bool| {
        let told = list
            .wait_for(|list| !list.digest.is_empty() && list.names.iter().any(|name| name == BUSYBOX) == has);
        tokio::time::timeout(std::time::Duration::from_secs(30), told)
            .await
            .expect("in time")
            .unwrap()
            .clone()
    };
    until(false).await;
    containerd.import(&Archive::busybox().write(&containerd.folder().join("busybox.tar")));
    assert_eq!(until(true).await.names.len(), 2);
    containerd.ctr(&["images", "remove", BUSYBOX]);
    until(false).await;
    token.cancel();
    keeper.await.unwrap();
}
