//! Process 1 of a guest.
//!
//! ```text
//! process 1 (`init`)           the channel, the network, the clock; it stays in the initramfs
//! └─ the sandbox (`sandbox`)   PID, mount and cgroup namespaces; it mounts the root and becomes the supervisor
//!    └─ the workload
//! ```
//! The sandbox has a control group, which freezes it and leaves memory for process 1. Only its mount namespace holds
//! the disks, so the kernel unmounts them when it ends.
//!
//! Architecture invariant: nothing here protects the host. Root in the sandbox has all capabilities of the guest.

mod cgroup;
mod devices;
mod disk_image;
mod identity;
mod init;
mod modules;
mod network;
mod output;
mod root;
mod sandbox;
#[cfg(test)]
pub(crate) mod tests;

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;

use nix::mount::MsFlags;
use nix::sys::resource::{Resource, setrlimit};

use self::init::Init;
pub(crate) use self::modules::{MODPROBE, MODULE_LAYER};
use crate::channel;
use crate::context::Context;

/// The hidden subcommand that is process 1.
pub(crate) const COMMAND: &str = "vm-guest";
/// The directory of the initramfs that is needed only to boot.
pub(crate) const INITRAMFS_FILES: &str = "/boot";
/// The hard limit of open files, as in containers.
const MAX_OPEN_FILES: u64 = 524_288;

/// Becomes process 1 of a guest if `args` ask for that, and returns `None` otherwise. The process must have one thread.
pub fn run(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    if args.into_iter().nth(1)? != COMMAND {
        return None;
    }
    // Process 1 of a container has no program disk.
    let error = if std::process::id() == 1 && fs::exists("/program").unwrap_or(false) {
        let Err(error) = serve();
        error
    } else {
        io::Error::other("this command runs only as process 1 of a virtual machine")
    };
    // The kernel then panics, which ends the VM.
    let _ = writeln!(io::stderr(), "sandkeeper {COMMAND}: {error}");
    Some(ExitCode::FAILURE)
}

fn serve() -> io::Result<!> {
    fs::remove_dir_all(INITRAMFS_FILES).cannot("free the initramfs")?;
    root::mount("proc", "proc", "/proc", MsFlags::empty(), "")?;
    root::mount("tmpfs", "run", "/run", MsFlags::empty(), "mode=755")?;
    setrlimit(Resource::RLIMIT_NOFILE, MAX_OPEN_FILES, MAX_OPEN_FILES)
        .cannot("raise the limit of open files")?;
    cgroup::create()?;
    modules::enable().cannot("enable kernel modules")?;
    // The supervisor needs a single thread, so it is forked before the runtime exists.
    let sandbox = sandbox::fork()?;
    let port = devices::open_port()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let init = Arc::new(Init::new(sandbox)?);
        let reseed =
            |seed: &channel::Seed| sandkeeper_ioctls::reseed_random(seed).cannot("reseed the kernel");
        channel::serve(port, reseed, move |open, stream| Arc::clone(&init).handle(open, stream)).await
    })
}
