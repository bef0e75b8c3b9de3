//! Pulls from scripted registries, and imports, into a real containerd.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use oci_spec::image::Arch;
use sandkeeper_image_format::manifest::digest;
use serde_json::{Value, json};
use test_containerd::Containerd;

use super::*;
use test_containerd::mock::{Mock, Reply};

mod local;
mod root;

fn tar(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, &content[..]).unwrap();
    }
    archive.into_inner().unwrap()
}

/// The blobs of a repository, in the order in which they were added.
#[derive(Clone, Default)]
struct Blobs(Vec<Vec<u8>>);

impl Blobs {
    fn add(&mut self, kind: &str, bytes: Vec<u8>) -> Value {
        let kind = format!("application/vnd.oci.image.{kind}");
        let descriptor = json!({"mediaType": kind, "digest": digest(&bytes), "size": bytes.len()});
        self.0.push(bytes);
        descriptor
    }

    /// Adds the layer, configuration and manifest of an image whose author is `mark`.
    fn image(&mut self, mark: &str, arch: &str) -> Value {
        let layer = tar(&[("mark".to_owned(), mark.into())]);
        let rootfs = json!({"type": "layers", "diff_ids": [digest(&layer)]});
        let config = json!({"os": "linux", "architecture": arch, "author": mark, "rootfs": rootfs});
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&layer).unwrap();
        let layer = self.add("layer.v1.tar+gzip", packed.finish().unwrap());
        let config = self.add("config.v1+json", config.to_string().into());
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
        let mut entry = self.add("manifest.v1+json", manifest.to_string().into());
        entry["platform"] = json!({"os": "linux", "architecture": arch});
        entry
    }

    fn index(&mut self, entries: &[Value]) -> Value {
        self.add("index.v1+json", json!({"schemaVersion": 2, "manifests": entries}).to_string().into())
    }

    /// One image for this machine.
    fn of(mark: &str) -> Self {
        let mut blobs = Self::default();
        blobs.image(mark, &host());
        blobs
    }

    /// One image for this machine, with these uncompressed layers.
    fn with_layers(layers: Vec<Vec<u8>>) -> Self {
        let mut blobs = Self::default();
        let diff_ids: Vec<_> = layers.iter().map(|tar| digest(tar)).collect();
        let config = json!({"os": "linux", "architecture": host(), "rootfs": {"type": "layers", "diff_ids": diff_ids}});
        let layers: Vec<_> = layers.into_iter().map(|layer| blobs.add("layer.v1.tar", layer)).collect();
        let config = blobs.add("config.v1+json", config.to_string().into());
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        blobs.add("manifest.v1+json", manifest.to_string().into());
        blobs
    }

    /// A registry in which every tag names the last blob.
    async fn serve(self) -> Mock {
        Mock::start(move |seen| {
            let mut blobs = self.0.iter().rev();
            let found =
                blobs.find(|blob| !seen.line.contains("sha256:") || seen.line.contains(&digest(blob)));
            found.map_or_else(|| Reply::new(404, ""), |blob| Reply::new(200, blob.clone()))
        })
        .await
    }

    /// An OCI layout whose `index.json` is the last blob.
    fn layout(&self) -> Vec<u8> {
        let file = |blob: &Vec<u8>| (format!("blobs/{}", digest(blob).replace(':', "/")), blob.clone());
        let index = ("index.json".to_owned(), self.0.last().unwrap().clone());
        tar(&self.0.iter().map(file).chain([index]).collect::<Vec<_>>())
    }
}

fn host() -> String {
    Arch::default().to_string()
}

fn open(containerd: &Containerd, mirrors: Vec<Mirror>) -> Images {
    let credentials = containerd.folder().join("config.json");
    std::fs::write(&credentials, "").unwrap();
    let registries = RegistryConfig { credentials: Some(credentials), mirrors, ..RegistryConfig::default() };
    Images::at(&containerd.address(), ImagesConfig { registries, ..ImagesConfig::default() }).unwrap()
}

/// The number of images in [`pull_images_with_a_common_layer`].
const SIBLINGS: usize = 4;

/// Pulls images at once, each for another namespace. Each adds one layer to a base that is slow to unpack.
async fn pull_images_with_a_common_layer(images: &Images) {
    let base = tar(&(0..2000).map(|number| (format!("file-{number}"), Vec::new())).collect::<Vec<_>>());
    let mut registries = Vec::new();
    for number in 0..SIBLINGS {
        let layers = vec![base.clone(), tar(&[(format!("top-{number}"), Vec::new())])];
        registries.push(Blobs::with_layers(layers).serve().await);
    }
    let pull = async |registry: &Mock| {
        images.ensure_for(&registry.host, &format!("{}/app:1", registry.host)).await.unwrap();
    };
    futures::future::join_all(registries.iter().map(pull)).await;
}

fn mark(image: &Image) -> &str {
    image.config.author().as_deref().unwrap()
}

async fn import(containerd: &Containerd, archive: &[u8]) -> Arc<Image> {
    let file = containerd.folder().join("image.tar");
    std::fs::write(&file, archive).unwrap();
    let images = open(containerd, Vec::new());
    images.import(&file, Some("localhost:1/imported"), &Progress::default()).await.unwrap().remove(0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_pull_leaves_the_configured_reserve_free() {
    let (containerd, name) = (Containerd::new(), ImageName::parse("localhost:1/a").unwrap());
    for (percent, fits) in [(0, true), (100, false)] {
        let client = Client::new(&containerd.address(), NAMESPACE).unwrap();
        let images =
            Images::of_agent(client, ImagesConfig::default(), IdMap::Identity, Reserve::Percent(percent));
        match images.0.reserve_space(&name, 1, Urgency::Needed).await {
            Ok(_) => assert!(fits),
            Err(error) => assert!(!fits && error.to_string().contains("--disk-reserve"), "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn concurrent_pulls_make_containerd_unpack_a_common_layer_once() {
    let containerd = Containerd::new();
    let images = open(&containerd, Vec::new());
    pull_images_with_a_common_layer(&images).await;

    // containerd numbers its snapshots, also those that are discarded.
    let snapshots = images.0.store.directory().await.unwrap().unwrap().join("snapshots");
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str().unwrap().parse::<usize>().unwrap();
    let highest = std::fs::read_dir(snapshots).unwrap().map(|entry| number(entry.unwrap())).max();
    assert_eq!(highest, Some(1 + SIBLINGS));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_writer_succeeds_if_another_commits_its_blob_first() {
    let containerd = Containerd::new();
    let images = open(&containerd, Vec::new());
    let Leased { store, lease: _lease } = images.0.store.leased(SignedDuration::from_mins(5)).await.unwrap();
    let expected = store::Expected { digest: digest(b"abc"), size: 3 };
    let writer = async |reference| match store.writer(reference, expected.clone()).await.unwrap() {
        store::Opened::Writer(writer) => writer,
        _ => panic!("{reference} cannot write"),
    };
    let mut slow = writer("slow").await;
    let mut fast = writer("fast").await;
    fast.write(b"abc").await.unwrap();
    fast.commit().await.unwrap();

    for piece in [b"a", b"b", b"c"] {
        slow.write(piece).await.unwrap();
        slow.flush().await.unwrap();
    }
    assert_eq!(slow.offset(), 3);
    assert_eq!(slow.commit().await.unwrap(), store::Committed::As(expected.digest));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn mirrors_are_tried_in_order_before_the_origin() {
    let containerd = Containerd::new();
    let origin = Blobs::of("origin").serve().await;
    let good = Blobs::of("mirror").serve().await;
    let without_layer = Blobs(Blobs::of("incomplete").0.split_off(1)).serve().await;
    let busy = Mock::start(|_| Reply::new(429, "").with("retry-after", "3600")).await;
    let portal = Mock::start(|_| Reply::new(200, "<html>")).await;
    let pull = async |origin: &Mock, mirrors: &[&Mock]| {
        let mirrors =
            mirrors.iter().map(|mirror| format!("{}={}", origin.host, mirror.host).parse().unwrap());
        open(&containerd, mirrors.collect())
            .pull(&format!("{}/app:1", origin.host), &Progress::default())
            .await
    };

    let image = pull(&origin, &[&busy, &good]).await.unwrap();
    assert_eq!((mark(&image), image.name.registry()), ("mirror", &*origin.host));
    assert!(origin.seen().is_empty());
    assert_eq!(mark(&pull(&origin, &[&without_layer, &portal]).await.unwrap()), "origin");

    let error = pull(&Blobs::default().serve().await, &[&busy]).await.unwrap_err().to_string();
    assert!(error.contains("has no image") && error.contains(&format!("mirror {}", busy.host)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn nested_indexes_are_pulled_and_imported() {
    let containerd = Containerd::new();
    let nested = |mark: &str| {
        let mut blobs = Blobs::default();
        let (foreign, native) = (blobs.image("foreign", "s390x"), blobs.image(mark, &host()));
        let inner = [blobs.index(&[foreign]), blobs.index(&[native])];
        let outer = blobs.index(&inner);
        blobs.index(&[outer]);
        blobs
    };
    let registry = nested("pulled").serve().await;
    let name = format!("{}/app:1", registry.host);
    assert_eq!(mark(&open(&containerd, Vec::new()).ensure(&name).await.unwrap()), "pulled");
    assert_eq!(mark(&*import(&containerd, &nested("imported").layout()).await), "imported");

    // A synchronous deletion runs the garbage collector.
    containerd.ctr(&["leases", "create", "--id", "collect"]);
    containerd.ctr(&["leases", "delete", "--sync", "collect"]);
    let listed = open(&containerd, Vec::new()).all().await.unwrap();
    assert!(listed.len() == 2 && listed.iter().all(|image| image.complete), "{listed:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn archives_of_other_builders_are_imported() {
    let containerd = Containerd::new();
    let mut platforms = Blobs::default();
    let entries = [platforms.image("native", &host()), platforms.image("foreign", "s390x")];
    platforms.index(&entries);
    assert_eq!(mark(&*import(&containerd, &platforms.layout()).await), "native");

    // Bazel adds an extension to the digest. In the second archive, containerd already has the layer.
    let Blobs(blobs) = Blobs::of("bazel");
    let mut digests = Vec::new();
    for extension in [".tar.gz", ""] {
        let path = |blob: &[u8]| format!("blobs/{}", digest(blob).replace(':', "/"));
        let (layer, config) = (path(&blobs[0]) + extension, path(&blobs[1]));
        let listing = json!([{"Config": config, "Layers": [layer]}]).to_string().into();
        let files =
            [(layer, blobs[0].clone()), (config, blobs[1].clone()), ("manifest.json".into(), listing)];
        let image = import(&containerd, &tar(&files)).await;
        assert_eq!(mark(&image), "bazel");
        digests.push(image.digest.clone());
    }
    assert_eq!(digests[0], digests[1]);
}
