//! The agent's own store.

use std::fs;
use std::mem::MaybeUninit;
use std::process::Command;

use rustix::fs::inotify;
use sandkeeper_agent_base::causes::with_causes;

use super::root::archive;
use super::*;

pub(super) async fn import(dir: &Path, name: &str, archive: &[u8]) -> (Images, Result<Arc<Image>, String>) {
    let (images, file) = (open(dir), tempfile::NamedTempFile::new().unwrap());
    fs::write(&file, archive).unwrap();
    let imported = images.import(file.path(), Some(name), &Progress::default()).await;
    (images, imported.map(|mut images| images.remove(0)).map_err(|error| with_causes(&error)))
}

fn open(dir: &Path) -> Images {
    let registries = RegistryConfig { credentials: Some("/dev/null".into()), ..RegistryConfig::default() };
    Images::in_data_dir(dir, ImagesConfig { registries, ..ImagesConfig::default() })
}

/// The numbers of layers, blobs, and unfinished entries.
fn counts(dir: &Path) -> [usize; 3] {
    let count = |kind| fs::read_dir(dir.join(DIRECTORY).join(kind)).unwrap().count();
    [count("layers"), count("blobs"), count("partial") + count("tmp")]
}

fn layer(path: &str) -> Vec<u8> {
    tar(&[(path.to_owned(), Vec::new())])
}

/// An image with one zstd layer, whose configuration expects the tar stream `expected`.
fn packed(layer: &[u8], expected: &[u8]) -> Blobs {
    let mut blobs = Blobs::default();
    let config = json!({"os": "linux", "architecture": host(), "rootfs": {"type": "layers", "diff_ids": [digest(expected)]}});
    let layer = blobs.add("layer.v1.tar+zstd", zstd::encode_all(layer, 1).unwrap());
    let config = blobs.add("config.v1+json", config.to_string().into());
    blobs.add(
        "manifest.v1+json",
        json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string().into(),
    );
    blobs
}

#[tokio::test]
#[ignore = "needs root"]
async fn shared_layers_stay_until_their_last_image_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = [".wh.base", "two"].map(|top| archive(vec![layer("base"), layer(top)]));
    // Each import has its own handle, as a separate process would.
    let ((images, one), (_, two)) =
        tokio::join!(import(dir.path(), "one", &one), import(dir.path(), "two", &two));
    assert_eq!(counts(dir.path()), [3, 7, 0]);
    for (image, expected) in [(one, 0), (two, 2)] {
        let (image, scratch) = (image.unwrap(), tempfile::tempdir().unwrap());
        let layers = images.layers(&image).await.unwrap().unwrap();
        images.remove(&image.name.to_string()).await.unwrap().unwrap();
        let root = layers.scratch_overlay(scratch.path()).unwrap().open_detached().unwrap();
        assert_eq!(rustix::fs::Dir::read_from(&root).unwrap().count() - 2, expected);
    }
    images.sweep().await.unwrap();
    assert_eq!(counts(dir.path()), [0, 0, 0]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_pulls_unpack_a_common_layer_once() {
    let dir = tempfile::tempdir().unwrap();
    let images = open(dir.path());
    images.sweep().await.unwrap();
    // Each unpack creates one directory there, named by a UUID. The claims on layers have other names.
    let events = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&events, dir.path().join(DIRECTORY).join("tmp"), inotify::WatchFlags::CREATE).unwrap();

    pull_images_with_a_common_layer(&images).await;

    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(&events, &mut buffer);
    let is_unpack = |name: &std::ffi::CStr| uuid::Uuid::try_parse_ascii(name.to_bytes()).is_ok();
    let events = std::iter::from_fn(|| Some(reader.next().ok()?.file_name().is_some_and(is_unpack)));
    let unpacks = events.filter(|is_unpack| *is_unpack).count();
    assert_eq!(unpacks, 1 + SIBLINGS);
    assert_eq!(counts(dir.path())[0], 1 + SIBLINGS);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_layer_cannot_take_the_name_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let registry = packed(&layer("forged"), &layer("genuine")).serve().await;
    let error = open(dir.path()).ensure(&format!("{}/app:1", registry.host)).await.unwrap_err().to_string();
    assert!(error.contains("but the image configuration expects"), "{error}");
    assert_eq!(counts(dir.path()), [0, 0, 0]);
}

#[test]
#[ignore = "needs root"]
fn a_bomb_cannot_fill_the_disk_and_unused_images_make_room() {
    test_networks::alone(async || {
        // 256 MiB must stay free.
        let dir = tempfile::tempdir().unwrap();
        assert!(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=276m", "tmpfs"])
                .arg(dir.path())
                .status()
                .unwrap()
                .success()
        );
        let images = open(dir.path());
        let pull = async |content: Vec<u8>| {
            let layer = tar(&[("file".to_owned(), content)]);
            let registry = packed(&layer, &layer).serve().await;
            images.ensure(&format!("{}/app:1", registry.host)).await.map_err(|error| with_causes(&*error))
        };
        let error = pull(vec![0; 40 << 20]).await.unwrap_err();
        assert!(error.contains("would leave less than 256 MiB"), "{error}");
        assert_eq!(counts(dir.path()), [0, 0, 0]);

        let noise = || (0..3 << 16).flat_map(|_| rand::random::<u128>().to_le_bytes()).collect();
        let used = pull(noise()).await.unwrap();
        let layers = images.layers(&used).await.unwrap();
        pull(noise()).await.unwrap();
        let newest = pull(noise()).await.unwrap();
        let mut expected = [used.name.to_string(), newest.name.to_string()];
        expected.sort();
        assert_eq!(
            images.all().await.unwrap().into_iter().map(|image| image.name).collect::<Vec<_>>(),
            expected
        );
        drop(layers);
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).unwrap();
    });
}
