//! Runs a test with its own `/etc/hosts`, in a network namespace that has only a loopback interface.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Set in the child process to the file that is mounted on its `/etc/hosts`.
const VARIABLE: &str = "SANDKEEPER_TEST_HOSTS";

const SET_UP: &str = r#"
    ip link set lo up
    mount --bind "$SANDKEEPER_TEST_HOSTS" /etc/hosts
    mount --bind "$SANDKEEPER_TEST_HOSTS.nsswitch" /etc/nsswitch.conf
    exec "$@"
"#;

/// The only source of names for this process and its children.
pub struct Hosts(PathBuf);

impl Hosts {
    /// Runs the test with this full name again in new namespaces, where this call returns `Some`. In the outer process it
    /// asserts that the inner test has passed, and returns `None`.
    pub fn isolate(test: &str) -> Option<Self> {
        if let Some(file) = std::env::var_os(VARIABLE) {
            return Some(Self(file.into()));
        }
        let directory = tempfile::tempdir().unwrap();
        let hosts = Self(directory.path().join("hosts"));
        hosts.set([]);
        fs::write(hosts.0.with_extension("nsswitch"), "passwd: files\ngroup: files\nhosts: files\n").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", SET_UP, "sh"]).arg(std::env::current_exe().unwrap());
        command.args(["--exact", "--ignored", test]);
        command.env(VARIABLE, &hosts.0).env("SANDKEEPER_TEST_BINARY", cluster_tests::binary());
        let output = command.output().expect("this test needs unshare");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
        None
    }

    /// Replaces all entries with these pairs of an address and a name.
    pub fn set(&self, entries: impl IntoIterator<Item = (String, String)>) {
        let lines: Vec<_> =
            entries.into_iter().map(|(address, name)| format!("{address} {name}\n")).collect();
        // A rename would not show through the bind mount.
        fs::write(&self.0, format!("127.0.0.1 localhost\n{}", lines.concat())).unwrap();
    }
}
