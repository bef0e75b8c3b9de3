//! The contexts file, and the commands that need no cluster for it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use test_ports::Ports;

use crate::support::{command, text};

const SECRET: &str = "skt_not-a-real-secret";

/// A home directory with a contexts file.
struct Home(TempDir);

impl Home {
    fn with(content: &str) -> Self {
        let home = Self(tempfile::tempdir().expect("a temporary home"));
        fs::create_dir_all(home.file().parent().expect("a temporary home")).expect("a temporary home");
        fs::write(home.file(), content).expect("a temporary home");
        fs::set_permissions(home.file(), Permissions::from_mode(0o600)).expect("a temporary home");
        home
    }

    fn file(&self) -> PathBuf {
        self.0.path().join(".config/sandkeeper/contexts.toml")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command
            .env_remove("SANDKEEPER_CONTEXTS_FILE")
            .env_remove("XDG_CONFIG_HOME")
            .env("HOME", self.0.path());
        command
    }

    /// Returns both streams, which must not show the token.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let output = self.command(line).output().expect("the binary can be run");
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        assert!(!printed.contains(SECRET), "{line}: {printed}");
        printed
    }
}

fn context(name: &str, address: &str) -> String {
    format!("[contexts.{name}]\nservers = [\"{address}\"]\ntoken = \"{SECRET}\"\n")
}

#[test]
fn contexts_are_listed_switched_and_removed() {
    let ports = Ports::take(2);
    let [prod, staging] = <[String; 2]>::try_from(ports.addresses()).unwrap();
    let home = Home::with(&(context("prod", &prod) + &context("staging", &staging)));
    assert!(home.run("context use prd", 1).contains("did you mean `prod`?"));
    home.run("context use prod", 0);
    let listed: serde_json::Value = serde_json::from_str(&home.run("context list -o json", 0)).unwrap();
    let expected = serde_json::json!({
        "name": "prod", "current": true, "servers": [prod], "namespace": "", "tls": false, "credential": "token"
    });
    assert_eq!(listed["contexts"][0], expected);
    let unreachable = home.run("list", 3);
    assert!(unreachable.contains(&prod) && unreachable.contains("used context prod"), "{unreachable}");
    assert!(home.run("list --context staging", 3).contains(&staging));
    assert!(home.run("list --context none", 2).contains("there is no context none"));
    home.run(&format!("list --context prod --servers {staging}"), 2);
    home.run("context unset", 0);
    assert!(!home.run("context list", 0).contains("yes"));
    home.run("context use prod", 0);
    home.run("context remove prod", 0);
    let stored = fs::read_to_string(home.file()).unwrap();
    assert!(!stored.contains("prod") && stored.contains("staging"), "{stored}");
}

#[test]
fn a_change_keeps_a_link_and_makes_the_file_private() {
    let home = Home::with(&context("prod", "unused.invalid:1"));
    let target = home.0.path().join("dotfile");
    fs::rename(home.file(), &target).unwrap();
    symlink(&target, home.file()).unwrap();
    fs::set_permissions(&target, Permissions::from_mode(0o644)).unwrap();
    assert!(home.run("context list", 0).contains("other users can access"));
    home.run("context use prod", 0);
    assert!(home.file().is_symlink());
    assert_eq!(target.metadata().unwrap().mode() & 0o777, 0o600);

    fs::remove_file(&target).unwrap();
    nix::unistd::mkfifo(&target, nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(home.run("context unset", 1).contains("not a regular file"));
}

#[test]
fn concurrent_changes_lose_nothing() {
    let all: Vec<_> = (0..9).map(|index| context(&format!("c{index}"), "unused.invalid:1")).collect();
    let home = Home::with(&all.concat());
    let remove =
        |index| home.command(&format!("context remove c{index}")).stdout(Stdio::null()).spawn().unwrap();
    for mut child in (1..9).map(remove).collect::<Vec<_>>() {
        assert!(child.wait().unwrap().success());
    }
    let listed = home.run("context list", 0);
    assert!(listed.lines().count() == 2 && listed.contains("c0"), "{listed}");
}

#[test]
fn an_invalid_file_is_reported_and_kept_and_stops_only_commands_that_need_it() {
    let ports = Ports::take(1);
    let address = &ports.addresses()[0];
    for (content, problem) in [
        (format!("[contexts.a]\nservers = [\"{address}\"]\ntoken = {SECRET}\n"), "line 3"),
        (format!("[contexts.a]\nservers = [\"{address}\"]\ntokn = \"{SECRET}\"\n"), "tokn"),
        (format!("[contexts.a]\nservers = []\ntoken = \"{SECRET}\"\n"), "context a has no servers"),
    ] {
        let home = Home::with(&content);
        let said = home.run("list --context a", 2);
        assert!(said.contains(problem) && said.contains("contexts.toml"), "{said}");
        home.run("context unset", 1);
        assert_eq!(fs::read_to_string(home.file()).unwrap(), content);
    }
    let home = Home::with("[");
    home.run(&format!("list --servers {address}"), 3);
    home.run("version --client", 0);
    home.run(&format!("tls init {}/tls --node a", home.0.path().display()), 0);
    assert!(
        home.run("gateway --context a --config /nonexistent", 2)
            .contains("only client commands use contexts")
    );
}

#[test]
fn a_failed_login_saves_nothing() {
    let ports = Ports::take(1);
    let address = &ports.addresses()[0];
    let home = Home::with("");
    home.run(&format!("login a --servers {address} --token {SECRET}"), 3);
    assert!(home.run(&format!("login {address}"), 2).contains("--servers"));
    assert_eq!(fs::read_to_string(home.file()).unwrap(), "");
}
