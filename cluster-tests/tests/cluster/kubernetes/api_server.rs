//! A `kube-apiserver` with its etcd, and a shell that uses them. The ports are fixed, so it needs a network namespace.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use cluster_tests::{Ended, Process, binary, command_of, eventually, run_command};
use serde_json::Value;
use tempfile::TempDir;

use super::repository;

const ETCD: &str = "exec etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380";

const API_SERVER: &str = "echo secret,admin,1,system:masters > tokens.csv
    openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
    exec kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
        --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 --cert-dir serving \
        --token-auth-file tokens.csv --allow-privileged --service-account-issuer https://127.0.0.1:6443 \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key";

const KUBECONFIG: &str = "
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: 'https://127.0.0.1:6443', certificate-authority: serving/apiserver.crt}}]
users: [{name: admin, user: {token: secret}}]
";

pub struct ApiServer {
    processes: Vec<Process>,
    /// The shell's working directory. It has `sandkeeper` in `bin`, and a link to `deploy`.
    dir: TempDir,
}

impl ApiServer {
    pub async fn start() -> Self {
        let dir = tempfile::Builder::new().prefix("sk-kube-").tempdir().unwrap();
        let path = dir.path();
        // Pods run as another user, who may not reach the build directory.
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(path.join("bin")).unwrap();
        let program = path.join("bin/sandkeeper");
        fs::hard_link(binary(), &program).or_else(|_| fs::copy(binary(), &program).map(drop)).unwrap();
        symlink(repository().join("deploy"), path.join("deploy")).unwrap();
        fs::write(path.join("kubeconfig"), KUBECONFIG).unwrap();

        let mut this = Self { processes: Vec::new(), dir };
        this.sh("command -V etcd; command -V kube-apiserver; command -V kubectl; command -V helm").await;
        for (script, log) in [(ETCD, "etcd.log"), (API_SERVER, "kube-apiserver.log")] {
            let process = Process::start(this.shell(script), &this.dir().join(log));
            this.processes.push(process);
        }
        this.wait_for("kubectl get --raw /readyz").await;
        this
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The search path for programs.
    pub fn path(&self) -> String {
        format!("{}/bin:{}", self.dir().display(), std::env::var("PATH").unwrap())
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = command_of(Path::new("bash"));
        command.args(["-euo", "pipefail", "-c", script]).current_dir(self.dir()).env_clear();
        command.env("PATH", self.path()).env("HOME", self.dir());
        command.env("KUBECONFIG", self.dir().join("kubeconfig"));
        command
    }

    /// Runs a script that must succeed, and returns its output.
    pub async fn sh(&self, script: &str) -> String {
        let Ended { code, stdout, stderr } = run_command(self.shell(script)).await;
        assert_eq!(code, Some(0), "{script}\n{stdout}{stderr}");
        stdout
    }

    /// Repeats a script until it succeeds.
    pub async fn wait_for(&self, script: &str) {
        eventually(&format!("`{script}` succeeds"), || async {
            let ended = run_command(self.shell(&format!("sleep 0.2; {script}"))).await;
            if ended.code == Some(0) { Ok(()) } else { Err(ended.stdout + &ended.stderr) }
        })
        .await;
    }

    /// The installation's workloads, Secrets and ConfigMaps, as the API server stores them.
    pub async fn objects(&self) -> Vec<Value> {
        let list = self.sh("kubectl -n sandkeeper get sts,ds,deploy,secret,cm -o json").await;
        serde_json::from_value(serde_json::from_str::<Value>(&list).unwrap()["items"].take()).unwrap()
    }
}

impl Drop for ApiServer {
    #[expect(clippy::print_stderr, reason = "a failed test says where its logs are")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the logs are in {}", self.dir().display());
        }
    }
}
