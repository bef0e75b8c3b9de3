//! The command line of `sandkeeper files`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use sandkeeper_cli_base::parse;

use crate::workload::sandbox_path::SandboxPath;

/// Read, change and watch the files of a running sandbox
///
/// Name a file as NAME:PATH. A relative path starts at the directory where the sandbox's command started, and ~ is the
/// user's home. The commands have the permissions of the sandbox's user, and need no program in the image. To copy
/// directories, use `sandkeeper cp`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper files list web:/srv\n  \
    sandkeeper files read web:/etc/os-release\n  \
    echo 'debug = true' | sandkeeper files write web:app.toml\n  \
    sandkeeper files watch -r web:/srv")]
pub struct FilesArgs {
    #[command(subcommand)]
    pub(super) command: FilesCommand,
    /// Act as USER, UID or UID:GID; containers only [default: the sandbox's user]
    #[arg(short, long, global = true, value_name = "USER")]
    pub(super) user: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum FilesCommand {
    /// Write a file's content to standard output
    #[command(
        visible_alias = "cat",
        after_help = "Examples:\n  \
        sandkeeper files read web:/etc/os-release\n  \
        sandkeeper files read web:data.bin --offset 1MiB --length 4KiB > part.bin"
    )]
    Read {
        /// The file
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// Skip this many bytes
        #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
        offset: Option<u64>,
        /// Read at most this many bytes
        #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
        length: Option<u64>,
    },
    /// Write a file from standard input or a local file
    ///
    /// The file is replaced only after all of its content has arrived, and keeps its owner and mode. If the path is a
    /// symbolic link, its target is written.
    #[command(after_help = "Examples:\n  \
        echo 'debug = true' | sandkeeper files write web:app.toml\n  \
        sandkeeper files write web:bin/deploy ./deploy.sh --mode 755 --parents\n  \
        echo '10.0.0.5 db' | sandkeeper files write web:/etc/hosts --append --user root")]
    Write {
        /// The file to write
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// The local file to read [default: standard input]
        #[arg(value_name = "FILE")]
        source: Option<PathBuf>,
        /// Permission bits in octal [default: those of the existing file, or 644]
        #[arg(short, long, value_parser = mode)]
        mode: Option<u32>,
        /// Create missing parent directories
        #[arg(short, long)]
        parents: bool,
        /// Append to the file instead of replacing it
        #[arg(short, long)]
        append: bool,
    },
    /// Show a file's type, size, mode, owner and modification time
    #[command(
        after_help = "Examples:\n  sandkeeper files stat web:/etc/passwd\n  sandkeeper files stat -L web:/bin/sh -o json"
    )]
    Stat {
        /// The file or directory
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// Describe the target of a symbolic link instead of the link
        #[arg(short = 'L', long)]
        follow_links: bool,
    },
    /// List a directory
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  \
        sandkeeper files list web:                    # the working directory\n  \
        sandkeeper files list -r web:/srv -o json"
    )]
    List {
        /// The directory
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// How many levels to list
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        depth: u32,
        /// List all levels
        #[arg(short, long, short_alias = 'R', conflicts_with = "depth")]
        recursive: bool,
    },
    /// Move or rename a file or directory within a sandbox
    ///
    /// If the destination is an existing directory, the source is moved into it. An existing file is replaced.
    #[command(
        visible_alias = "mv",
        after_help = "Examples:\n  \
        sandkeeper files move web:app.toml web:app.toml.old\n  \
        sandkeeper files move web:report.txt /srv/archive/ --parents"
    )]
    Move {
        /// The file or directory to move
        #[arg(value_name = "NAME:PATH")]
        source: SandboxPath,
        /// NAME:PATH or PATH in the same sandbox
        destination: String,
        /// Create missing parent directories
        #[arg(short, long)]
        parents: bool,
    },
    /// Remove a file or directory
    ///
    /// Symbolic links are removed, never followed.
    #[command(
        visible_alias = "rm",
        alias = "delete",
        after_help = "Examples:\n  \
        sandkeeper files remove web:core\n  \
        sandkeeper files remove -rf web:/tmp/build"
    )]
    Remove {
        /// The file or directory
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// Remove a directory with everything in it
        #[arg(short, long, short_alias = 'R')]
        recursive: bool,
        /// Succeed if the file does not exist
        #[arg(short, long)]
        force: bool,
    },
    /// Create a directory
    #[command(
        after_help = "Examples:\n  sandkeeper files mkdir -p web:/srv/site/assets\n  sandkeeper files mkdir web:~/.ssh --mode 700"
    )]
    Mkdir {
        /// The new directory
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// Permission bits in octal [default: 755]
        #[arg(short, long, value_parser = mode)]
        mode: Option<u32>,
        /// Create missing parent directories, and accept an existing directory
        #[arg(short, long)]
        parents: bool,
    },
    /// Stream the changes to a file or in a directory
    ///
    /// The command prints a line on standard error once the watch is active. It runs until you interrupt it, or until
    /// the watched directory is removed or moved.
    #[command(
        after_help = "Examples:\n  sandkeeper files watch web:app.log\n  sandkeeper files watch -r web:/srv -o json"
    )]
    Watch {
        /// The file or directory
        #[arg(value_name = "NAME:PATH")]
        target: SandboxPath,
        /// Also watch all subdirectories, including new ones
        #[arg(short, long, short_alias = 'R')]
        recursive: bool,
    },
}

fn mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777 && !text.starts_with('+'));
    mode.ok_or_else(|| "expected permission bits in octal, such as 644 or 0755".to_owned())
}
