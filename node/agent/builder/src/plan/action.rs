//! What instructions do to files, with all variables expanded. The JSON form of an action is part of its cache key.

use serde::Serialize;

use crate::files::Chmod;

/// A tree of files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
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
#[derive(Debug, Serialize)]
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
    /// Local archives are extracted.
    pub(crate) extract: bool,
}

#[derive(Debug, Serialize)]
pub(crate) enum Source {
    /// A path that may have wildcards.
    Files(String),
    Heredoc {
        name: String,
        content: String,
    },
    Url {
        url: String,
        checksum: Option<String>,
    },
}

#[derive(Debug, Serialize)]
pub(crate) struct Run {
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<String>,
    /// Proxy variables that no `ARG` declares.
    #[serde(skip)]
    pub(crate) proxies: Vec<String>,
    pub(crate) user: String,
    pub(crate) working_dir: String,
    pub(crate) mounts: Vec<RunMount>,
    pub(crate) network: bool,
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
    Cache {
        id: String,
        access: Access,
    },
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

/// The owner, as container ids, and the mode of a new file.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Access {
    pub(crate) owner: (u32, u32),
    pub(crate) mode: u32,
}

impl Access {
    pub(crate) const fn root(mode: u32) -> Self {
        Self { owner: (0, 0), mode }
    }
}
