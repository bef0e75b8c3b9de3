//! What a build needs from the agent that runs it.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::references::{Descriptor, Repository};

/// The services of an agent for one build in one namespace.
///
/// Methods block, and may be called from several threads. They return soon after the build is cancelled. Their errors
/// are shown to the user.
pub trait Host: Sync {
    /// Fails if the build was cancelled or has timed out, or if it may not write `bytes` more to the disk.
    fn check(&self, bytes: u64) -> io::Result<()>;

    /// Pulls and unpacks an image. Its files must stay until the build ends.
    fn image(&self, name: &str) -> io::Result<BaseImage>;

    /// Gives the namespace all layers of an image that [`Self::image`] has returned for this name.
    fn publish_image(&self, name: &str) -> io::Result<()>;

    /// Downloads a blob of the namespace to a new file.
    fn fetch_blob(&self, digest: &str, to: &Path) -> io::Result<()>;

    /// Uploads a file, unless the namespace has this blob already.
    fn publish_blob(&self, blob: &Descriptor, from: &Path) -> io::Result<()>;

    /// Mounts an overlay and opens its root. Closing the file unmounts it.
    fn mount(&self, root: &RootFs) -> io::Result<File>;

    /// Extracts an untrusted, uncompressed tar stream as if the directory `root` were `/`, and maps its owners to host
    /// ids. Returns the unpacked size. Fails beyond `max_bytes`, and at an entry whose path contains `..`.
    fn unpack(&self, tar: &mut dyn Read, root: &File, max_bytes: u64) -> io::Result<u64>;

    /// The paths at which [`Self::run`] mounts files of its own, such as `/etc/hosts`.
    fn mounted_files(&self) -> Vec<&'static str>;

    /// Runs a command in the sandbox, and passes on its standard output and standard error. Returns its exit code once
    /// all its processes are gone and its root is unmounted.
    fn run(&self, command: &Command, output: &mut (dyn FnMut(&[u8]) + Send)) -> io::Result<i32>;

    /// Downloads a URL to a new file, through the sandbox's network.
    fn download(&self, url: &str, to: &Path) -> io::Result<()>;

    /// Fetches a commit through the sandbox's network. The empty directory `to` gets the working tree as `tree`, and a
    /// file `commit` with two lines: the hash of the reference, and that of its commit.
    fn check_out(&self, _repository: &Repository, _to: &Path) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this host cannot fetch Git repositories"))
    }

    /// The host id of a container's user or group id.
    fn host_id(&self, id: u32) -> u32;

    /// Whether overlays use the attributes `user.overlay.*` instead of `trusted.overlay.*`.
    fn is_rootless(&self) -> bool;

    /// Fails if agents would refuse an image with this configuration blob and number of layers. Returns warnings about
    /// what would keep its sandboxes from starting. `lower` has its files.
    fn check_image(&self, _config: &[u8], _layers: usize, _lower: &[PathBuf]) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Reports a directory whose files count towards the disk space of this build, for as long as it exists.
    fn charge(&self, _directory: &Path) {}

    /// Records that a part of the build is done, for a later run after an interruption. `part` is one line of text.
    fn record_done(&self, _part: &str) {}

    /// Whether an earlier, interrupted run of this build has recorded that part.
    fn was_done(&self, _part: &str) -> bool {
        false
    }
}

/// An unpacked image for the host's platform.
#[derive(Clone, Debug)]
pub struct BaseImage {
    /// Its configuration blob.
    pub config: Vec<u8>,
    /// The layers of its manifest, the lowest first.
    pub layers: Vec<Descriptor>,
    /// The directories with their files, the uppermost first.
    pub lower: Vec<PathBuf>,
}

/// The writable layer of a container whose processes are frozen.
#[non_exhaustive]
pub struct Container<'a> {
    /// The upper directory of its overlay.
    pub upper: &'a Path,
    /// The host id of its root.
    pub root: u32,
    /// See [`Host::is_rootless`].
    pub is_rootless: bool,
    /// See [`Host::check`].
    pub check: &'a (dyn Fn(u64) -> io::Result<()> + Sync),
    /// The directories of its own container engines, which are outside the overlay.
    pub nested: &'a [NestedData],
    /// How many of its image's uppermost layers are unpacked in `upper`, and not mounted.
    pub unpacked_layers: usize,
    /// Makes the next write to a file update its change time, also through a shared mapping. A [`crate::History`] needs it.
    pub track_writes: Option<fn(&File) -> io::Result<()>>,
}

/// The data directory of a container engine in a nesting container.
#[derive(Clone, Debug)]
pub struct NestedData {
    /// The engine's name.
    pub name: &'static str,
    /// The directory on the host.
    pub path: PathBuf,
}

impl NestedData {
    /// The path of its archive in an image.
    pub fn archive(&self) -> PathBuf {
        Path::new(crate::exact::NESTED).join(self.name).with_extension("tar.zst")
    }
}

impl<'a> Container<'a> {
    /// A container with these fields.
    pub fn new(
        upper: &'a Path,
        root: u32,
        is_rootless: bool,
        check: &'a (dyn Fn(u64) -> io::Result<()> + Sync),
    ) -> Self {
        Self { upper, root, is_rootless, check, nested: &[], unpacked_layers: 0, track_writes: None }
    }
}

/// The existing directories of an overlay that is mounted once. It may be volatile, and must not use `redirect_dir` or
/// `metacopy`.
#[derive(Clone, Debug)]
pub struct RootFs {
    /// The read-only layers, the uppermost first. Never empty.
    pub lower: Vec<PathBuf>,
    /// The writable layer.
    pub upper: PathBuf,
    /// The kernel's scratch directory.
    pub work: PathBuf,
}

/// The command of a `RUN` instruction.
#[non_exhaustive]
pub struct Command {
    /// Whatever is written to its upper directory enters the image. Its lower layers have the working directory, and
    /// mount points for `mounts`, `/dev`, `/proc`, `/sys` and [`Host::mounted_files`].
    pub root: RootFs,
    /// The program and its arguments.
    pub args: Vec<String>,
    /// `NAME=VALUE` pairs, which may contain secrets. The host adds the user's `HOME` if it is missing.
    pub env: Vec<String>,
    /// `USER` or `USER:GROUP`, as in an image's configuration. Empty means root.
    pub user: String,
    /// An absolute path.
    pub working_dir: String,
    /// Mounted in this order, after the host's own mounts.
    pub mounts: Vec<Mount>,
    /// If false, the command has only a loopback interface.
    pub network: bool,
}

/// A mount of a [`Command`].
pub struct Mount {
    /// An absolute path in the container.
    pub target: PathBuf,
    /// What is mounted there.
    pub source: MountSource,
}

/// The content of a [`Mount`].
pub enum MountSource {
    /// A file or directory of the builder.
    Bind {
        /// Its path on the host, which the command cannot redirect.
        path: PathBuf,
        /// Whether writes are refused.
        read_only: bool,
    },
    /// An empty tmpfs.
    Tmpfs {
        /// Its size, if the Dockerfile sets one.
        bytes: Option<u64>,
    },
}
