//! Runs CRIU. Everything here blocks.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, close};
use sandkeeper_agent_base::errors::HostProblem;
use sandkeeper_agent_base::overlay::with_own_directory;
use sandkeeper_agent_shim::container::restore::first_error;
use sandkeeper_system::programs;

/// How to get a CRIU that works.
pub const CRIU_ADVICE: &str = "install CRIU 4.1 or later, and 4.2.1 or later for Linux 7.1; on Debian, the script \
    deploy/install-criu in Sandkeeper's source does that";

/// The options of both a dump and a restore. The shim manages the control groups, and a frozen container needs no lock on
/// its network.
pub(super) const OPTIONS: [&str; 5] = [
    "--no-default-config",
    "--manage-cgroups=ignore",
    "--tcp-established",
    "--file-locks",
    "--network-lock=skip",
];
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The features for which programs choose their code when they start, or that change the saved registers.
const CPU_FEATURES: &str = "adx aes amx_tile avx avx2 avx512_bf16 avx512_vnni avx512bw avx512dq avx512f avx512vbmi \
    avx512vl avx_vnni bmi2 f16c fma gfni ospke pclmulqdq rdrand rdseed sha_ni sse4_2 vaes vpclmulqdq xsavec \
    atomics crc32 paca sha2 sha3 sme sve sve2";

/// Runs CRIU to its end. It outlives this process, because an interrupted dump can damage the container.
pub(super) fn run(command: &mut Command, log: &Path, timeout: Duration) -> io::Result<()> {
    command.args(OPTIONS).arg("--log-file").arg(log).stdout(Stdio::null()).stderr(Stdio::null());
    let mut criu = command.process_group(0).spawn()?;
    let deadline = Instant::now() + timeout;
    loop {
        match criu.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                let error = first_error(log).unwrap_or_else(|| format!("CRIU failed with {status}"));
                return Err(io::Error::other(error));
            }
            None if Instant::now() > deadline => {
                criu.kill().and_then(|()| criu.wait())?;
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("CRIU timed out after {timeout:?}"),
                ));
            }
            None => sleep(POLL_INTERVAL),
        }
    }
}

/// Checks that the `criu` in `PATH` saves and restores a process. Some versions pass `criu check`, and then fail.
pub fn check_criu() -> Result<(), String> {
    probe().map(drop).map_err(|problem| problem.reason)
}

/// Does [`check_criu`], and returns the program's path.
pub(super) fn probe() -> Result<PathBuf, HostProblem> {
    let found = programs::candidates("criu", &["/usr/local/sbin", "/usr/sbin"]).next();
    let criu = found.ok_or("criu is not in PATH")?;
    let dir = std::env::temp_dir().join(format!("sandkeeper-criu-{}", uuid::Uuid::new_v4()));
    DirBuilder::new()
        .mode(0o700)
        .create(&dir)
        .map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let result = save_and_restore(&criu, &dir);
    let _ = fs::remove_dir_all(&dir);
    result.map(|()| criu).map_err(|error| error.to_string().into())
}

/// Starts a session's leader, as CRIU needs it. This thread loses its descriptors, which CRIU may be unable to save.
fn start_subject() -> io::Result<Child> {
    unshare(CloneFlags::CLONE_FILES)?;
    let names = fs::read_dir("/proc/thread-self/fd")?.flatten();
    let open: Vec<RawFd> = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        // One of them was the directory's, and is already closed.
        let _ = close(fd);
    }
    // The output ends once the shell has closed all else.
    let mut command = Command::new("setsid");
    command.args(["sh", "-c", "exec sleep 300 >/dev/null"]).current_dir("/").env("LC_ALL", "C");
    let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    if let Some(mut output) = process.stdout.take() {
        let _ = io::copy(&mut output, &mut io::sink());
    }
    Ok(process)
}

fn save_and_restore(criu: &Path, dir: &Path) -> io::Result<()> {
    let mut process = with_own_directory(start_subject)?;
    let step = |arguments: &[&str]| {
        let mut command = Command::new(criu);
        command.args(arguments).arg("--images-dir").arg(dir).stdin(Stdio::null());
        run(&mut command, &dir.join("log"), PROBE_TIMEOUT)
    };
    let dumped = step(&["dump", "--tree", &process.id().to_string()]);
    process.kill().and_then(|()| process.wait())?;
    dumped?;
    step(&["restore", "--restore-detached"])?;
    Ok(kill(Pid::from_raw(process.id().cast_signed()), Signal::SIGKILL)?)
}

/// Names the host's architecture and those of [`CPU_FEATURES`] that it has.
pub(super) fn cpu_name() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = info.lines().find(|line| line.starts_with("flags") || line.starts_with("Features"));
    let present: BTreeSet<_> = line.unwrap_or_default().split_whitespace().collect();
    let names: Vec<_> = CPU_FEATURES.split_whitespace().filter(|name| present.contains(name)).collect();
    format!("{}-{:08x}", std::env::consts::ARCH, crc32fast::hash(names.join(" ").as_bytes()))
}
