//! Root images, built from real snapshots.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use tar::{EntryType, Header};

use super::*;

const TIME: u64 = 1_600_000_000;
/// `cap_net_raw=ep`.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_mtime(TIME);
    header.set_uid(70_000);
    header.set_gid(5);
    header
}

/// Layers that list no directory. There are more than fit into the options of a mount with absolute paths.
fn layers() -> Vec<Vec<u8>> {
    let mut first = tar::Builder::new(Vec::new());
    first.append_data(&mut header(EntryType::Regular, 0o4755, 2), "usr/bin/su", &b"su"[..]).unwrap();
    first.append_link(&mut header(EntryType::Link, 0o4755, 0), "sbin/su", "usr/bin/su").unwrap();
    first.append_link(&mut header(EntryType::Symlink, 0o777, 0), "bin", "/usr/bin").unwrap();
    first.append_data(&mut header(EntryType::Regular, 0o644, 0), "etc/removed", &b""[..]).unwrap();
    let names = ["security.capability", "user.a", "user.b", "user.c", "user.d", "user.e"];
    let names = names.map(|name| format!("SCHILY.xattr.{name}"));
    first.append_pax_extensions(names.iter().map(|name| (name.as_str(), &CAPABILITY[..]))).unwrap();
    first.append_data(&mut header(EntryType::Regular, 0o755, 4), "usr/bin/ping", &b"ping"[..]).unwrap();
    // Unpacking a link changes the owner of its file, which drops the capabilities.
    first.append_pax_extensions(names.iter().map(|name| (name.as_str(), &CAPABILITY[..]))).unwrap();
    first.append_link(&mut header(EntryType::Link, 0o755, 0), "sbin/ping", "usr/bin/ping").unwrap();
    let mut layers = vec![first.into_inner().unwrap(), tar(&[("etc/.wh.removed".to_owned(), Vec::new())])];
    layers.extend((0..50).map(|number| tar(&[(format!("usr/lib/{number}"), vec![number])])));
    layers
}

pub(super) fn archive(layers: Vec<Vec<u8>>) -> Vec<u8> {
    let mut blobs = Blobs::with_layers(layers);
    let manifest = blobs.0.pop().unwrap();
    let manifest = blobs.add("manifest.v1+json", manifest);
    blobs.index(&[manifest]);
    blobs.layout()
}

fn cached(data_dir: &Path) -> usize {
    fs::read_dir(data_dir.join("root-images")).unwrap().count()
}

#[test]
#[ignore = "needs root, containerd and mkfs.erofs"]
fn root_images_are_reproducible_and_keep_metadata() {
    // The test's mounts end with its namespace.
    test_networks::alone(async || {
        let mut built = Vec::new();
        for _ in 0..2 {
            let containerd = Containerd::new();
            let image = import(&containerd, &archive(layers())).await;
            let dir = tempfile::tempdir().unwrap();
            let roots = open(&containerd, Vec::new()).root_images(dir.path()).await.unwrap();
            assert!(roots.tool().starts_with("erofs-1."), "{}", roots.tool());
            let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
            let (first, second) = tokio::join!(roots.link("a", &image, &one), roots.link("b", &image, &two));
            let first = first.unwrap();
            assert_eq!(first, second.unwrap());
            assert_eq!(first, digest(&fs::read(&one).unwrap()));
            assert_eq!(fs::metadata(&one).unwrap().nlink(), 3, "both callers share one build");
            assert_eq!((cached(dir.path()), containerd.active_snapshots().len()), (1, 0));
            built.push((first, dir));
        }
        assert_eq!(built[0].0, built[1].0);
        // Saved memory moves between agents with either kind of store.
        let dir = tempfile::tempdir().unwrap();
        let (images, image) = local::import(dir.path(), "a", &archive(layers())).await;
        let roots = images.root_images(dir.path()).await.unwrap();
        assert_eq!(roots.link("a", &image.unwrap(), &dir.path().join("one")).await.unwrap(), built[0].0);

        let (image, root) = (built[0].1.path().join("one"), built[0].1.path().join("root"));
        fs::create_dir(&root).unwrap();
        assert!(
            Command::new("mount").args(["-o", "loop,ro"]).args([&image, &root]).status().unwrap().success()
        );
        let su = fs::metadata(root.join("usr/bin/su")).unwrap();
        assert_eq!((su.mode() & 0o7777, su.uid(), su.gid()), (0o4755, 70_000, 5));
        assert_eq!((su.mtime().unsigned_abs(), su.nlink()), (TIME, 2));
        assert_eq!(fs::metadata(root.join("usr")).unwrap().mtime().unsigned_abs(), TIME);
        assert_eq!(fs::read_link(root.join("bin")).unwrap(), Path::new("/usr/bin"));
        assert_eq!(fs::read_dir(root.join("etc")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(root.join("usr/lib")).unwrap().count(), 50);
        assert_eq!(fs::metadata(root.join("sbin/ping")).unwrap().nlink(), 2);
        let mut value = [0; 20];
        rustix::fs::getxattr(root.join("usr/bin/ping"), "security.capability", &mut value[..]).unwrap();
        assert_eq!(value, CAPABILITY);
        nix::mount::umount(&root).unwrap();
    });
}

#[test]
#[ignore = "needs root, containerd and mkfs.erofs"]
fn only_unused_root_images_are_evicted() {
    test_networks::alone(async || {
        let containerd = Containerd::new();
        let dir = tempfile::tempdir().unwrap();
        let mount = |options: &str, target: &Path| {
            let status =
                Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(target).status();
            assert!(status.unwrap().success());
        };
        // 256 MiB must stay free, so two images of 4 MiB fit.
        mount("size=266m", dir.path());
        let interrupted = dir.path().join("root-images/build-1/files");
        fs::create_dir_all(&interrupted).unwrap();
        mount("size=1m", &interrupted);
        let images = open(&containerd, Vec::new());
        let roots = images.root_images(dir.path()).await.unwrap();
        assert_eq!(cached(dir.path()), 0, "an interrupted build is removed");

        let link = async |name: &str| {
            let file = containerd.folder().join("image.tar");
            fs::write(&file, archive(vec![tar(&[(name.to_owned(), vec![1; 4 << 20])])])).unwrap();
            let imported = images.import(&file, Some(name), &Progress::default()).await.unwrap();
            roots.link("a", &imported[0], &dir.path().join(name)).await
        };
        link("a").await.unwrap();
        link("b").await.unwrap();
        let error = link("c").await.unwrap_err().to_string();
        assert!(error.contains("not enough disk space for the root image"), "{error}");
        fs::remove_file(dir.path().join("b")).unwrap();
        link("c").await.unwrap();
        assert_eq!((cached(dir.path()), fs::metadata(dir.path().join("a")).unwrap().nlink()), (2, 2));
        nix::mount::umount(dir.path()).unwrap();
    });
}
