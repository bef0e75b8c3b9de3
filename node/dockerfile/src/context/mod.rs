//! Packs a build context on the user's machine.

mod archive;
mod packer;

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{MAIN_SEPARATOR, Path};

use sandkeeper_system::{os, unix_time};

pub use self::archive::{digest_of_archive, read_from_archive};
use self::packer::Packer;
use crate::digest::Digesting;
use crate::error::because;
use crate::files::{Filter, compress};
use crate::image::LAYER_TYPE;
use crate::references::Descriptor;

/// File systems round times, so a file that has changed within this many seconds may change again unnoticed.
const SETTLING_SECONDS: i64 = 2;

/// Writes `dir` as a tar archive with zstd compression. An unchanged directory gives the same bytes. Links are not
/// followed. Blocks.
///
/// It leaves out what `DOCKERFILE.dockerignore` excludes or, without that file, `DIR/.dockerignore`.
pub fn pack_context(dir: &Path, dockerfile: Option<&Path>, mut out: impl Write) -> io::Result<Descriptor> {
    pack(dir, &read_rules(dir, dockerfile)?, &mut out)
}

/// Like [`pack_context`], with the text of a `.dockerignore` in place of the directory's own.
pub fn pack_context_except(dir: &Path, ignored: &str, mut out: impl Write) -> io::Result<Descriptor> {
    pack(dir, &Filter::from_ignore_file(ignored)?, &mut out)
}

/// A digest of the metadata of all that [`pack_context`] would read, which changes whenever the archive would. `None`: a file
/// has only just changed, or its system keeps no such times. Blocks.
pub fn context_fingerprint(dir: &Path, dockerfile: Option<&Path>) -> io::Result<Option<String>> {
    let now = unix_time::now().as_secs().cast_signed();
    let mut hash = Digesting::new(io::sink());
    let mut is_reliable = true;
    let mut add = |path: &Path, file: &fs::Metadata| {
        let change = os::last_change(file);
        is_reliable &=
            change.as_ref().is_some_and(|change| (2..now - SETTLING_SECONDS).contains(&change.unix_seconds));
        write!(hash, "{:?}", (path, change.map(|change| change.stamp)))
    };
    add(&dir.canonicalize()?, &dir.metadata()?)?;
    read_rules(dir, dockerfile)?.walk(dir, &|| Ok(()), &mut |path, node| add(path, &node.metadata))?;
    Ok(is_reliable.then(|| hash.digest()))
}

fn pack(dir: &Path, rules: &Filter, out: &mut dyn Write) -> io::Result<Descriptor> {
    let mut out = compress(Digesting::new(out))?;
    let mut packer = Packer::new(&mut out);
    rules.walk(dir, &|| Ok(()), &mut |path, node| packer.add(path, node))?;
    packer.finish()?;
    let mut out = out.finish()?;
    out.flush()?;
    Ok(out.descriptor(LAYER_TYPE))
}

fn read_rules(dir: &Path, dockerfile: Option<&Path>) -> io::Result<Filter> {
    let own = dockerfile.map(|path| path.with_added_extension("dockerignore"));
    for path in own.into_iter().chain([dir.join(".dockerignore")]) {
        match fs::read(&path).and_then(|bytes| parse_rules(&bytes)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            rules => return rules.map_err(|error| because(path.display(), &error)),
        }
    }
    Ok(Filter::default())
}

fn parse_rules(bytes: &[u8]) -> io::Result<Filter> {
    let text = String::from_utf8_lossy(bytes);
    // As in Docker, a backslash separates names on Windows, and escapes a character elsewhere.
    Filter::from_ignore_file(&text.replace(MAIN_SEPARATOR, "/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_notices_a_change_that_keeps_size_and_time() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, content| {
            let mut file = fs::File::create(dir.path().join(name)).unwrap();
            write!(file, "{content}").and_then(|()| file.set_modified(std::time::UNIX_EPOCH)).unwrap();
        };
        let settled = || {
            let mut tries = (0..600).inspect(|_| std::thread::sleep(std::time::Duration::from_millis(100)));
            tries.find_map(|_| context_fingerprint(dir.path(), None).unwrap()).unwrap()
        };
        for (name, content) in [(".dockerignore", "log"), ("log", "a"), ("code", "a")] {
            write(name, content);
        }
        let first = settled();
        write("log", "b");
        assert_eq!(settled(), first);
        write("code", "b");
        assert_ne!(settled(), first);
    }

    #[test]
    fn the_archive_is_repeatable_and_has_only_included_files() {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("a/drop", ""),
            ("b/c/keep", ""),
            ("b/drop", ""),
            (".dockerignore", "*\n!**/keep"),
            ("own.dockerignore", "*\n!a"),
        ] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        for (dockerfile, expected) in [("Dockerfile", "b/ b/c/ b/c/keep"), ("own", "a/ a/drop")] {
            let dockerfile = dir.path().join(dockerfile);
            let mut bytes = Vec::new();
            let blob = pack_context(dir.path(), Some(&dockerfile), &mut bytes).unwrap();
            assert_eq!(blob, pack_context(dir.path(), Some(&dockerfile), io::sink()).unwrap());
            assert_eq!(blob.size, bytes.len() as u64);
            let mut archive = tar::Archive::new(zstd::Decoder::new(&bytes[..]).unwrap());
            let names =
                archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string());
            assert_eq!(names.collect::<Vec<_>>().join(" "), expected);
        }
    }
}
