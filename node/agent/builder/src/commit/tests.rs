//! Commits of a plain directory. The cluster tests cover whiteouts and renames, which need a mounted overlay.

use std::fs;

use sandkeeper_dockerfile::files::decompress;

use super::*;

struct Bench {
    dir: tempfile::TempDir,
    commits: usize,
}

impl Bench {
    fn new() -> Self {
        let bench = Self { dir: tempfile::tempdir().unwrap(), commits: 0 };
        for name in ["upper/dir", "lower"] {
            fs::create_dir_all(bench.dir.path().join(name)).unwrap();
        }
        bench.write("dir/large", 4 << 20);
        bench
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("upper").join(name)
    }

    fn write(&self, name: &str, bytes: usize) {
        fs::write(self.path(name), vec![1; bytes]).unwrap();
    }

    fn history(&self) -> History {
        History::open(self.dir.path().join("history"))
    }

    /// Returns the names in the new layer, and the number of layers.
    fn commit(&mut self) -> (String, usize) {
        self.commits += 1;
        let out = self.dir.path().join(self.commits.to_string());
        fs::create_dir(&out).unwrap();
        let base = BaseImage {
            config: b"{}".to_vec(),
            layers: Vec::new(),
            lower: vec![self.dir.path().join("lower")],
        };
        let mut history = self.history();
        commit_since(&base, &Container::new(&self.path(""), 0, false, &|_| Ok(())), &out, &mut history)
            .unwrap();
        history.save().unwrap();
        let mut names = Vec::new();
        if out.join("layer").exists() {
            for entry in tar::Archive::new(decompress(&out.join("layer")).unwrap()).entries().unwrap() {
                names.push(entry.unwrap().path().unwrap().display().to_string());
            }
        }
        names.retain(|name| !name.ends_with('/') && name != ".");
        (names.join(" "), history.layers().count())
    }
}

#[test]
fn a_commit_has_only_what_has_changed_since_the_last() {
    let mut bench = Bench::new();
    bench.write("dir/gone", 1);
    assert_eq!(bench.commit(), ("dir/gone dir/large".to_owned(), 1));
    assert_eq!(bench.commit(), (String::new(), 1));
    bench.write("note", 1);
    fs::remove_file(bench.path("dir/gone")).unwrap();
    assert_eq!(bench.commit(), ("note dir/.wh.gone".to_owned(), 2));
    // The small layer is replaced, and its deletion stays.
    fs::remove_file(bench.path("note")).unwrap();
    assert_eq!(bench.commit(), ("dir/.wh.gone".to_owned(), 2));
}

#[test]
fn layers_are_merged_before_they_pile_up() {
    let mut bench = Bench::new();
    bench.commit();
    let mut stored = 0;
    for round in 0..15 {
        bench.write(&format!("file-{round}"), 200 << 10);
        let (names, layers) = bench.commit();
        assert!(layers <= 5 && !names.contains("large"), "{layers} layers, and {names}");
        stored += names.split(' ').count();
    }
    assert!(stored <= 45, "{stored} files were stored");
}

#[test]
fn deleted_files_do_not_stay_in_the_image() {
    let mut bench = Bench::new();
    bench.write("note", 1);
    bench.commit();
    fs::remove_file(bench.path("dir/large")).unwrap();
    assert_eq!(bench.commit(), ("note".to_owned(), 1));
}

#[test]
fn a_file_keeps_its_names_when_the_directory_of_one_is_renamed() {
    let mut bench = Bench::new();
    fs::create_dir(bench.path("old")).unwrap();
    bench.write("first", 1);
    fs::hard_link(bench.path("first"), bench.path("old/second")).unwrap();
    bench.commit();
    fs::rename(bench.path("old"), bench.path("new")).unwrap();
    assert_eq!(bench.commit().0, "first new/second .wh.old");
}

#[test]
fn a_missing_blob_or_a_damaged_list_makes_a_full_commit() {
    let mut bench = Bench::new();
    bench.commit();
    let mut history = bench.history();
    history.retain_stored(|_| false);
    history.save().unwrap();
    assert_eq!(bench.commit(), ("dir/large".to_owned(), 1));
    for entry in fs::read_dir(bench.dir.path().join("history")).unwrap().flatten() {
        if entry.file_name() != "history.json" {
            fs::write(entry.path(), "").unwrap();
        }
    }
    assert_eq!(bench.commit(), ("dir/large".to_owned(), 1));
}
