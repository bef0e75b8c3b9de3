//! Runs the Python and JavaScript tests in `cluster-tests/tests/scripts/gateway/` against gateways.
//!
//! `SANDKEEPER_TEST_PYTHON` names the interpreter. The default is `python3`.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use std::time::Duration;

use cluster_tests::scripts::python;
use cluster_tests::{Cluster, Process, command_of, eventually_for};

use super::containers::IMAGE;
use super::gateways::Gateways;

/// How long one run of pytest or node may take on a busy machine.
const TIME_LIMIT: Duration = Duration::from_mins(6);

/// The environment of the scripts. Every URL in it is on loopback, because the SDKs' defaults are E2B's cloud.
pub struct Scripts {
    variables: Vec<(String, OsString)>,
    folder: PathBuf,
    time_limit: Duration,
}

impl Scripts {
    /// Points the SDKs at the first gateway.
    pub fn new(cluster: &Cluster, gateways: &Gateways) -> Self {
        let urls: Vec<_> = (0..gateways.processes.len()).map(|index| gateways.url(index)).collect();
        let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
        Self { variables: Vec::new(), folder: cluster.folder().to_owned(), time_limit: TIME_LIMIT }
            .env("E2B_API_KEY", sandkeeper_client::text::to_e2b_key(&gateways.token))
            .env("E2B_API_URL", &urls[0])
            .env("E2B_SANDBOX_URL", &urls[0])
            .env("E2B_VOLUME_API_URL", &urls[0])
            .env("E2B_DOMAIN", gateways.domain(0))
            .env("SANDKEEPER_SERVERS", servers.join(","))
            .env("SANDKEEPER_TEST_BINARY", cluster.binary())
            .env("SANDKEEPER_TEST_GATEWAYS", urls.join(","))
            .env("SANDKEEPER_TEST_IMAGE", IMAGE)
    }

    /// Adds or replaces a variable.
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.variables.push((name.to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Replaces the time limit of a run.
    pub fn within(self, time_limit: Duration) -> Self {
        Self { time_limit, ..self }
    }

    /// `cluster-tests/tests/scripts/gateway/`.
    pub fn root() -> PathBuf {
        let package =
            std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        Path::new(&package).join("tests/scripts/gateway")
    }

    /// Runs pytest in `python/`, and asserts that it passes.
    pub async fn pytest(&self, arguments: &[&str]) {
        let pytest = ["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"];
        self.run(&python(), "python", &[&pytest[..], arguments].concat()).await;
    }

    /// Runs `node --test` in `javascript/`, and asserts that it passes.
    pub async fn node_test(&self, arguments: &[&str]) {
        let root = Self::root();
        let is_installed = root.ancestors().any(|directory| directory.join("node_modules/e2b").exists());
        assert!(is_installed, "run `npm ci` in {}", root.display());
        self.run(
            Path::new("node"),
            "javascript",
            &[&["--test", "--test-reporter=spec"][..], arguments].concat(),
        )
        .await;
    }

    async fn run(&self, program: &Path, directory: &str, arguments: &[&str]) {
        let mut command = command_of(program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy().to_ascii_uppercase();
            if text.starts_with("E2B_") || text.ends_with("_PROXY") {
                command.env_remove(name);
            }
        }
        command.args(arguments).envs(self.variables.iter().cloned());
        command.current_dir(Self::root().join(directory));
        // A file keeps the output of a run that hangs.
        let log = self.folder.join(format!("{directory}-{}.log", uuid::Uuid::new_v4()));
        let mut process = Process::start(command, &log);
        eventually_for(self.time_limit, &format!("{directory} {arguments:?} has ended"), || {
            std::future::ready(
                process.has_ended().then_some(()).ok_or_else(|| format!("see {}", log.display())),
            )
        })
        .await;
        let output = String::from_utf8_lossy(&std::fs::read(&log).unwrap()).into_owned();
        assert_eq!(process.wait(), Some(0), "{directory} {arguments:?}:\n{output}");
    }
}
