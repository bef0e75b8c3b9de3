//! Saves a measurement's output, with the date, the commit and the CPU.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;
use std::{env, thread};

use anyhow::Context;
use nix::unistd::dup2_stdout;

use crate::common::repository;

/// Copies the standard output of this process and its children into a file, until it is dropped.
pub struct Transcript {
    path: PathBuf,
    file: File,
    tee: Child,
    original_stdout: OwnedFd,
    succeeded: bool,
}

impl Transcript {
    pub fn start(name: &str) -> anyhow::Result<Self> {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let conditions = conditions(&now)?;
        let target = env::var_os("CARGO_TARGET_DIR").map_or(repository().join("target"), PathBuf::from);
        let directory = target.join("measurements");
        let path = directory.join(format!("{name}-{}.txt", now.replace(['-', ':'], "")));
        let mut file = fs::create_dir_all(&directory)
            .and_then(|()| File::options().create(true).append(true).open(&path))
            .with_context(|| format!("cannot create {}", path.display()))?;
        let arguments: Vec<_> = env::args_os().skip(1).collect();
        writeln!(file, "measure {}\n{conditions}\n", arguments.join(OsStr::new(" ")).display())?;
        // Standard output has only the results, which may be JSON.
        eprintln!("{conditions}");

        // With `-i`, tee survives Ctrl-C, so a script can still print while it cleans up.
        let tee = Command::new("tee").args(["-a", "-i"]).arg(&path).stdin(Stdio::piped()).spawn();
        let mut tee = tee.context("cannot run tee")?;
        let original_stdout = io::stdout().as_fd().try_clone_to_owned()?;
        dup2_stdout(tee.stdin.take().context("tee has no input")?)?;
        Ok(Self { path, file, tee, original_stdout, succeeded: false })
    }

    /// Records a success. After an error or a panic, the file ends with `FAILED` instead.
    pub fn finish(mut self) {
        self.succeeded = true;
    }
}

impl Drop for Transcript {
    fn drop(&mut self) {
        let _ = io::stdout().flush();
        // This closes the pipe, which ends tee.
        if dup2_stdout(&self.original_stdout).is_ok() {
            let _ = self.tee.wait();
        }
        let _ = writeln!(self.file, "\n{}", if self.succeeded { "Finished" } else { "FAILED" });
        eprintln!("Saved in {}", self.path.display());
    }
}

/// Describes when, where and what is measured.
fn conditions(now: &str) -> anyhow::Result<String> {
    let mut git = Command::new("git");
    git.current_dir(repository()).args(["describe", "--always", "--dirty", "--exclude=*"]);
    let commit = output_of(&mut git).unwrap_or_else(|| "unknown".to_owned());
    let cpus = thread::available_parallelism()?;
    let details = output_of(Command::new("lscpu").env("LC_ALL", "C")).unwrap_or_default();
    let model =
        details.lines().find_map(|line| line.strip_prefix("Model name:")).map_or("unknown", str::trim);
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    let text = format!("Measured on {now} at commit {commit} ({profile} build), on {cpus} CPUs ({model}).");

    // A binary that is built on demand has the same commit and profile.
    let Some(binary) = env::var_os("SANDKEEPER_TEST_BINARY") else { return Ok(text) };
    let version = output_of(Command::new(&binary).arg("--version"))
        .with_context(|| format!("cannot run {}; check SANDKEEPER_TEST_BINARY", binary.display()))?;
    Ok(format!("{text}\nSANDKEEPER_TEST_BINARY is {}: {version}.", binary.display()))
}

fn output_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
