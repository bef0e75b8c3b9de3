//! `sandkeeper-supervisor`: a small program with only the stages that run inside a container
//! (`docs/develop/decisions/081-small-supervisor.md`).

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, ExitCode};
use std::sync::OnceLock;

use sandkeeper_proto::PRODUCT_VERSION;

/// The program's file name.
pub const NAME: &str = "sandkeeper-supervisor";
const OWN_PROGRAM: &str = "/proc/self/exe";
const WRITABLE_BY_ALL: u32 = 0o002;

/// The commit that this process was built from. Only `sandkeeper` sets it, so no other program uses a file beside it.
pub static COMMIT: OnceLock<&str> = OnceLock::new();

/// Runs this process as the small program.
pub fn main(commit: &str) -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = super::run_inside(&args) {
        return code;
    }
    let (text, code) = match args.get(1).and_then(|flag| flag.to_str()) {
        Some("-V" | "--version") => (version(commit), ExitCode::SUCCESS),
        Some("-h" | "--help") => (help(), ExitCode::SUCCESS),
        _ => (help(), ExitCode::from(2)),
    };
    io::stdout().write_all(text.as_bytes()).map_or(ExitCode::FAILURE, |()| code)
}

fn version(commit: &str) -> String {
    format!("{NAME} {PRODUCT_VERSION} (commit {commit})\n")
}

fn help() -> String {
    format!(
        "{NAME} runs inside containers, where agents start it. Keep it beside `sandkeeper`, and run that.\n"
    )
}

/// Opens the small program beside this one. `None`: there is none. Blocks.
///
/// # Errors
/// Why the file that is there cannot be used.
pub fn find() -> io::Result<Option<File>> {
    let Some(commit) = COMMIT.get() else { return Ok(None) };
    let path = fs::read_link(OWN_PROGRAM)?.with_file_name(NAME);
    let unusable = |why: &dyn std::fmt::Display| io::Error::other(format!("{} {why}", path.display()));
    let program = match File::open(&path) {
        Ok(program) => program,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unusable(&format_args!("cannot be read: {error}"))),
    };
    // In a directory such as /tmp, anybody could have put it there.
    let metadata = program.metadata()?;
    let owners = [0, fs::metadata(OWN_PROGRAM)?.uid()];
    if !owners.contains(&metadata.uid()) || metadata.mode() & WRITABLE_BY_ALL != 0 {
        return Err(unusable(&"can be changed by another user"));
    }
    // This runs the open file, because an upgrade may replace the path.
    let output = Command::new("/proc/self/fd/0").arg("--version").stdin(program.try_clone()?).output();
    let output = output.map_err(|error| unusable(&format_args!("cannot be run: {error}")))?;
    if output.stdout != version(commit).as_bytes() {
        return Err(unusable(&"is of another build"));
    }
    Ok(Some(program))
}
