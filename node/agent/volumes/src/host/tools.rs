//! Runs the system's programs.

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;

use crate::error::Unsupported;

/// The timeout of a program whose work does not depend on the amount of data.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of a program that checks or grows a file system.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long one attempt to take the lock waits for the programs that a killed agent left running.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The programs that volumes need, and their usual packages.
const REQUIRED: [(&str, &str); 10] = [
    ("sh", "dash"),
    ("cp", "coreutils"),
    ("timeout", "coreutils"),
    ("mount", "mount"),
    ("losetup", "mount"),
    ("fsfreeze", "util-linux"),
    ("mkfs.ext4", "e2fsprogs"),
    ("e2fsck", "e2fsprogs"),
    ("resize2fs", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
];

/// Checks that this process can have volumes: it is root, and has loop devices and the necessary programs.
pub fn supported() -> Result<(), Unsupported> {
    if !rustix::process::geteuid().is_root() {
        return Err(Unsupported("volumes need an agent that runs as root".to_owned()));
    }
    if let Err(error) = File::options().read(true).write(true).open("/dev/loop-control") {
        return Err(Unsupported(format!(
            "volumes need loop devices: cannot open /dev/loop-control: {error}"
        )));
    }
    let path = search_path();
    for (program, package) in REQUIRED {
        if !std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
            return Err(Unsupported(format!("volumes need the program {program}; install {package}")));
        }
    }
    Ok(())
}

fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").filter(|path| !path.is_empty()).unwrap_or_else(|| "/bin".into());
    path.push(":/usr/sbin:/sbin:/usr/bin:/bin");
    path
}

/// The error of [`Tools::lock`] while another process holds the lock.
#[derive(Debug, thiserror::Error)]
#[error("{} is locked by another agent, or by a program that one started; wait for it to exit", .0.display())]
pub(super) struct Locked(PathBuf);

/// Starts programs under the lock of the volume directory.
///
/// Each program inherits the lock as its standard input. If the agent is killed, its programs finish their work,
/// and the next agent waits for them before it looks at any mount or image.
#[derive(Debug, Default)]
pub(super) struct Tools {
    lock: Mutex<Option<File>>,
}

impl Tools {
    pub(super) fn lock(&self, path: &Path) -> Result<()> {
        if self.lock.lock().is_some() {
            return Ok(());
        }
        let file = File::options().read(true).append(true).create(true).open(path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(20));
                }
                Err(TryLockError::WouldBlock) => return Err(Locked(path.to_owned()).into()),
                Err(TryLockError::Error(error)) => bail!("cannot lock {}: {error}", path.display()),
            }
        }
        *self.lock.lock() = Some(file);
        Ok(())
    }

    pub(super) fn unlock(&self) {
        self.lock.lock().take();
    }

    /// A command that gets neither the agent's credentials nor the signals for its process group.
    pub(super) fn untimed(&self, program: &str) -> Result<Command> {
        let lock = self.lock.lock().as_ref().context("the volume manager has shut down")?.try_clone()?;
        let mut command = Command::new(program);
        command.env_clear().env("PATH", search_path()).env("LC_ALL", "C").stdin(lock).process_group(0);
        Ok(command)
    }

    /// Runs a program with options and paths. The timeout also applies after the agent has died.
    pub(super) fn output(&self, limit: Duration, words: &[&str], paths: &[&Path]) -> Result<Output> {
        let mut command = self.untimed("timeout")?;
        command.args(["--foreground", "--signal=KILL", &limit.as_secs().to_string()]).args(words).args(paths);
        command.output().with_context(|| format!("cannot run {}", words[0]))
    }

    /// Runs a program as [`Self::output`] does, and fails unless it succeeds. Returns its standard output.
    pub(super) fn run(&self, limit: Duration, words: &[&str], paths: &[&Path]) -> Result<String> {
        checked(words[0], &self.output(limit, words, paths)?)
    }
}

/// The standard output of a program that has succeeded.
pub(super) fn checked(program: &str, output: &Output) -> Result<String> {
    // `timeout` exits with 128 plus the number of SIGKILL.
    ensure!(output.status.code() != Some(137), "{program} timed out or was killed");
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let words: Vec<_> = stderr.split_whitespace().chain(stdout.split_whitespace()).take(80).collect();
        bail!("{program} failed ({}): {}", output.status, words.join(" "));
    }
    Ok(stdout.into_owned())
}
