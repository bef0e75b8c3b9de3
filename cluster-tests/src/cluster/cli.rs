//! Runs the command line against a cluster.

use super::Cluster;
use crate::{Ended, run_program};

impl Cluster {
    /// Runs a command of the cluster's binary against the running nodes. Text after ` -- ` is a shell script for the
    /// sandbox, and the rest is split at whitespace.
    pub async fn try_cli(&self, line: &str) -> Ended {
        let servers: Vec<_> = self.running().iter().map(|node| self.nodes[*node].api.as_str()).collect();
        let servers = servers.join(",");
        let (words, script) =
            line.split_once(" -- ").map_or((line, None), |(words, rest)| (words, Some(rest)));
        let mut arguments = vec!["--servers", &servers];
        arguments.extend(words.split_whitespace());
        arguments.extend(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
        run_program(self.binary(), arguments).await
    }

    /// Like [`Cluster::try_cli`], but asserts that the command succeeds, and returns its standard output.
    pub async fn cli(&self, line: &str) -> String {
        let ended = self.try_cli(line).await;
        assert_eq!(ended.code, Some(0), "sandkeeper {line}: {ended:#?}");
        ended.stdout
    }
}
