//! A copy that fails changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::{mode, packed, reason};
use crate::{Place, pack, unpack};

/// The mode and content of everything below a directory.
fn snapshot(directory: &Path) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        all.insert(path.clone(), (mode(&path), fs::read(&path).unwrap_or_default()));
        if path.is_dir() {
            all.extend(snapshot(&path));
        }
    }
    all
}

fn tree(files: &[&str], content: &str) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for file in files {
        let path = root.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    root
}

/// An empty reader, or a writer into a buffer, that calls a function on each use.
struct Hook<F>(F, Vec<u8>);

impl<F: FnMut()> Read for Hook<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0();
        Ok(0)
    }
}

impl<F: FnMut()> Write for Hook<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0();
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_truncated_stream_changes_nothing() {
    let from = tree(&["a", "new/deep/b", "old/c", "old/d"], "new");
    let to = tree(&["a", "old/c", "old/kept"], "old");
    fs::set_permissions(to.path().join("old"), fs::Permissions::from_mode(0o500)).unwrap();
    let (stream, before) = (packed(&from.path().join(".")), snapshot(to.path()));
    for length in (0..=stream.len() - 1024).step_by(256) {
        assert!(reason(unpack(&stream[..length], Place::Into(to.path()))).contains("truncated"));
        assert_eq!(snapshot(to.path()), before, "after {length} bytes");
    }
    unpack(&stream[..], Place::Into(to.path())).unwrap();
    assert_eq!(snapshot(to.path()).len(), 8, "no temporary file is left");
    let content = ["a", "old/c", "old/kept"].map(|name| fs::read_to_string(to.path().join(name)).unwrap());
    assert_eq!(content, ["new", "new", "old"]);
}

#[test]
fn a_conflict_during_the_commit_is_rolled_back() {
    let from = tree(&["a", "b", "new/c", "z"], "new");
    let to = tree(&["a"], "old");
    let stream = packed(&from.path().join("."));
    let conflict = Hook(|| fs::create_dir_all(to.path().join("z")).unwrap(), Vec::new());
    assert!(
        reason(unpack(stream.as_slice().chain(conflict), Place::Into(to.path()))).contains("Is a directory")
    );
    assert_eq!(
        snapshot(to.path()).into_keys().collect::<Vec<_>>(),
        ["a", "z"].map(|name| to.path().join(name))
    );
    assert_eq!(fs::read(to.path().join("a")).unwrap(), b"old");
}

#[test]
fn a_file_may_grow_during_the_copy_but_not_shrink_or_change() {
    type Change = fn(&fs::File, u64) -> io::Result<()>;
    let changes: [(Change, bool); 3] = [
        (|file, size| file.write_all_at(b"more", size), true),
        (|file, size| file.set_len(size - 512), false),
        (|file, _| file.write_all_at(b"other", 0), false),
    ];
    // A log that was truncated under its writer begins with a hole.
    for hole in [0, 2 << 20] {
        for (change, is_allowed) in changes {
            let (from, to) = (tree(&[], ""), tree(&[], ""));
            let path = from.path().join("log");
            let file = fs::File::create(&path).unwrap();
            file.write_all_at(&[b'a'; 1000], hole).unwrap();
            file.set_modified(UNIX_EPOCH).unwrap();
            let content = fs::read(&path).unwrap();
            let mut stream = Hook(|| change(&file, hole + 1000).unwrap(), Vec::new());
            assert_eq!(pack(&path, &mut stream).is_ok(), is_allowed);
            assert_eq!(unpack(&stream.1[..], Place::Into(to.path())).is_ok(), is_allowed);
            assert!(fs::read(to.path().join("log")).ok() == is_allowed.then_some(content));
        }
    }
}
