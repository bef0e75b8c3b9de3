//! A user's machine with Linux or Windows, and the cluster that it uses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::scripts::{printed_path, run, script};
use cluster_tests::{Cluster, Ended, binary, run_command};

use crate::builds::harness::{BASE, options, start};

pub const CROSS: &str = "cluster-tests/tests/scripts/laptops/cross";

/// The first call builds it.
pub fn windows_program() -> PathBuf {
    printed_path(script(CROSS).arg("build"))
}

/// A secured cluster with the running sandbox `web`, and the secret of a user's token.
pub async fn cluster() -> (Cluster, String) {
    // The build would starve a running cluster.
    windows_program();
    let cluster = start(options(1, 1)).await;
    cluster
        .cli(&format!(
            "create web --image {BASE} -- echo héllo; echo served >/tmp/index.html; exec httpd -f -h /tmp"
        ))
        .await;
    cluster.cli("wait web --for running").await;
    // `mcp` refuses a token with a grant.
    let token = cluster.cli("token create user --role user").await.trim().to_owned();
    (cluster, token)
}

pub struct Laptop {
    /// Has the user's settings, or all of Wine's files.
    home: PathBuf,
    /// The working directory.
    pub work: PathBuf,
    /// `None`: it runs Linux.
    windows_program: Option<PathBuf>,
}

impl Laptop {
    pub async fn linux(cluster: &Cluster, token: &str) -> Self {
        Self::new(cluster, "linux", None).logged_in(cluster, token).await
    }

    pub async fn windows(cluster: &Cluster, token: &str) -> Self {
        let laptop = Self::new(cluster, "windows", Some(windows_program()));
        // Wine's own processes must not inherit the pipes of a command, which would then stay open.
        for (program, argument) in [("wineserver", "--persistent"), ("wineboot", "--init")] {
            let mut command = laptop.host_command(program);
            run(command.arg(argument).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()));
        }
        laptop.logged_in(cluster, token).await
    }

    fn new(cluster: &Cluster, name: &str, windows_program: Option<PathBuf>) -> Self {
        let home = cluster.folder().join(name);
        let work = cluster.folder().join(format!("{name}-work"));
        for directory in [&home, &work] {
            fs::create_dir(directory).unwrap();
        }
        Self { home, work, windows_program }
    }

    async fn logged_in(self, cluster: &Cluster, token: &str) -> Self {
        // Notepad's line breaks.
        self.write("token", format!("{token}\r\n"));
        self.write("ca.crt", fs::read_to_string(cluster.ca_file()).unwrap().replace('\n', "\r\n"));
        let server = &cluster.nodes[0].api;
        self.succeed(&format!("login --servers {server} --ca-file ca.crt --token-file token")).await;
        self
    }

    /// The directory that the system has for an application's settings.
    pub fn settings(&self) -> PathBuf {
        if self.windows_program.is_none() {
            return self.home.join(".config");
        }
        self.home.join("drive_c/users/root/AppData/Roaming")
    }

    /// `env` carries the variables, so that a terminal's session gets them too.
    fn host_command(&self, program: impl AsRef<Path>) -> Command {
        let home = self.home.display();
        let mut command = Command::new("env");
        command.args(["--ignore-environment", "--chdir"]).arg(&self.work);
        command.args(["PATH=/usr/bin:/bin", "LANG=C.UTF-8", "USER=root", "WINEDEBUG=-all"]);
        // Wine would offer to download these components.
        command.arg("WINEDLLOVERRIDES=mscoree=;mshtml=");
        command.args([format!("HOME={home}"), format!("WINEPREFIX={home}")]).arg(program.as_ref());
        command
    }

    /// What follows ` -- ` is a script. On Windows, each `%` before it is a backslash, and else a slash.
    pub fn command(&self, line: &str) -> Command {
        let (words, script) =
            line.split_once(" -- ").map_or((line, None), |(words, script)| (words, Some(script)));
        let mut command =
            self.host_command(self.windows_program.as_ref().map_or(binary(), |_| Path::new("wine")));
        let separator = if self.windows_program.is_some() { "\\" } else { "/" };
        command.args(&self.windows_program).args(words.replace('%', separator).split_whitespace());
        command.args(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
        command
    }

    pub async fn run(&self, line: &str) -> Ended {
        Box::pin(run_command(self.command(line))).await
    }

    /// Returns the standard output.
    pub async fn succeed(&self, line: &str) -> String {
        let ended = self.run(line).await;
        assert_eq!(ended.code, Some(0), "{line}: {ended:#?}");
        ended.stdout
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.work.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.work.join(name)).unwrap()
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        if self.windows_program.is_some() {
            // This ends only the processes of this machine's own prefix.
            let _ = self.host_command("wineserver").arg("--kill").status();
        }
    }
}
