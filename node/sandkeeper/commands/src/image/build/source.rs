//! Where a build context comes from: a directory, a Git repository or standard input. Everything here blocks.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_cli_base::text_file;
use sandkeeper_dockerfile::context::{
    context_fingerprint, digest_of_archive, pack_context, pack_context_except, read_from_archive,
};
use sandkeeper_system::os;
use tempfile::{NamedTempFile, TempDir};

use super::git::Repository;

/// The cluster's limit for a Dockerfile.
const MAX_DOCKERFILE_BYTES: u64 = 512 * 1024;
/// The cluster's limit for a build context.
const MAX_CONTEXT_BYTES: u64 = 64 << 30;
const USUAL_NAMES: [&str; 2] = ["Dockerfile", "Containerfile"];
pub const NO_TEMPORARY: &str = "cannot write a temporary file; TMPDIR sets the directory";

/// As in BuildKit, `.dockerignore` applies only to a local directory.
pub enum Source {
    Directory(PathBuf),
    Checkout {
        dir: PathBuf,
        keeps_git: bool,
        root: TempDir,
    },
    Archive {
        file: NamedTempFile,
        digest: String,
    },
    /// Standard input was a Dockerfile, so there are no files.
    Dockerfile(NamedTempFile),
}

pub struct Dockerfile {
    /// `-` for standard input. In an archive or a repository, it is relative to the context.
    pub path: PathBuf,
    pub text: String,
}

/// A context as a tar archive.
pub struct Packed {
    pub digest: String,
    pub file: Arc<File>,
}

impl Source {
    /// `keeps_git`: a repository's `.git` is part of the context.
    pub fn open(path: &Path, keeps_git: bool) -> Result<Self> {
        let text = path.to_string_lossy();
        if path.is_dir() {
            Ok(Self::Directory(path.to_owned()))
        } else if text == "-" {
            Self::from_stdin()
        } else if let Some(repository) = Repository::parse(&text) {
            ensure!(
                !(keeps_git && repository.has_credentials()),
                "the image would get the credentials in the repository's URL; use a credential helper"
            );
            let root = tempfile::tempdir().context(NO_TEMPORARY)?;
            // Other users must not read a private repository.
            os::create_private_dir(&checkout(&root))?;
            repository.check_out(&checkout(&root)).context("cannot fetch the build context")?;
            let dir = inside(&root, &checkout(&root).join(repository.directory)).filter(|dir| dir.is_dir());
            let dir =
                dir.with_context(|| format!("the repository has no directory {}", repository.directory))?;
            Ok(Self::Checkout { dir, keeps_git, root })
        } else if text.starts_with("http://") || text.starts_with("https://") {
            bail!("the URL of a build context must end with .git; pipe an archive into the context - instead")
        } else {
            bail!("the build context {text} is not a directory")
        }
    }

    fn from_stdin() -> Result<Self> {
        ensure!(
            !io::stdin().is_terminal(),
            "standard input is a terminal; pipe a Dockerfile or an archive into it"
        );
        let mut file = NamedTempFile::new().context(NO_TEMPORARY)?;
        let size = io::copy(&mut io::stdin().take(MAX_CONTEXT_BYTES + 1), &mut file).context(NO_TEMPORARY)?;
        ensure!(size <= MAX_CONTEXT_BYTES, "standard input is larger than the limit of 64 GiB");
        Ok(match digest_of_archive(file.path())? {
            Some(digest) => Self::Archive { file, digest },
            None => Self::Dockerfile(file),
        })
    }

    /// Finds and reads the Dockerfile. `named` is the value of `--file`.
    pub fn dockerfile(&self, named: Option<&Path>) -> Result<Dockerfile> {
        let read = |path: &Path| text_file::read(path, MAX_DOCKERFILE_BYTES);
        let names = named.map_or_else(|| USUAL_NAMES.map(PathBuf::from).to_vec(), |name| vec![name.into()]);
        for name in &names {
            let (path, text) = match self {
                Self::Dockerfile(file) => {
                    ensure!(
                        named.is_none(),
                        "standard input is not an archive, so --file cannot name a file in it"
                    );
                    (
                        "-".into(),
                        text_file::read_from(file.reopen()?, "standard input", MAX_DOCKERFILE_BYTES)?,
                    )
                }
                Self::Archive { file, .. } => {
                    let text = name.to_string_lossy().replace(MAIN_SEPARATOR, "/");
                    let found = read_from_archive(file.path(), &text, MAX_DOCKERFILE_BYTES + 1);
                    let Some(bytes) = found.context("cannot read the archive on standard input")? else {
                        continue;
                    };
                    (name.clone(), text_file::read_from(&bytes[..], &text, MAX_DOCKERFILE_BYTES)?)
                }
                Self::Checkout { dir, root, .. } if name.is_relative() && name != Path::new("-") => {
                    let Some(path) = inside(root, &dir.join(name)) else { continue };
                    (name.clone(), read(&path)?)
                }
                Self::Directory(dir) if named.is_none() => {
                    let Some(path) = Some(dir.join(name)).filter(|path| path.exists()) else { continue };
                    (path.clone(), read(&path)?)
                }
                _ => (name.clone(), read(name)?),
            };
            return Ok(Dockerfile { path, text });
        }
        let place =
            if let Self::Directory(dir) = self { dir.as_path() } else { Path::new("the build context") };
        let advice = if named.is_none() { "; name one with --file" } else { "" };
        bail!("{} has no {}{advice}", place.display(), names[0].display())
    }

    /// Identifies the files of a directory without reading them. Packing reports any error.
    pub fn fingerprint(&self, dockerfile: Option<&Path>) -> Option<String> {
        let Self::Directory(dir) = self else { return None };
        context_fingerprint(dir, dockerfile.filter(|path| !text_file::is_stream(path))).ok()?
    }

    /// Writes an archive to `out`, unless the source is one already. `None`: there are no files.
    pub fn pack(&self, dockerfile: Option<&Path>, out: Arc<File>) -> Result<Option<Packed>> {
        let packed = match self {
            Self::Dockerfile(_) => return Ok(None),
            Self::Archive { file, digest } => {
                return Ok(Some(Packed { digest: digest.clone(), file: Arc::new(file.reopen()?) }));
            }
            Self::Checkout { dir, keeps_git, .. } => {
                pack_context_except(dir, if *keeps_git { "" } else { "**/.git" }, &*out)
                    .context("cannot pack the repository")?
            }
            Self::Directory(dir) => {
                pack_context(dir, dockerfile.filter(|path| !text_file::is_stream(path)), &*out)
                    .with_context(|| format!("cannot pack the build context {}", dir.display()))?
            }
        };
        Ok(Some(Packed { digest: packed.digest, file: out }))
    }
}

fn checkout(root: &TempDir) -> PathBuf {
    root.path().join("repository")
}

/// Resolves a path of a checkout. A repository's links must not lead to the user's own files.
fn inside(root: &TempDir, path: &Path) -> Option<PathBuf> {
    let root = checkout(root).canonicalize().ok()?;
    path.canonicalize().ok().filter(|path| path.starts_with(root))
}
