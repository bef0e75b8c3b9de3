//! Runs the command line against a cluster.

use std::process::Command;

use super::Cluster;
use crate::{Ended, command_of, run_command};

impl Cluster {
    /// A command of the cluster's binary against the running nodes, without credentials. Text after ` -- ` is a shell
    /// script for the sandbox, and the rest is split at whitespace.
    pub fn command(&self, line: &str) -> Command {
        let servers: Vec<_> = self.running().iter().map(|node| self.nodes[*node].api.as_str()).collect();
        let (words, script) =
            line.split_once(" -- ").map_or((line, None), |(words, rest)| (words, Some(rest)));
        let mut command = command_of(self.binary());
        command.args(["--servers", &servers.join(",")]).args(words.split_whitespace());
        command.args(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
        command
    }

    /// Imports an image into the own store of every agent.
    pub async fn import(&self, image: &test_containerd::Archive) {
        let archive = image.write(&self.folder().join("image.tar"));
        for agent in &self.agents {
            self.cli(&format!(
                "agent image import {} --data-dir {}",
                archive.display(),
                agent.data_dir.display()
            ))
            .await;
        }
    }

    /// Runs a [command](Cluster::command) with all rights.
    pub async fn try_cli(&self, line: &str) -> Ended {
        Box::pin(run_command(self.admin_command(line))).await
    }

    /// A [command](Cluster::command) with all rights.
    pub fn admin_command(&self, line: &str) -> Command {
        let mut command = self.command(line);
        if self.admin.is_some() {
            command.env("SANDKEEPER_CA_FILE", self.ca_file());
            command.env("SANDKEEPER_CERT_FILE", self.tls_dir_of_admin().join("tls.crt"));
            command.env("SANDKEEPER_KEY_FILE", self.tls_dir_of_admin().join("tls.key"));
        }
        command
    }

    /// Like [`Cluster::try_cli`], but asserts that the command succeeds, and returns its standard output.
    pub async fn cli(&self, line: &str) -> String {
        stdout(line, self.try_cli(line).await)
    }

    /// Runs a [command](Cluster::command) with a token as its only credential.
    pub async fn try_cli_with_token(&self, secret: &str, line: &str) -> Ended {
        let mut command = self.command(line);
        if self.admin.is_some() {
            command.env("SANDKEEPER_CA_FILE", self.ca_file());
        }
        command.env("SANDKEEPER_TOKEN", secret);
        Box::pin(run_command(command)).await
    }

    /// Like [`Cluster::try_cli_with_token`], but asserts that the command succeeds, and returns its standard output.
    pub async fn cli_with_token(&self, secret: &str, line: &str) -> String {
        stdout(line, self.try_cli_with_token(secret, line).await)
    }
}

fn stdout(line: &str, ended: Ended) -> String {
    assert_eq!(ended.code, Some(0), "sandkeeper {line}: {ended:#?}");
    ended.stdout
}
