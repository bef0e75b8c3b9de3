//! A directory in which `sandkeeper judge` runs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use cluster_tests::{Cluster, Ended};
use serde_json::Value;
use tokio::time::timeout;

pub struct Workspace {
    pub cluster: Cluster,
    /// Every command gets these flags.
    pub flags: String,
}

impl Workspace {
    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.folder().join("workspace").join(name)
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.admin_command(&format!("judge {line} {}", self.flags));
        command.current_dir(self.path(""));
        command
    }

    pub async fn judge(&self, line: &str) -> Ended {
        let output = tokio::process::Command::from(self.command(line)).kill_on_drop(true).output();
        let output = timeout(Duration::from_mins(5), Box::pin(output)).await.expect(line).unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Ended { code: output.status.code(), stdout, stderr }
    }

    /// Asserts the verdict and the exit code, and returns the report.
    pub async fn expect(&self, line: &str, verdict: &str) -> Value {
        let ended = self.judge(&format!("{line} -o json")).await;
        let report: Value = serde_json::from_str(&ended.stdout).unwrap_or_default();
        assert_eq!(report["verdict"], verdict, "{line}: {}{report}", ended.stderr);
        assert_eq!(ended.code, Some(i32::from(verdict != "accepted")), "{line}");
        report
    }
}
