mod atomicity;

use std::error::Error as _;
use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use tar::{Builder, EntryType, Header};

use super::*;

fn packed(path: &Path) -> Vec<u8> {
    let mut stream = Vec::new();
    pack(path, &mut stream).unwrap();
    stream
}

fn reason(result: Result<(), ArchiveError>) -> String {
    result.unwrap_err().source().unwrap().to_string()
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

/// Creates a tree with every kind of entry.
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
fn a_tree_round_trips_to_any_destination() {
    let folder = tempfile::tempdir().unwrap();
    tree(folder.path());
    let stream = packed(&folder.path().join("tree"));
    let there = folder.path().join("there");
    fs::create_dir(&there).unwrap();
    for _ in 0..2 {
        // The second extraction overwrites the first.
        unpack(&stream[..], Place::At(&there)).unwrap();
        check(&there.join("tree"));
    }
    unpack(&stream[..], Place::At(&folder.path().join("renamed"))).unwrap();
    check(&folder.path().join("renamed"));
    // Only root could move a read-only directory.
    let closed = packed(&folder.path().join("tree/closed"));
    unpack(&closed[..], Place::At(&there.join("shut"))).unwrap();
    assert_eq!(mode(&there.join("shut")), 0o500);
    let contents = packed(&folder.path().join("tree/."));
    unpack(&contents[..], Place::Into(&there)).unwrap();
    check(&there);
    unpack(&contents[..], Place::At(&there.join("anew"))).unwrap();
    check(&there.join("anew"));
    // The mode is kept even for an empty directory.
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
        let error = reason(unpack(&stream[..], place));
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
    // Truncate in the header, in the file, and before the end marker.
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
    // Write the name directly, bypassing all checks as an attacker would.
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
        let refused = reason(unpack(&stream[..], Place::At(special)));
        assert!(refused.contains("device or a pipe"), "{refused}");
        assert_eq!(fs::symlink_metadata(special).unwrap().file_type(), before);
    }
}

#[test]
fn unusual_names_link_targets_and_holes_are_kept() {
    let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let names = [1, 99, 100, 101, 255].map(|length| OsStr::from_bytes(&[0xff; 255][..length]));
    let targets = ["a//b/./c/".to_owned(), "../x//".repeat(100)];
    for name in &names[..4] {
        fs::write(from.path().join(name), name.as_bytes()).unwrap();
    }
    for (index, target) in targets.iter().enumerate() {
        symlink(target, from.path().join(index.to_string())).unwrap();
    }
    let sparse = fs::File::create(from.path().join(names[4])).unwrap();
    sparse.set_len(1 << 32).unwrap();
    sparse.write_all_at(b"middle", 1 << 31).unwrap();
    for index in 1..40 {
        sparse.write_all_at(b"more", index << 20).unwrap();
    }
    sparse.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000)).unwrap();
    fs::hard_link(from.path().join(names[3]), from.path().join(names[0]).with_extension("again")).unwrap();
    let stream = packed(&from.path().join("."));
    assert!(stream.len() < 1 << 22, "holes are not sent");
    unpack(&stream[..], Place::Into(to.path())).unwrap();
    for name in &names[..4] {
        assert_eq!(fs::read(to.path().join(name)).unwrap(), name.as_bytes());
    }
    assert_eq!(fs::metadata(to.path().join(names[3])).unwrap().nlink(), 2);
    for (index, target) in targets.iter().enumerate() {
        assert_eq!(fs::read_link(to.path().join(index.to_string())).unwrap().as_os_str(), target.as_str());
    }
    let sparse = fs::File::open(to.path().join(names[4])).unwrap();
    let (found, mut middle) = (sparse.metadata().unwrap(), [0; 6]);
    sparse.read_exact_at(&mut middle, 1 << 31).unwrap();
    assert_eq!((found.len(), found.mtime(), &middle), (1 << 32, 1_000, b"middle"));
    sparse.read_exact_at(&mut middle, 39 << 20).unwrap();
    assert_eq!(&middle, b"more\0\0");
    assert!(found.blocks() < 1 << 13);
}

#[test]
fn an_existing_link_is_followed_only_on_request_and_inside_the_destination() {
    let [from, to, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    fs::create_dir(from.path().join("lib")).unwrap();
    fs::write(from.path().join("lib/a"), "a").unwrap();
    let stream = packed(&from.path().join("."));
    fs::create_dir_all(to.path().join("usr/lib")).unwrap();
    symlink("usr/lib", to.path().join("lib")).unwrap();
    let refused = reason(unpack_with(&stream[..], Place::Into(to.path()), &UnpackOptions::default()));
    assert!(refused.contains("is a symbolic link") && !to.path().join("lib/a").exists(), "{refused}");
    unpack(&stream[..], Place::Into(to.path())).unwrap();
    assert!(to.path().join("usr/lib/a").exists() && to.path().join("lib").is_symlink());
    fs::remove_file(to.path().join("lib")).unwrap();
    symlink(outside.path(), to.path().join("lib")).unwrap();
    assert!(reason(unpack(&stream[..], Place::Into(to.path()))).contains("leaves the destination"));
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}

#[test]
fn unrequested_entries_and_oversized_headers_are_rejected() {
    let to = tempfile::tempdir().unwrap();
    let mut stream = Builder::new(Vec::new());
    entry(&mut stream, EntryType::Regular, "report", "", "wanted");
    entry(&mut stream, EntryType::Regular, ".profile", "", "unwanted");
    let options = UnpackOptions { only: Some("report".into()), ..UnpackOptions::default() };
    let refused = reason(unpack_with(&stream.into_inner().unwrap()[..], Place::Into(to.path()), &options));
    assert!(refused.contains("not one of the requested files"), "{refused}");
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::GNULongName);
    header.set_size(1 << 40);
    header.set_cksum();
    let endless = header.as_bytes().chain(std::io::repeat(b'n'));
    assert!(reason(unpack(endless, Place::Into(to.path()))).contains("too large"));
    assert_eq!(fs::read_dir(to.path()).unwrap().count(), 0);
}

#[test]
fn paths_and_links_cannot_escape_the_destination() {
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
    // An existing link is replaced, not followed. An absolute path is relative to the destination.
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
        let unpacked = unpack(&test_fuzz::with_tar_checksums(bytes)[..], Place::Into(&inside)).is_ok();
        let entries = [root.path(), &beside].map(|directory| fs::read_dir(directory).unwrap().count());
        assert_eq!(entries, [2, 0], "something was written outside the destination");
        unpacked
    });
}
