//! An image registry for one test, on loopback.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;
use test_ports::Ports;
use test_wait::blocking::eventually;

use crate::{Archive, Containerd};

/// The login that [`Registry::authenticated`] requires: a name and a password.
pub const LOGIN: (&str, &str) = ("tester", "secret");
/// The password's bcrypt hash, at the lowest cost.
const HASHED: &str = "$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";

/// Debian's docker-registry. Dropping it kills the process.
#[derive(Debug)]
pub struct Registry {
    child: Child,
    login: Option<(&'static str, &'static str)>,
    port: Ports,
    folder: TempDir,
}

impl Registry {
    /// Starts an empty registry without authentication. Panics if `docker-registry` is not installed.
    pub fn anonymous() -> Self {
        Self::start_with(None)
    }

    /// Like [`Registry::anonymous`], but it requires [`LOGIN`].
    pub fn authenticated() -> Self {
        Self::start_with(Some(LOGIN))
    }

    fn start_with(login: Option<(&'static str, &'static str)>) -> Self {
        assert!(
            crate::is_installed("docker-registry"),
            "this test needs docker-registry (on Debian: apt-get install docker-registry)"
        );
        let folder = tempfile::Builder::new().prefix("sk-reg-").tempdir().expect("a temporary folder");
        let port = Ports::take(1);
        let config = folder.path().join("config.yml");
        fs::write(&config, configuration(folder.path(), &port.addresses()[0], login.is_some()))
            .expect("it is writable");
        fs::write(folder.path().join("logins"), format!("{}:{HASHED}\n", LOGIN.0)).expect("it is writable");
        let log = File::create(folder.path().join("log")).expect("the folder is writable");
        let child = Command::new("docker-registry")
            .arg("serve")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file can be opened twice"))
            .stderr(log)
            .spawn()
            .expect("docker-registry can be started");
        let mut registry = Self { child, login, port, folder };
        eventually("the registry listens", || {
            if TcpStream::connect(registry.port.socket(0)).is_ok() {
                return Ok(());
            }
            let ended = registry.child.try_wait().expect("a child can be asked");
            assert!(ended.is_none(), "the registry has exited:\n{}", registry.log());
            Err(registry.log())
        });
        registry
    }

    /// `127.0.0.1:port`, the prefix of its image names.
    pub fn address(&self) -> String {
        self.port.addresses().remove(0)
    }

    /// Pushes an image as `repository:tag`, and returns its full name. The containerd used for the push keeps no copy.
    pub fn push(&self, containerd: &Containerd, image: &Archive, name: &str) -> String {
        let name = format!("{}/{name}", self.address());
        let archive = image.clone().named(&name).write(&self.folder.path().join("image.tar"));
        containerd.import(&archive);
        let user = self.login.map(|(user, password)| format!("{user}:{password}"));
        let login: Vec<_> = user.iter().flat_map(|user| ["--user", user]).collect();
        containerd.ctr(&[&["images", "push", "--plain-http"], &login[..], &[&name]].concat());
        containerd.ctr(&["images", "remove", "--sync", &name]);
        name
    }

    /// The number of requests whose path contains `part`.
    pub fn requests(&self, part: &str) -> usize {
        self.log().lines().filter(|line| line.contains("\"GET /v2/") && line.contains(part)).count()
    }

    /// The file of a blob. Change it to corrupt the blob.
    pub fn blob(&self, digest: &str) -> PathBuf {
        let hash = digest.trim_start_matches("sha256:");
        let blobs = self.folder.path().join("data/docker/registry/v2/blobs/sha256");
        blobs.join(&hash[..2]).join(hash).join("data")
    }

    /// Its log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = writeln!(
                std::io::stderr(),
                "the registry's last words:\n{}",
                crate::last_lines(&self.log(), 20)
            );
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn configuration(folder: &Path, address: &str, login: bool) -> String {
    let folder = folder.display();
    let auth = format!("auth:\n  htpasswd:\n    realm: test\n    path: {folder}/logins\n");
    format!(
        "version: 0.1\n\
        storage:\n  filesystem:\n    rootdirectory: {folder}/data\n\
        http:\n  addr: {address}\n\
        {}",
        if login { &auth } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root, containerd and docker-registry"]
    fn images_can_be_pushed_and_pulled() {
        let containerd = Containerd::new();
        for registry in [Registry::anonymous(), Registry::authenticated()] {
            let name = registry.push(&containerd, &Archive::busybox(), "busybox:test");
            assert!(
                !containerd.ctr(&["images", "list", "--quiet"]).contains(&name),
                "only the registry has it"
            );
            assert_eq!(registry.requests("/manifests/test"), 0);
            let login = format!("{}:{}", LOGIN.0, LOGIN.1);
            containerd.ctr(&["images", "pull", "--plain-http", "--user", &login, &name]);
            assert!(registry.requests("/busybox/manifests/") > 0, "{}", registry.log());
            // containerd would not pull an image that it has.
            containerd.ctr(&["images", "remove", "--sync", &name]);
        }
    }
}
