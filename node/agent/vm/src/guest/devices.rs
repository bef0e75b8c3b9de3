//! Finds the virtio devices by the names that the runner gave them.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;

use crate::context::Context;
use crate::protocol::PORT_NAME;

/// How long the port may take to appear. Its driver learns of it after it has loaded.
const PORT_DEADLINE: Duration = Duration::from_secs(30);

/// Opens the port to the runner, in non-blocking mode.
pub(super) fn open_port() -> io::Result<OwnedFd> {
    let start = Instant::now();
    loop {
        let open =
            |path| File::options().read(true).write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path);
        match find("/sys/class/virtio-ports", "name", PORT_NAME).and_then(open) {
            Err(_) if start.elapsed() < PORT_DEADLINE => std::thread::sleep(Duration::from_millis(2)),
            port => return port.map(OwnedFd::from).cannot("open the port to the runner"),
        }
    }
}

/// Returns the device of the disk with this serial number.
pub(super) fn disk(serial: &str) -> io::Result<PathBuf> {
    find("/sys/block", "serial", serial)
}

fn find(class: &str, attribute: &str, value: &str) -> io::Result<PathBuf> {
    let matches = |entry: &fs::DirEntry| {
        fs::read_to_string(entry.path().join(attribute)).is_ok_and(|found| found.trim_end() == value)
    };
    let found = fs::read_dir(class)?.flatten().find(matches);
    let missing = || io::Error::new(ErrorKind::NotFound, format!("no device has the {attribute} {value:?}"));
    Ok(Path::new("/dev").join(found.ok_or_else(missing)?.file_name()))
}
