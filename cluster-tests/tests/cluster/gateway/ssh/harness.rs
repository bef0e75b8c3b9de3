//! OpenSSH's clients, with keys and known hosts of their own.

use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::{Cluster, Ended, Process, eventually, run_command};
use sandkeeper_client::v1;

use super::super::harness::Gateways;

/// The host in the clients' arguments, as in `scp FILE 127.0.0.1:PATH`.
pub const HOST: &str = "127.0.0.1";

/// A person with a key, who connects to one port.
#[derive(Clone)]
pub struct Person {
    /// The private key.
    pub key: PathBuf,
    port: u16,
}

/// An `ssh` that is killed when this is dropped.
pub struct Background {
    pub process: Process,
    log: PathBuf,
}

/// Creates a key without a passphrase in the cluster's directory. `kind` is an argument of `ssh-keygen -t`.
pub async fn generate_key(cluster: &Cluster, name: &str, kind: &str) -> PathBuf {
    let file = cluster.folder().join(format!("{name}.key"));
    let mut command = Command::new("ssh-keygen");
    command.args(["-q", "-N", "", "-C", name, "-t"]).args(kind.split(' ')).arg("-f").arg(&file);
    let ended = run_command(command).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    file
}

impl Person {
    /// A person with a new Ed25519 key that is not registered, who connects to the first gateway.
    pub async fn new(cluster: &Cluster, gateways: &Gateways, name: &str) -> Self {
        Self { key: generate_key(cluster, name, "ed25519").await, port: gateways.ssh_address(0).port() }
    }

    /// Like [`Self::new`], with the key registered for the namespace `default`.
    pub async fn registered(cluster: &Cluster, gateways: &Gateways, name: &str) -> Self {
        let person = Self::new(cluster, gateways, name).await;
        person.register(cluster).await;
        person
    }

    pub async fn register(&self, cluster: &Cluster) {
        cluster.cli(&format!("ssh-key add {}", self.public_key().display())).await;
    }

    pub fn public_key(&self) -> PathBuf {
        self.key.with_extension("key.pub")
    }

    /// The same person at another port.
    pub fn at(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }

    /// One file for all people and ports of a cluster, so a client fails if two gateways have different host keys.
    pub fn known_hosts(&self) -> PathBuf {
        self.key.with_file_name("known_hosts")
    }

    /// The options for `ssh`, `scp` and `sftp`. None contains a space. For each option, the first value counts.
    pub fn options(&self) -> Vec<String> {
        let settings = [
            &format!("Port={}", self.port),
            &format!("IdentityFile={}", self.key.display()),
            &format!("UserKnownHostsFile={}", self.known_hosts().display()),
            "GlobalKnownHostsFile=/dev/null",
            "HostKeyAlias=gateway",
            "StrictHostKeyChecking=accept-new",
            "IdentitiesOnly=yes",
            "IdentityAgent=none",
            "BatchMode=yes",
            "LogLevel=ERROR",
        ];
        ["-F/dev/null".to_owned()].into_iter().chain(settings.map(|setting| format!("-o{setting}"))).collect()
    }

    /// `ssh FLAGS HOST REMOTE`. The flags are split at whitespace, and `remote` may be empty.
    pub fn ssh(&self, flags: &str, remote: &str) -> Command {
        let mut command = Command::new("ssh");
        command.args(flags.split_whitespace()).args(self.options()).arg(HOST);
        command.args((!remote.is_empty()).then_some(remote));
        command
    }

    pub async fn try_run(&self, flags: &str, remote: &str) -> Ended {
        Box::pin(run_command(self.ssh(flags, remote))).await
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn run(&self, remote: &str) -> String {
        let ended = self.try_run("", remote).await;
        assert_eq!(ended.code, Some(0), "ssh {remote}: {ended:#?}");
        ended.stdout
    }

    /// Runs a command that must fail with `code`, print nothing, and have `message` in its standard error.
    pub async fn fails(&self, flags: &str, remote: &str, code: i32, message: &str) {
        let ended = self.try_run(flags, remote).await;
        let is_expected =
            ended.code == Some(code) && ended.stdout.is_empty() && ended.stderr.contains(message);
        assert!(is_expected, "ssh {flags} {remote}: expected {code} and {message:?}: {ended:#?}");
    }

    /// Starts `ssh` without waiting for it.
    pub fn spawn(&self, flags: &str, remote: &str) -> Background {
        let log = self.key.with_extension("log");
        let log =
            (0..100).map(|number| log.with_extension(format!("{number}.log"))).find(|log| !log.exists());
        let log = log.expect("a person has fewer than 100 background clients");
        Background { process: Process::start(self.ssh(flags, remote), &log), log }
    }

    /// The id of the key.
    pub async fn id(&self) -> String {
        self.run("whoami").await.split_whitespace().nth(2).unwrap().to_owned()
    }

    /// The sandbox behind one of the person's boxes.
    pub async fn sandbox(&self, cluster: &Cluster, name: &str) -> v1::Sandbox {
        let name = format!("box-{}-{name}", self.id().await);
        let all = cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
        all.into_iter()
            .find(|sandbox| sandbox.name == name)
            .unwrap_or_else(|| panic!("{name} does not exist"))
    }
}

impl Background {
    /// Waits until the standard output or error contains `text`.
    pub async fn prints(&self, text: &str) {
        eventually(&format!("ssh prints {text:?}"), || async {
            let output = read(&self.log);
            if output.contains(text) { Ok(()) } else { Err(output) }
        })
        .await;
    }
}

pub fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap()
}

/// Waits until a sandbox is in `phase`, and returns it.
pub async fn reaches(cluster: &Cluster, sandbox: &v1::Sandbox, phase: v1::Phase) -> v1::Sandbox {
    eventually(&format!("{} is {phase:?}", sandbox.name), || async {
        match cluster_tests::get(&cluster.client(), &sandbox.sandbox_id).await {
            Ok(Some(now)) if now.phase() == phase => Ok(now),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}
