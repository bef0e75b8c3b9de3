//! Egress flags, named secrets and namespace policies.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::process::{Child, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use test_ports::Ports;
use test_wait::blocking::eventually;

use crate::support::{command, text};

/// A `dev` with one node and no agents.
struct Dev {
    child: Child,
    api: String,
    dir: tempfile::TempDir,
    _ports: Ports,
}

impl Dev {
    fn start() -> Self {
        let (ports, dir) = (Ports::consecutive(30), tempfile::tempdir().expect("a temporary directory"));
        let mut dev = command(&["dev", "--nodes=1", "--agents=0", "--runtime=process", "--data-dir=cluster"]);
        dev.arg(format!("--base-port={}", ports.socket(0).port())).current_dir(&dir).stdout(Stdio::null());
        let child = dev.spawn().expect("the binary starts");
        let dev = Self { child, api: ports.socket(0).to_string(), dir, _ports: ports };
        eventually("the cluster has secrets", || dev.run("secret list").status.success());
        dev
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("SANDKEEPER_SERVERS", &self.api).env("KEY", "hunter2").current_dir(&self.dir);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("the binary runs")
    }

    /// Standard output, with single spaces between its words.
    #[track_caller]
    fn succeed(&self, line: &str) -> String {
        let output = self.run(line);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.success() && !printed.contains("hunter2"), "{line}: {printed}");
        text(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGINT);
        let _ = self.child.wait();
    }
}

#[test]
fn a_usage_error_explains_itself_and_quotes_no_credential() {
    let ports = Ports::take(1);
    for (args, says) in [
        (&["create", "a", "--egress-allow", "*.com"][..], "top-level domain"),
        (&["run", "--egress-deny", "https://a.test"], "no scheme"),
        (&["run", "--egress-header", "a.test=A: hunter2\r\nB: c"], "line break"),
        (&["create", "a", "--egress-header", "Authorization: hunter2"], "has the form"),
        (&["create", "a", "--egress-header", "a.test=Authorization:Bearer", "hunter2"], "unexpected"),
        (&["image", "build", "-t", "a", ".", "--egress-header", "*.a.test=A: hunter2"], "exact name"),
        (&["template", "install", "base", "--build-egress-header", "a.test=hunter2"], "has the form"),
        (&["update", "a", "--no-egress", "--egress-allow", "a.test"], "cannot be used with"),
        (&["update", "a", "--egress-intercept"], "cannot be changed"),
        (&["egress", "policy", "set"], "a policy needs"),
        (&["egress", "policy", "set", "--egress-header", "a.test=A: hunter2"], "cannot set headers"),
        (&["secret", "set", "KEY", "hunter2"], "cannot be an argument"),
        (&["secret", "set", "KEY=hunter2"], "cannot be an argument"),
        (&["secret", "set", "KEY", "--from-env", "hunter2"], "exported variable"),
        (&["secret", "set", "KEY"], "standard input: a secret must have"),
        (&["agent", "--network-proxy", "me:hunter2@a.test:3128"], "must be a URL"),
    ] {
        let output = command(args).env("SANDKEEPER_SERVERS", &ports.addresses()[0]).output().unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {error}");
        assert!(error.contains(says) && !error.contains("hunter2"), "{args:?}: {error}");
    }
}

#[test]
fn a_plain_dev_keeps_secrets_rules_and_policies() {
    let dev = Dev::start();
    fs::write(dev.dir.path().join("key"), "\u{feff}hunter2!\r\n").unwrap();
    assert!(dev.succeed("secret set KEY --from-env KEY").contains("KEY 1 "));
    assert!(dev.succeed("secret set KEY --from-file key -o json").contains(r#""version": "2""#));
    assert!(dev.succeed("secret list").contains("KEY 2 "));

    dev.succeed(
        "create web --image a --wait-for-capacity --egress-allow A.test,*.b.test --egress-deny c.b.test \
         --egress-header a.test=X-Key:a,${secret:KEY}",
    );
    let shown = dev.succeed("get web");
    let rules = "egress denied c.b.test egress headers a.test=X-Key: a,${secret:KEY}";
    assert!(shown.contains("*.b.test") && shown.contains(rules), "{shown}");
    dev.succeed("update web --no-egress --unset-egress deny,headers");
    let shown = dev.succeed("get web");
    assert!(shown.contains("egress none") && !shown.contains(".test"), "{shown}");

    dev.succeed("secret delete KEY");
    assert_eq!(dev.succeed("secret list"), "No secrets in namespace default.");
    let again = text(&dev.run("secret delete KEY").stderr);
    assert!(again.contains("sandkeeper secret list"), "{again}");

    dev.succeed("egress policy set -n one --no-egress");
    dev.succeed("egress policy set -n two --egress-deny a.test");
    assert_eq!(dev.succeed("egress policy list"), "NAMESPACE ALLOW DENY one nothing - two everything a.test");
    dev.succeed("egress policy delete -n one");
    assert_eq!(dev.succeed("egress policy get -n one"), "Namespace one has no egress policy.");
}

#[test]
fn a_terminal_hides_the_value_and_is_restored() {
    let dev = Dev::start();
    for is_interrupted in [false, true] {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let mut keyboard = File::from(openpt(flags).unwrap());
        unlockpt(&keyboard).unwrap();
        let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
        let echoes = || tcgetattr(&terminal).unwrap().local_modes.contains(LocalModes::ECHO);
        let mut set = dev.command("secret set KEY").stdin(terminal.try_clone().unwrap()).spawn().unwrap();
        eventually("the echo is off", || !echoes());
        if is_interrupted {
            kill(Pid::from_raw(set.id().cast_signed()), Signal::SIGINT).unwrap();
        } else {
            keyboard.write_all(b"hunter2\n").unwrap();
            let mut shown = [0; 2];
            keyboard.read_exact(&mut shown).unwrap();
            assert_eq!(&shown, b"\r\n");
        }
        assert_eq!(set.wait().unwrap().success(), !is_interrupted);
        assert!(echoes());
    }
    assert!(dev.succeed("secret list").contains("KEY 1 "));
}
