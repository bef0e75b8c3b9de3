//! What instructions do to files, with all variables expanded. The JSON form of an action is part of its cache key.

use std::path::Path;

use serde::Serialize;

use crate::files::{Chmod, Owner};
use crate::references::Repository;

/// A tree of files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    #[default]
    Scratch,
    /// A build context, by its digest.
    Context(String),
    /// An earlier stage, by its position in the plan.
    Stage(usize),
    Image(String),
}

#[derive(Debug, Serialize)]
pub enum Action {
    /// The instruction changes only the configuration.
    Configure,
    Workdir {
        path: String,
        user: String,
    },
    Copy(CopyFiles),
    Run(Run),
}

/// `COPY` or `ADD`.
#[derive(Debug, Default, Serialize)]
pub struct CopyFiles {
    /// The key covers the contents of the sources instead.
    #[serde(skip)]
    pub from: Origin,
    pub sources: Vec<Source>,
    pub destination: String,
    /// The destination was written as a directory.
    pub into_directory: bool,
    pub chown: Option<String>,
    pub chmod: Option<Chmod>,
    /// Patterns for paths within each source directory.
    pub exclude: Vec<String>,
    /// The files are copied into an empty tree, which is then laid over the image.
    pub link: bool,
}

#[derive(Debug, Serialize)]
pub enum Source {
    Files {
        /// It may have wildcards.
        path: String,
        /// With `--parents`, the pattern for what is copied below `path`.
        include: Option<String>,
        unpack: bool,
    },
    Heredoc {
        name: String,
        content: String,
    },
    Url {
        url: String,
        checksum: Option<String>,
        unpack: bool,
    },
    Git(Git),
}

#[derive(Debug, Serialize)]
pub struct Git {
    pub repository: Repository,
    /// The part of the working tree that is copied.
    pub directory: String,
    /// The start of the expected hash.
    pub checksum: Option<String>,
    pub keep_git_dir: bool,
}

#[derive(Debug, Serialize)]
pub struct Run {
    pub args: Vec<String>,
    pub env: Vec<String>,
    /// The proxy variables among the build arguments. They replace those in `env`.
    #[serde(skip)]
    pub proxies: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub mounts: Vec<RunMount>,
    pub network: bool,
}

impl Run {
    /// Whether another mount's target is at or below that of `outer`.
    pub fn has_mounts_in(&self, outer: &RunMount) -> bool {
        let targets = self.mounts.iter().filter_map(|mount| mount.target.as_ref().zip(outer.target.as_ref()));
        targets.filter(|(target, outer)| Path::new(target).starts_with(outer)).count() > 1
    }
}

#[derive(Debug, Serialize)]
pub struct RunMount {
    /// `None` for a secret that is only a variable.
    pub target: Option<String>,
    pub read_only: bool,
    pub kind: MountKind,
}

#[derive(Debug, Serialize)]
pub enum MountKind {
    Bind {
        #[serde(skip)]
        from: Origin,
        source: String,
    },
    Cache(CacheMount),
    /// The optional socket of an SSH agent, which a build never has.
    Ssh,
    Secret {
        id: String,
        env: Option<String>,
        required: bool,
        access: Access,
    },
    Tmpfs {
        bytes: Option<u64>,
    },
    /// A heredoc that starts with `#!`.
    Script(String),
}

#[derive(Debug, Serialize)]
pub struct CacheMount {
    pub id: String,
    pub access: Access,
    pub sharing: Sharing,
    /// Where `source` is, with whose files the cache starts.
    #[serde(skip)]
    pub from: Option<Origin>,
    pub source: String,
}

/// What a step does if another is using its cache mount. The strictest is last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Sharing {
    /// It uses the same directory.
    Shared,
    /// It uses another directory.
    Private,
    /// It waits.
    Locked,
}

/// The owner, as container ids, and the mode of a new file.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Access {
    pub owner: Owner,
    pub mode: u32,
}

impl Access {
    pub const fn root(mode: u32) -> Self {
        Self { owner: Owner::ROOT, mode }
    }
}
