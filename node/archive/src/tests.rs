use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use tar::{Builder, EntryType, Header};

use super::*;

fn packed(path: &Path) -> Vec<u8> {
    let mut stream = Vec::new();
    pack(path, &mut stream).unwrap();
    stream
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

/// A tree of everything that there is.
fn tree(root: &Path) {
    fs::create_dir_all(root.join("tree/closed/empty")).unwrap();
    fs::write(root.join("tree/script"), "#!/bin/sh\n").unwrap();
    fs::set_permissions(root.join("tree/script"), fs::Permissions::from_mode(0o4751)).unwrap();
    fs::write(root.join("tree/closed").join("n".repeat(200)), [0, 159, 146, 150]).unwrap();
    fs::hard_link(root.join("tree/script"), root.join("tree/again")).unwrap();
    symlink("../../etc", root.join("tree/outside")).unwrap();
    symlink("script", root.join("tree/link")).unwrap();
    fs::set_permissions(root.join("tree/closed"), fs::Permissions::from_mode(0o500)).unwrap();
}

fn check(tree: &Path) {
    assert_eq!(fs::read(tree.join("script")).unwrap(), b"#!/bin/sh\n");
    assert_eq!(mode(&tree.join("script")), 0o751, "without set-user-ID");
    assert_eq!(fs::read(tree.join("closed").join("n".repeat(200))).unwrap(), [0, 159, 146, 150]);
    assert_eq!(mode(&tree.join("closed")), 0o500);
    assert!(tree.join("closed/empty").is_dir());
    assert_eq!(fs::read_link(tree.join("outside")).unwrap(), Path::new("../../etc"));
    let inode = |name| fs::symlink_metadata(tree.join(name)).unwrap().ino();
    assert_eq!(inode("script"), inode("again"), "they are one file still");
}

#[test]
fn a_tree_comes_out_as_it_went_in_wherever_it_is_put() {
    let folder = tempfile::tempdir().unwrap();
    tree(folder.path());
    let stream = packed(&folder.path().join("tree"));
    let there = folder.path().join("there");
    fs::create_dir(&there).unwrap();
    for _ in 0..2 {
        // The second time over the first.
        unpack(&stream[..], Place::At(&there)).unwrap();
        check(&there.join("tree"));
    }
    unpack(&stream[..], Place::At(&folder.path().join("renamed"))).unwrap();
    check(&folder.path().join("renamed"));
    // Only root could move it as it is.
    let closed = packed(&folder.path().join("tree/closed"));
    unpack(&closed[..], Place::At(&there.join("shut"))).unwrap();
    assert_eq!(mode(&there.join("shut")), 0o500);
    let contents = packed(&folder.path().join("tree/."));
    unpack(&contents[..], Place::Into(&there)).unwrap();
    check(&there);
    unpack(&contents[..], Place::At(&there.join("anew"))).unwrap();
    check(&there.join("anew"));
    // However little is in it.
    fs::set_permissions(folder.path().join("tree/closed/empty"), fs::Permissions::from_mode(0o750)).unwrap();
    for (from, inside) in [("tree/closed/empty/.", 0), ("tree/closed/.", 2)] {
        let place = there.join(format!("with-{inside}"));
        unpack(&packed(&folder.path().join(from))[..], Place::At(&place)).unwrap();
        assert_eq!(fs::read_dir(&place).unwrap().count(), inside);
        assert_eq!(mode(&place), if inside == 0 { 0o750 } else { 0o500 });
    }
    let left: Vec<_> = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left.len(), 3, "nothing temporary is left: {left:?}");
}

#[test]
fn a_file_gets_the_name_that_it_is_given_and_a_named_link_is_followed() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), "new").unwrap();
    symlink("file", folder.path().join("link")).unwrap();
    let stream = packed(&folder.path().join("link"));
    let place = folder.path().join("other");
    fs::write(&place, "old").unwrap();
    unpack(&stream[..], Place::At(&place)).unwrap();
    assert_eq!(fs::read(&place).unwrap(), b"new");
    assert!(fs::symlink_metadata(&place).unwrap().is_file());
    for (place, missing) in [
        (Place::At(&folder.path().join("no/such")), "no directory"),
        (Place::At(&folder.path().join("no/")), "no directory"),
        (Place::Into(&folder.path().join("no")), "no directory"),
    ] {
        let error = unpack(&stream[..], place).unwrap_err().source.to_string();
        assert!(error.contains(missing), "{place:?}: {error}");
    }
    assert!(pack(&folder.path().join("none"), Vec::new()).unwrap_err().to_string().contains("none"));
}

#[test]
fn a_stream_that_ends_early_leaves_no_file_under_the_name() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), "a".repeat(5_000)).unwrap();
    let stream = packed(&folder.path().join("file"));
    let place = folder.path().join("place");
    // In the header, in the file, and where only the end is missing.
    for length in [0, 100, 600, 512 + 5_120] {
        let error = unpack(&stream[..length], Place::At(&place)).unwrap_err();
        assert!(!place.exists(), "{length}: {error}");
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    unpack(&stream[..], Place::At(&place)).unwrap();
}

fn entry(stream: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, link: &str, data: &str) {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_size(data.len() as u64);
    // As an attacker writes it: past all checks of the name.
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
    header.set_cksum();
    stream.append(&header, data.as_bytes()).unwrap();
}

#[test]
fn no_device_and_no_pipe_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), "content").unwrap();
    let stream = packed(&folder.path().join("file"));
    let socket = folder.path().join("socket");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    for special in [&socket, Path::new("/dev/stdout"), Path::new("/dev/null")] {
        let before = fs::symlink_metadata(special).unwrap().file_type();
        let refused = unpack(&stream[..], Place::At(special)).unwrap_err();
        assert!(refused.source.to_string().contains("device or a pipe"), "{refused}");
        assert_eq!(fs::symlink_metadata(special).unwrap().file_type(), before);
    }
}

#[test]
fn a_file_that_broke_off_is_not_left_in_a_directory() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), "a".repeat(5_000)).unwrap();
    let stream = packed(&folder.path().join("file"));
    let to = tempfile::tempdir().unwrap();
    unpack(&stream[..2_000], Place::Into(to.path())).unwrap_err();
    assert_eq!(fs::read_dir(to.path()).unwrap().count(), 0);
}

#[test]
fn no_path_and_no_link_leads_out() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    let inside = folder.path().join("inside");
    let outside = secret.to_str().unwrap();
    let attacks: [&[(EntryType, &str, &str)]; 6] = [
        &[(EntryType::Regular, "../secret", "")],
        &[(EntryType::Symlink, "way", ".."), (EntryType::Regular, "way/secret", "")],
        &[(EntryType::Symlink, "way", ".."), (EntryType::Link, "way/secret", "file")],
        &[(EntryType::Symlink, "way", ".."), (EntryType::Directory, "way/new", "")],
        &[(EntryType::Link, "file", "../secret"), (EntryType::Regular, "file", "")],
        &[(EntryType::Link, "file", outside)],
    ];
    for attack in attacks {
        fs::create_dir(&inside).unwrap();
        fs::write(&secret, "mine").unwrap();
        let mut stream = Builder::new(Vec::new());
        for (kind, name, link) in attack {
            entry(&mut stream, *kind, name, link, if *kind == EntryType::Regular { "evil" } else { "" });
        }
        let stream = stream.into_inner().unwrap();
        let error = unpack(&stream[..], Place::Into(&inside)).unwrap_err();
        assert_eq!(fs::read(&secret).unwrap(), b"mine", "{attack:?}: {error}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2, "{attack:?}");
        fs::remove_dir_all(&inside).unwrap();
    }
    // A link that was there is replaced, not followed. An absolute path is one from the directory.
    fs::create_dir(&inside).unwrap();
    symlink(&secret, inside.join("file")).unwrap();
    let mut stream = Builder::new(Vec::new());
    entry(&mut stream, EntryType::Regular, "/file", "", "new");
    unpack(&stream.into_inner().unwrap()[..], Place::Into(&inside)).unwrap();
    assert_eq!(fs::read(&secret).unwrap(), b"mine");
    let mut written = String::new();
    fs::File::open(inside.join("file")).unwrap().read_to_string(&mut written).unwrap();
    assert_eq!(written, "new");
}

/// Recomputes the checksum of every block that looks like a header, so that a changed header is read.
fn with_valid_checksums(stream: &[u8]) -> Vec<u8> {
    let mut stream = stream.to_vec();
    for block in stream.chunks_exact_mut(512).filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    stream
}

#[test]
fn fuzz_tar_streams() {
    let source = tempfile::tempdir().unwrap();
    fs::create_dir_all(source.path().join("tree/sub")).unwrap();
    fs::write(source.path().join("tree/sub").join("n".repeat(120)), "text").unwrap();
    fs::write(source.path().join("tree/file"), "text").unwrap();
    fs::hard_link(source.path().join("tree/file"), source.path().join("tree/again")).unwrap();
    symlink("../../beside", source.path().join("tree/sun")).unwrap();
    let samples = ["tree", "tree/file"].map(|path| packed(&source.path().join(path)));
    test_fuzz::fuzz!("tar streams", samples, |bytes: &[u8]| {
        let root = tempfile::tempdir().unwrap();
        let [inside, beside] = ["inside", "beside"].map(|name| root.path().join(name));
        fs::create_dir(&inside).unwrap();
        fs::create_dir(&beside).unwrap();
        let unpacked = unpack(&with_valid_checksums(bytes)[..], Place::Into(&inside)).is_ok();
        let entries = [root.path(), &beside].map(|directory| fs::read_dir(directory).unwrap().count());
        assert_eq!(entries, [2, 0], "something was written outside the destination");
        unpacked
    });
}
