//! Packs a build context on the user's machine.

mod archive;

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

pub use self::archive::{digest_of_archive, read_from_archive};
use crate::digest::Digesting;
use crate::error::because;
use crate::files::{Filter, PackOptions, Packer, compress};
use crate::host::Descriptor;
use crate::image::LAYER_TYPE;

/// Writes `dir` as a tar archive with zstd compression. An unchanged directory gives the same bytes. Links are not
/// followed. Blocks.
///
/// It leaves out what `DOCKERFILE.dockerignore` excludes or, without that file, `DIR/.dockerignore`.
pub fn pack_context(dir: &Path, dockerfile: Option<&Path>, mut out: impl Write) -> io::Result<Descriptor> {
    pack(dir, &read_rules(dir, dockerfile)?, &mut out)
}

/// Like [`pack_context`], with the text of a `.dockerignore` in place of the directory's own.
pub fn pack_context_except(dir: &Path, ignored: &str, mut out: impl Write) -> io::Result<Descriptor> {
    pack(dir, &Filter::of_ignore_file(ignored)?, &mut out)
}

fn pack(dir: &Path, rules: &Filter, out: &mut dyn Write) -> io::Result<Descriptor> {
    let mut out = compress(Digesting::new(out))?;
    let mut packer = Packer::new(&mut out, PackOptions { owner: Some((0, 0)), ..PackOptions::default() });
    rules.walk(dir, &|| Ok(()), &mut |path, node| packer.add(path, node))?;
    packer.finish()?;
    let mut out = out.finish()?;
    out.flush()?;
    Ok(out.descriptor(LAYER_TYPE))
}

fn read_rules(dir: &Path, dockerfile: Option<&Path>) -> io::Result<Filter> {
    let own = dockerfile.map(|path| path.with_added_extension("dockerignore"));
    for path in own.into_iter().chain([dir.join(".dockerignore")]) {
        match fs::read(&path).and_then(|bytes| Filter::of_ignore_file(&String::from_utf8_lossy(&bytes))) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            rules => return rules.map_err(|error| because(path.display(), &error)),
        }
    }
    Ok(Filter::default())
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let (dockerfile, mut bytes) = (dir.path().join(dockerfile), Vec::new());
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
