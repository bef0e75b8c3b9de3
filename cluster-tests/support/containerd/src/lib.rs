//! An isolated containerd for one test, and images built from the host's `/bin/busybox`. Its root, state and socket are
//! in a temporary directory, and its mounts in a namespace. Dropping it kills everything that it started.
//!
//! Needs root and, on Debian, the packages `containerd`, `runc` and `busybox-static`.

// This crate is test code, which fails by panicking.
#![allow(clippy::missing_panics_doc)]

mod archive;
mod leftovers;
pub mod mock;
mod registry;

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tempfile::TempDir;
use test_wait::blocking::eventually;

pub use archive::Archive;
pub use leftovers::kill_and_thaw;
pub use registry::{LOGIN, Registry};

/// The namespace of containerd that Sandkeeper uses.
pub const NAMESPACE: &str = "sandkeeper";
/// The name of [`Archive::busybox`].
pub const BUSYBOX: &str = "sandkeeper.test/busybox:latest";

/// runc's state and the shims' sockets are here regardless of containerd's configuration. Each containerd bind-mounts
/// its own directories here, so container IDs need not be unique across tests.
const RUN: [&str; 2] = ["/run/containerd/runc", "/run/containerd/s"];
/// The directory of named network namespaces. An agent makes it a shared mount, but too late for a containerd that
/// already runs in its own mount namespace. Under systemd, all mounts are already shared.
const NAMED: &str = "/run/netns";
const SHARE: &str =
    "mount --make-shared \"$0\" 2>/dev/null || { mount --bind \"$0\" \"$0\" && mount --make-shared \"$0\"; }";
const START: &str = "mount --bind \"$0/runc\" /run/containerd/runc && mount --bind \"$0/s\" /run/containerd/s && exec containerd --config \"$1\"";

/// A containerd. Dropping it kills it and all its containers.
#[derive(Debug)]
pub struct Containerd {
    /// `None` after a kill.
    child: Option<Child>,
    /// The propagation mode for mounts that others make later.
    propagation: &'static str,
    /// The directories that [`Containerd::share`] has bind-mounted.
    shared: Vec<PathBuf>,
    /// Removed last.
    folder: TempDir,
}

impl Containerd {
    /// Starts a containerd without images. Panics without root or a required tool.
    #[expect(clippy::new_without_default, reason = "it starts a process")]
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    /// Like [`Containerd::new`], with [`BUSYBOX`] imported.
    pub fn busybox() -> Self {
        let containerd = Self::new();
        containerd.import(&Archive::busybox().write(&containerd.folder.path().join("busybox.tar")));
        containerd
    }

    /// Like [`Containerd::new`], with its files under `parent`, which may be on a separate disk.
    pub fn new_in(parent: &Path) -> Self {
        if let Some(missing) = missing() {
            panic!("this test needs root and containerd: {missing}");
        }
        // A socket path is limited to 107 bytes.
        let folder =
            tempfile::Builder::new().prefix("sk-ctd-").tempdir_in(parent).expect("a temporary folder");
        fs::write(folder.path().join("config.toml"), config(folder.path())).expect("it is writable");
        for run in RUN.map(Path::new) {
            let own = folder.path().join(run.file_name().expect("it has a name"));
            fs::create_dir_all(own).and_then(|()| fs::create_dir_all(run)).expect("root can make them");
        }
        share_names();
        let mut containerd = Self { child: None, propagation: "slave", shared: Vec::new(), folder };
        containerd.restart();
        containerd
    }

    /// The socket that it listens on.
    pub fn address(&self) -> PathBuf {
        self.folder.path().join("sock")
    }

    /// Its temporary directory.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Imports and unpacks the images of an archive.
    pub fn import(&self, archive: &Path) {
        let archive = archive.to_str().expect("a path of a test");
        self.ctr(&["images", "import", "--snapshotter", "overlayfs", archive]);
    }

    /// Runs `ctr` in Sandkeeper's namespace, and returns its output.
    pub fn ctr(&self, arguments: &[&str]) -> String {
        let output = self.try_ctr(arguments);
        output.unwrap_or_else(|complaint| panic!("ctr {arguments:?}: {complaint}"))
    }

    /// The ids of all its containers.
    pub fn containers(&self) -> Vec<String> {
        words(&self.ctr(&["containers", "list", "--quiet"]))
    }

    /// The keys of its active (writable) snapshots.
    pub fn active_snapshots(&self) -> Vec<String> {
        let all = self.ctr(&["snapshots", "--snapshotter", "overlayfs", "list"]);
        let active = all.lines().filter(|line| line.split_whitespace().last() == Some("Active"));
        active.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
    }

    /// Kills containerd. Its containers keep running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("a child can be killed");
            child.wait().expect("a child can be waited for");
        }
    }

    /// Restarts containerd with its data, and waits until it responds. Kills it first if it is running.
    pub fn restart(&mut self) {
        self.kill();
        let log = File::options().create(true).append(true).open(self.folder.path().join("log"));
        let child = Command::new("unshare")
            .args(["--mount", "--propagation", self.propagation, "sh", "-c", START])
            .args([self.folder.path().to_owned(), self.folder.path().join("config.toml")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("the folder is writable"))
            .spawn();
        self.child = Some(child.expect("containerd can be started"));
        eventually("containerd responds", || {
            if UnixStream::connect(self.address()).is_ok() && self.try_ctr(&["version"]).is_ok() {
                return Ok(());
            }
            let ended = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            assert!(ended.is_none(), "containerd has exited:\n{}", self.log());
            Err(self.log())
        });
    }

    /// Restarts it so that it sees later mounts under `dir`, such as an agent's volumes. `dir` is a shared mount until this
    /// is dropped.
    pub fn share(&mut self, dir: &Path) {
        let none: Option<&str> = None;
        fs::create_dir_all(dir).expect("root can create it");
        mount(Some(dir), dir, none, MsFlags::MS_BIND, none).expect("root can bind it");
        self.shared.push(dir.to_owned());
        // Below a shared mount, it first has to leave that mount's peer group, or every later mount would appear twice.
        for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(none, dir, none, propagation, none).expect("root can share it");
        }
        self.restart();
    }

    /// Restarts containerd so that it sees no later mounts.
    pub fn restart_blind(&mut self) {
        self.propagation = "private";
        self.restart();
    }

    /// Its log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Like [`Self::ctr`], but returns the error.
    pub fn try_ctr(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(self.address()).args(["--namespace", NAMESPACE]).args(arguments);
        let output = command.output().map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = writeln!(std::io::stderr(), "containerd's last words:\n{}", last_lines(&self.log(), 20));
        }
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        leftovers::clear(self.folder.path());
        for dir in &self.shared {
            // The test's own clean-up may have unmounted it.
            let _ = umount2(dir, MntFlags::MNT_DETACH);
        }
    }
}

/// Makes agents' network namespaces visible to containerd.
fn share_names() {
    fs::create_dir_all(NAMED).expect("root can make it");
    // Without the lock, one mount could hide another.
    let shared = Command::new("flock").args([NAMED, "sh", "-c", SHARE, NAMED]).status();
    assert!(shared.expect("util-linux is installed").success(), "{NAMED} can't be shared");
}

fn is_installed(tool: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).any(|folder| folder.join(tool).is_file())
}

/// Why containerd cannot run here.
fn missing() -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("not running as root".to_owned());
    }
    let tools = [("containerd", "containerd"), ("ctr", "containerd"), ("runc", "runc")];
    let missing = tools.iter().find(|(tool, _)| !is_installed(tool)).map(|(tool, package)| (*tool, *package));
    let busybox = (!Path::new(archive::BUSYBOX_PROGRAM).exists())
        .then_some((archive::BUSYBOX_PROGRAM, "busybox-static"));
    let (tool, package) = missing.or(busybox)?;
    Some(format!("{tool} is missing (on Debian: apt-get install {package})"))
}

fn config(folder: &Path) -> String {
    let folder = folder.display();
    format!(
        r#"version = 2
root = "{folder}/root"
state = "{folder}/state"
# It would listen on a port, and look after all networks of the machine.
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "{folder}/sock"
[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/opt"
"#
    )
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root and containerd"]
    fn containers_survive_a_kill_and_are_removed_on_drop() {
        let mut containerd = Containerd::busybox();
        containerd.ctr(&["run", "--detach", BUSYBOX, "sleeper", "sleep", "1000"]);
        containerd.restart();
        assert_eq!(containerd.containers(), ["sleeper"]);
        assert_eq!(containerd.active_snapshots(), ["sleeper"]);
        assert!(containerd.ctr(&["tasks", "list"]).contains("RUNNING"));
        // The exit code is the check: on a busy machine, `ctr` can lose the output of a short-lived container.
        let check = r#"test "$(id -un) $PATH" = "root /bin""#;
        containerd.ctr(&["run", "--rm", BUSYBOX, "checker", "sh", "-c", check]);
        let folder = containerd.folder().to_owned();
        drop(containerd);
        assert!(!folder.exists());
        assert!(leftovers::processes(&folder).is_empty());
    }
}
