use tar::EntryType::{Block, Char, Directory as Dir, GNULongName, Link, Regular, Symlink};

use super::*;

/// A tar stream of entries with a type, a path, and content or a link's target. Paths are not validated.
fn tar(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, path, data) in entries {
        let mut header = tar::Header::new_gnu();
        let (link, content) = if matches!(kind, Link | Symlink) { (*data, "") } else { ("", *data) };
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_link_name_literal(link).unwrap();
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o4750);
        header.set_mtime(1_000);
        header.set_uid(nix::unistd::geteuid().as_raw().into());
        header.set_gid(nix::unistd::getegid().as_raw().into());
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn apply_to(root: &Path, tar: &[u8]) -> Result<u64, String> {
    let limits = Limits { content: Content::Layer, bytes: 1 << 20, check: &|_| Ok(()) };
    let applied = apply(&mut &*tar, &File::open(root).unwrap(), IdMap::Identity, &limits);
    applied.map_err(|error| io::Error::from(error).to_string())
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_layer_changes_nothing_outside_its_root() {
    let outer = tempfile::tempdir().unwrap();
    let (root, victim) = (outer.path().join("root"), outer.path().join("victim"));
    fs::write(&victim, "safe").unwrap();
    let (outside, absolute) = (outer.path().to_str().unwrap(), victim.to_str().unwrap());
    let state =
        || fs::metadata(&victim).map(|file| (file.mode(), file.nlink(), file.mtime(), file.len())).unwrap();
    let before = state();
    let layers: [&[_]; 12] = [
        &[(Regular, "../victim", "x")],
        &[(Regular, absolute, "x")],
        &[(Symlink, "a", outside), (Regular, "a/victim", "x"), (Regular, "a/new", "x")],
        &[(Symlink, "a", ".."), (Regular, "a/victim", "x")],
        &[(Symlink, "a", absolute), (Regular, "a", "x")],
        &[(Symlink, "a", absolute), (Dir, "a", "")],
        &[(Symlink, "a", absolute), (Link, "b", "a")],
        &[(Link, "a", "../victim")],
        &[(Symlink, "a", outside), (Link, "b", "a/victim")],
        &[(Symlink, "a", outside), (Regular, "a/.wh.victim", "")],
        &[(Symlink, "a", ".."), (Regular, "a/.wh..wh..opq", "")],
        &[(Regular, ".wh...", "")],
    ];
    for layer in layers {
        fs::create_dir(&root).unwrap();
        let result = apply_to(&root, &tar(layer));
        assert_eq!(names(outer.path()), ["root", "victim"], "{layer:?}: {result:?}");
        assert_eq!(state(), before, "{layer:?}: {result:?}");
        fs::remove_dir_all(&root).unwrap();
    }
}

#[test]
fn a_layer_builds_on_the_one_below() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let lower = [
        (Dir, "usr", ""),
        (Symlink, "lib", "/usr"),
        (Regular, "usr/a", "a"),
        (Regular, "gone", ""),
        (Dir, "d", ""),
        (Regular, "d/old", ""),
    ];
    apply_to(root, &tar(&lower)).unwrap();
    let upper = [
        (Link, "lib/b", "usr/a"),
        (Regular, ".wh.gone", ""),
        (Regular, "d/new", ""),
        (Regular, "d/.wh..wh..opq", ""),
        (Char, "null", ""),
        (Block, "disk", ""),
        (Link, "same-disk", "disk"),
    ];
    apply_to(root, &tar(&upper)).unwrap();
    assert_eq!(names(root), ["d", "lib", "usr"]);
    assert_eq!(names(&root.join("d")), ["new"]);
    let (file, directory) =
        (fs::metadata(root.join("usr/b")).unwrap(), fs::metadata(root.join("usr")).unwrap());
    assert_eq!(
        (file.nlink(), file.mode() & 0o7777, file.mtime(), directory.mtime()),
        (2, 0o4750, 1_000, 1_000)
    );
}

#[test]
fn oversized_content_headers_and_padding_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let large = "0".repeat(2 << 20);
    for (layer, expected) in [
        (tar(&[(Regular, "a", &large)]), "entry /a: it expands beyond 1 MiB"),
        (tar(&vec![(Regular, "a", ""); 300]), "expands beyond 1 MiB"),
        (vec![0; 2 << 20], "expands beyond 1 MiB"),
        (tar(&[(GNULongName, "a", &large), (Regular, "a", "")]), "headers of an entry exceed 1 MiB"),
    ] {
        let error = apply_to(root.path(), &layer).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn line_breaks_in_extended_headers_and_missing_padding_are_accepted() {
    let root = tempfile::tempdir().unwrap();
    let mut layer = tar(&[
        (Regular, "a", "x"),
        (EntryType::XHeader, "pax", "15 comment=a\nb\n13 mtime=7.5\n"),
        (Regular, "b", "end"),
    ]);
    layer.truncate(5 * 512 + 3);
    apply_to(root.path(), &layer).unwrap();
    let file = fs::metadata(root.path().join("b")).unwrap();
    assert_eq!((file.len(), file.mtime(), file.mtime_nsec()), (3, 7, 500_000_000));
    assert!(apply_to(root.path(), &layer[..layer.len() - 1]).is_err(), "the content is incomplete");
}

#[test]
fn the_disk_is_checked_before_a_link_can_copy_a_file() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("lower")).unwrap();
    File::create(root.path().join("lower/f")).unwrap().set_len(1 << 30).unwrap();
    let layer = tar(&[(Dir, "a", ""), (Regular, "a/f", ""), (Symlink, "a", "lower"), (Link, "b", "a/f")]);
    let limits = Limits {
        content: Content::Layer,
        bytes: 1 << 20,
        check: &|bytes| if bytes < 1 << 30 { Ok(()) } else { Err(ErrorKind::StorageFull.into()) },
    };
    let ApplyError { error, .. } =
        apply(&mut &*layer, &File::open(&root).unwrap(), IdMap::Identity, &limits).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

#[test]
fn fuzz_layers() {
    let layers: [&[_]; 5] = [
        &[(Dir, "d", ""), (Regular, "d/a", "text"), (Link, "b", "d/a"), (Regular, "d/.wh..wh..opq", "")],
        &[(Symlink, "a", ".."), (Regular, "a/victim", "x"), (Regular, "a/.wh.victim", "")],
        &[(EntryType::XHeader, "x", "13 mtime=1.5\n27 SCHILY.xattr.user.a=b\nc\n"), (Regular, "a", "x")],
        &[(GNULongName, "x", "../victim"), (Regular, "a", "x")],
        &[(Char, "null", ""), (Link, "a", "null")],
    ];
    let outer = tempfile::tempdir().unwrap();
    let victim = outer.path().join("victim");
    fs::write(&victim, "safe").unwrap();
    test_fuzz::fuzz!("layers", layers.map(tar), |bytes: &[u8]| {
        let root = tempfile::tempdir_in(&outer).unwrap();
        let before = names(outer.path());
        let applied = apply_to(root.path(), &test_fuzz::with_tar_checksums(bytes));
        assert_eq!((names(outer.path()), fs::read(&victim).unwrap()), (before, b"safe".to_vec()));
        applied.is_ok()
    });
}

#[test]
fn sparse_files_of_every_pax_version_are_expanded_within_the_limit() {
    let (source, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, name) = (source.path().join("holes"), "holes");
    let file = File::create(&path).unwrap();
    for offset in [100_000, 300_000] {
        std::os::unix::fs::FileExt::write_all_at(&file, b"data", offset).unwrap();
    }
    for version in ["0.0", "0.1", "1.0"] {
        let pack = |size| {
            file.set_len(size).unwrap();
            let mut tar = std::process::Command::new("tar");
            tar.args(["-c", "--posix", "--sparse-version", version, name])
                .current_dir(&source)
                .output()
                .unwrap()
                .stdout
        };
        assert!(apply_to(root.path(), &pack(1 << 30)).unwrap_err().contains("expands beyond"));
        apply_to(root.path(), &pack(500_000)).unwrap();
        assert_eq!(names(root.path()), [name]);
        assert!(fs::read(root.path().join(name)).unwrap() == fs::read(&path).unwrap(), "{version}");
    }
}

#[test]
fn nested_data_stays_in_its_directory_and_has_no_real_devices() {
    let outer = tempfile::tempdir().unwrap();
    let root = outer.path().join("root");
    fs::create_dir(&root).unwrap();
    let limits = Limits { content: Content::Nested, bytes: 1 << 20, check: &|_| Ok(()) };
    let unpack = |tar: &[u8]| apply(&mut &*tar, &File::open(&root).unwrap(), IdMap::Identity, &limits);
    unpack(&tar(&[(Regular, "../outside", "x")])).unwrap_err();
    unpack(&tar(&[(Symlink, "up", ".."), (Regular, "up/.wh.up", ""), (Block, "disk", "")])).unwrap();
    let mut device = tar::Header::from_byte_slice(&tar(&[(Char, "null", "")])[..512]).clone();
    device.set_device_major(1).unwrap();
    device.set_device_minor(3).unwrap();
    device.set_cksum();
    unpack(device.as_bytes()).unwrap();
    assert_eq!(fs::metadata(root.join("null")).unwrap().rdev(), 0);
    assert_eq!(names(&root), [".wh.up", "null", "up"]);
    assert_eq!(names(outer.path()), ["root"]);
}
