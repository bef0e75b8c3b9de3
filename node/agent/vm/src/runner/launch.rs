//! Opens a VM's files and starts QEMU. This runs as root, before the runner has a second thread.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use fork::Fork;
use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout};

use super::jail;
use super::spec::Spec;
use crate::boot::KERNEL_ARGUMENTS;
use crate::context::Context;
use crate::protocol::PORT_NAME;
use crate::qemu::{Arguments, MAX_DISKS};

/// A QEMU that has just been started.
pub(super) struct Launched {
    pub(super) pid: Pid,
    /// The guest's serial console.
    pub(super) console: PipeReader,
    /// QEMU's standard error.
    pub(super) errors: PipeReader,
    pub(super) ends: Ends,
}

/// The runner's handles to the sockets, disks and pipe that it shares with QEMU.
pub(super) struct Ends {
    pub(super) monitor: UnixStream,
    pub(super) port: UnixStream,
    pub(super) disks: Vec<File>,
    /// Takes the migration stream of a restore.
    pub(super) incoming: Option<PipeWriter>,
}

pub(super) fn launch(spec: &Spec, directory: &Path) -> io::Result<Launched> {
    let (arguments, ends) = prepare(spec)?;
    let (console, stdout) = io::pipe()?;
    let (errors, stderr) = io::pipe()?;
    let stdin = File::open("/dev/null")?;
    match jail::fork_isolated().cannot("start QEMU")? {
        Fork::Parent(pid) => Ok(Launched { pid: Pid::from_raw(pid), console, errors, ends }),
        Fork::Child => {
            drop(errors);
            let redirected =
                dup2_stdin(&stdin).and_then(|()| dup2_stdout(&stdout)).and_then(|()| dup2_stderr(&stderr));
            let Err(error) = redirected
                .map_err(io::Error::from)
                .and_then(|()| jail::exec_qemu(spec, directory, &arguments));
            let _ = writeln!(&stderr, "{error}");
            std::process::exit(1)
        }
    }
}

fn prepare(spec: &Spec) -> io::Result<(Arguments, Ends)> {
    if spec.disks.len() > MAX_DISKS {
        let count = spec.disks.len();
        return Err(io::Error::other(format!("a VM can have at most {MAX_DISKS} disks, not {count}")));
    }
    let kernel = Path::new(jail::KERNEL);
    let mut arguments = Arguments::new(&spec.machine, kernel, spec.memory_bytes, spec.cpus, KERNEL_ARGUMENTS);
    arguments.initramfs(Path::new(jail::INITRAMFS));
    // The guest must not run before the runner has deleted its memory image and dropped its privileges.
    arguments.paused();
    let (monitor, theirs) = UnixStream::pair()?;
    arguments.monitor(theirs.into());
    let (port, theirs) = UnixStream::pair()?;
    arguments.port(theirs.into(), PORT_NAME);
    let mut disks = Vec::new();
    for disk in &spec.disks {
        let file = File::options().read(true).write(!disk.read_only).open(&disk.path);
        let file = file.cannot(format!("open {}", disk.path.display()))?;
        // A save syncs the disks, and by then the runner can open no file.
        disks.push(file.try_clone()?);
        arguments.disk(file.into(), disk.read_only, &disk.serial);
    }
    if let Some(tap) = &spec.tap {
        let device = sandkeeper_ioctls::open_tap(&tap.name);
        arguments.network(device.cannot(format!("open the tap device {}", tap.name))?, tap.mac);
    }
    let mut incoming = None;
    if spec.restore.is_some() {
        let (reader, writer) = wide_pipe()?;
        arguments.incoming(reader.into());
        incoming = Some(writer);
    }
    Ok((arguments, Ends { monitor, port, disks, incoming }))
}

/// A pipe for a migration stream. If it cannot be widened, it is only slower.
pub(super) fn wide_pipe() -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(1 << 20));
    Ok((reader, writer))
}
