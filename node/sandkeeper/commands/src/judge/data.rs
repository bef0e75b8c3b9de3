//! Turns test files into cases. Small sets are inline, and others are packed into blobs in a temporary file.
//!
//! Each distinct file is stored once, and a test that occurs several times with the same flags runs once.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{BufWriter, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::digest::SHA256;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1;
use sandkeeper_image_format::archive::SavedBlob;
use sandkeeper_problems::problem::{MAX_TESTS, Problem};
use sandkeeper_problems::text;
use sandkeeper_system::os;

/// Tests of this size in all fit into a request, and need no volume store.
const INLINE_BYTES: u64 = 384 << 10;
/// Consecutive files share a blob up to this size, because each blob costs an upload and a log entry.
const SHARED_BYTES: u64 = 16 << 20;
/// The limits of a blob, and of all blobs of a job.
const MAX_FILE_BYTES: u64 = 1 << 30;
const MAX_TOTAL_BYTES: u64 = 8 << 30;
const READ_BYTES: u64 = 1 << 20;

/// The distinct contents of the test files, one after the other in a temporary file.
struct Store {
    file: Arc<File>,
    convert: bool,
    has_converted: bool,
    contents: Vec<Range<u64>>,
    /// The index of each content, by its digest.
    by_digest: HashMap<String, usize>,
    by_real_path: HashMap<PathBuf, Stored>,
}

/// Files and contents are numbered as they are found.
#[derive(Clone, Copy)]
struct Stored {
    file: usize,
    content: usize,
}

impl Store {
    fn add(&mut self, path: &Path) -> Result<Stored> {
        let real_path = path.canonicalize().with_context(|| format!("cannot load {}", path.display()))?;
        if let Some(stored) = self.by_real_path.get(&real_path) {
            return Ok(*stored);
        }
        let start = self.contents.last().map_or(0, |range| range.end);
        let mut out = BufWriter::new(&*self.file);
        out.seek(SeekFrom::Start(start))?;
        self.has_converted |= text::copy(path, MAX_FILE_BYTES, self.convert, &mut out)?;
        out.flush()?;
        let range = start..out.stream_position()?;
        // The next file overwrites a copy.
        let content =
            *self.by_digest.entry(digest(&self.file, range.clone())?).or_insert(self.contents.len());
        if content == self.contents.len() {
            ensure!(
                range.end <= MAX_TOTAL_BYTES,
                "the tests exceed the limit of {}",
                human::bytes(MAX_TOTAL_BYTES)
            );
            self.contents.push(range);
        }
        let stored = Stored { file: self.by_real_path.len(), content };
        self.by_real_path.insert(real_path, stored);
        Ok(stored)
    }

    /// Returns each content as a part of a blob, which is added to `blobs`.
    fn pack(&self, blobs: &mut BTreeMap<String, SavedBlob>) -> Result<Vec<v1::JobData>> {
        let mut data = Vec::new();
        let mut rest = &self.contents[..];
        while let Some(Range { start: offset, .. }) = rest.first().cloned() {
            let count = rest.iter().take_while(|range| range.end - offset <= SHARED_BYTES).count().max(1);
            let end = rest[count - 1].end;
            let digest = digest(&self.file, offset..end)?;
            for range in &rest[..count] {
                let length = range.end - range.start;
                let blob = v1::BlobRange {
                    digest: digest.clone(),
                    offset: range.start - offset,
                    length: Some(length),
                };
                data.push(v1::JobData { blob: (length > 0).then_some(blob), ..Default::default() });
            }
            if end > offset {
                blobs.insert(digest, SavedBlob { file: Arc::clone(&self.file), offset, size: end - offset });
            }
            rest = &rest[count..];
        }
        Ok(data)
    }
}

/// The tests, as a job takes them.
pub struct TestData {
    pub cases: Vec<v1::JobCase>,
    /// The blobs that the cases refer to, by digest.
    pub blobs: BTreeMap<String, SavedBlob>,
}

/// Reads the tests. The same tests give the same blobs. This blocks.
pub fn load(problem: &Problem, convert: bool) -> Result<TestData> {
    let mut store = Store {
        file: Arc::new(tempfile::tempfile().context("cannot create a temporary file; set TMPDIR")?),
        convert,
        has_converted: false,
        contents: Vec::new(),
        by_digest: HashMap::new(),
        by_real_path: HashMap::new(),
    };
    let files = problem.tests.iter().map(|test| test.files().map(|path| store.add(path)).collect());
    let files: Vec<Vec<Stored>> = files.collect::<Result<_>>()?;
    if store.has_converted {
        note("Tests with CRLF or a byte order mark are sent as Unix text. --binary sends them unchanged.");
    }

    let mut blobs = BTreeMap::new();
    let sizes = files
        .iter()
        .flatten()
        .map(|stored| &store.contents[stored.content])
        .map(|range| range.end - range.start);
    let data = if sizes.sum::<u64>() <= INLINE_BYTES {
        let inline = |range: &Range<u64>| {
            Ok(v1::JobData { content: read(&store.file, range.clone())?.into(), blob: None })
        };
        store.contents.iter().map(inline).collect::<Result<_>>()?
    } else {
        store.pack(&mut blobs)?
    };

    let mut cases = Vec::<v1::JobCase>::new();
    let mut first_cases = HashMap::new();
    for (test, own) in problem.tests.iter().zip(files) {
        let identity = |stored: &Stored| if problem.merges_copies { stored.content } else { stored.file };
        let key = (own.iter().map(identity).collect::<Vec<_>>(), &test.case.checker_args);
        let first = *first_cases.entry(key).or_insert(cases.len());
        // A repeated test and its first case share an ID, which is that case's position from 1.
        let mut test_id = 0;
        if let Some(earlier) = cases.get_mut(first) {
            test_id = first as u32 + 1;
            earlier.test_id = test_id;
        }
        // Older clusters need the data in each case, so only a job that would be too large leaves it out.
        let is_link = first < cases.len() && problem.tests.len() > MAX_TESTS;
        let mut own = own.iter().filter(|_| !is_link).map(|stored| data[stored.content].clone());
        cases.push(v1::JobCase {
            stdin: own.next(),
            expected_output: own.next(),
            test_id,
            ..test.case.clone()
        });
    }
    let count = first_cases.len();
    ensure!(count <= MAX_TESTS, "{count} distinct tests exceed the limit of {MAX_TESTS}");
    Ok(TestData { cases, blobs })
}

fn read(file: &File, range: Range<u64>) -> Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    os::read_exact_at(file, &mut bytes, range.start)?;
    Ok(bytes)
}

fn digest(file: &File, range: Range<u64>) -> Result<String> {
    let mut hash = aws_lc_rs::digest::Context::new(&SHA256);

    for start in range.clone().step_by(READ_BYTES as usize) {
        hash.update(&read(file, start..range.end.min(start + READ_BYTES))?);
    }
    Ok(format!("sha256:{}", hex::encode(hash.finish())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use sandkeeper_problems::problem::Test;

    #[test]
    fn a_test_is_stored_once_and_runs_once_for_the_same_flags() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        for (name, byte) in [("first", b'a'), ("copy", b'a'), ("other", b'b')] {
            std::fs::write(path(name), vec![byte; 200_000]).unwrap();
        }
        std::os::unix::fs::symlink("first", path("link")).unwrap();
        let test = |(name, flag): (&'static str, &str)| Test {
            name: name.to_owned(),
            input: path(name),
            answer: None,
            case: v1::JobCase { checker_args: vec![flag.to_owned()], ..Default::default() },
        };
        for (merges_copies, expected) in [(true, [1, 1, 0, 1, 0]), (false, [1, 0, 0, 1, 0])] {
            let tests =
                [("first", "x"), ("copy", "x"), ("other", "x"), ("link", "x"), ("link", "y")].map(test);
            let problem = Problem { tests: tests.into(), merges_copies, ..Problem::default() };
            let TestData { cases, blobs } = load(&problem, true).unwrap();
            assert_eq!(cases.iter().map(|case| case.test_id).collect::<Vec<_>>(), expected);
            let offsets = cases.iter().map(|case| case.stdin.clone().unwrap().blob.unwrap().offset);
            assert_eq!(offsets.collect::<Vec<_>>(), [0, 0, 200_000, 0, 0]);
            let blob = blobs.values().next().unwrap();
            assert_eq!(read(&blob.file, 199_999..200_001).unwrap(), b"ab");
            assert_eq!(blobs.values().map(|blob| blob.size).sum::<u64>(), 400_000);
        }
    }
}
