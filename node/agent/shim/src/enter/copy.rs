//! Copies files instead of running a command.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::signal::{SigSet, Signal};
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_archive::{ArchiveError, Place, pack, unpack};

use super::FilesTask;

/// The buffer size in bytes, which is a pipe's capacity.
const BUFFER_BYTES: usize = 64 * 1024;

/// Runs the copy, and returns whether it succeeded. Errors go to `stderr`.
pub(super) fn copy(working_dir: &Path, files: &FilesTask, [stdin, stdout, stderr]: [OwnedFd; 3]) -> bool {
    // Block stop signals. The stream closes with them, so the copy ends at once and removes partial files.
    let mut stop_signals = SigSet::empty();
    stop_signals.extend([Signal::SIGHUP, Signal::SIGTERM, Signal::SIGINT]);
    let copied = stop_signals.thread_block().map_err(|error| error.to_string()).and_then(|()| {
        let done = match files {
            FilesTask::Read { path } => read(&working_dir.join(path), stdout),
            FilesTask::Write { path, into_directory } => {
                let path = working_dir.join(path);
                let place = if *into_directory { Place::Into(&path) } else { Place::At(&path) };
                unpack(BufReader::with_capacity(BUFFER_BYTES, File::from(stdin)), place)
            }
        };
        done.map_err(|error| with_causes(&error))
    });
    if let Err(error) = &copied {
        // The reader may be gone.
        let _ = writeln!(File::from(stderr), "{error}");
    }
    copied.is_ok()
}

fn read(path: &Path, stdout: OwnedFd) -> Result<(), ArchiveError> {
    let mut stream = BufWriter::with_capacity(BUFFER_BYTES, File::from(stdout));
    pack(path, &mut stream)
}
