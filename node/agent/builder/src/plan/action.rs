//! What instructions do to files, with all variables expanded. The JSON form of an action is part of its cache key.

use std::path::Path;

use serde::Serialize;

use crate::files::{Chmod, Owner};
use crate::host::Repository;

/// A tree of files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Scratch,
    /// A build context, by its digest.
    Context(String),
    /// An earlier stage, by its position in the plan.
    Stage(usize),
    Image(String),
}

#[derive(Debug, Serialize)]
pub(crate) enum Action {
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
pub(crate) struct CopyFiles {
    /// The key covers the contents of the sources instead.
    #[serde(skip)]
    pub(crate) from: Origin,
    pub(crate) sources: Vec<Source>,
    pub(crate) destination: String,
    /// The destination was written as a directory.
    pub(crate) into_directory: bool,
    pub(crate) chown: Option<String>,
    pub(crate) chmod: Option<Chmod>,
    /// Patterns for paths within each source directory.
    pub(crate) exclude: Vec<String>,
    /// The files are copied into an empty tree, which is then laid over the image.
    pub(crate) link: bool,
}

#[derive(Debug, Serialize)]
pub(crate) enum Source {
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
pub(crate) struct Git {
    pub(crate) repository: Repository,
    /// The part of the working tree that is copied.
    pub(crate) directory: String,
    /// The start of the expected hash.
    pub(crate) checksum: Option<String>,
    pub(crate) keep_git_dir: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Run {
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<String>,
    /// The proxy variables among the build arguments. They replace those in `env`.
    #[serde(skip)]
    pub(crate) proxies: Vec<String>,
    pub(crate) user: String,
    pub(crate) working_dir: String,
    pub(crate) mounts: Vec<RunMount>,
    pub(crate) network: bool,
}

impl Run {
    /// Whether another mount's target is at or below that of `outer`.
    pub(crate) fn has_mounts_in(&self, outer: &RunMount) -> bool {
        let targets = self.mounts.iter().filter_map(|mount| mount.target.as_ref().zip(outer.target.as_ref()));
        targets.filter(|(target, outer)| Path::new(target).starts_with(outer)).count() > 1
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct RunMount {
    /// `None` for a secret that is only a variable.
    pub(crate) target: Option<String>,
    pub(crate) read_only: bool,
    pub(crate) kind: MountKind,
}

#[derive(Debug, Serialize)]
pub(crate) enum MountKind {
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
pub(crate) struct CacheMount {
    pub(crate) id: String,
    pub(crate) access: Access,
    pub(crate) sharing: Sharing,
    /// Where `source` is, with whose files the cache starts.
    #[serde(skip)]
    pub(crate) from: Option<Origin>,
    pub(crate) source: String,
}

/// What a step does if another is using its cache mount. The strictest is last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Sharing {
    /// It uses the same directory.
    Shared,
    /// It uses another directory.
    Private,
    /// It waits.
    Locked,
}

/// The owner, as container ids, and the mode of a new file.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Access {
    pub(crate) owner: Owner,
    pub(crate) mode: u32,
}

impl Access {
    pub(crate) const fn root(mode: u32) -> Self {
        Self { owner: Owner::ROOT, mode }
    }
}
