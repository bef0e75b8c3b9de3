//! A cluster with egress to the [`World`], and the calls that its sandboxes make.

use std::fs;
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use cluster_tests::{Cluster, by_name, children_of, eventually, run_command};
use sandkeeper_client::v1;

use super::world::World;
use crate::builds::harness::{DEBIAN, options};
use crate::templates::wait_pool;

/// The response of the allowed server.
pub const REACHED: &str = "hello from 198.51.100.2";
/// The response of the other one.
pub const REACHED_OTHER: &str = "hello from 198.51.100.3";
/// What curl prints for each kind of refusal.
pub const NO_NAME: &str = "Could not resolve host";
pub const TLS_DENIED: &str = "access denied";
pub const FORBIDDEN: &str = "status 403";
pub const RESET: &str = "reset by peer|Couldn't connect to server|Broken pipe";
pub const REFUSED: &str = "Couldn't connect to server";

/// Sets the header `x-key` for `api.test` to the secret `KEY`.
pub const HEADER: &str = "--egress-header api.test=X-Key:${secret:KEY}";
/// The value that [`Rig::launch`] gives the secret `KEY`.
pub const KEY: &str = "first-value";

pub const CURL: &str = "curl -sS -m 20 -w 'status %{http_code}\n'";

pub struct Rig {
    pub cluster: Cluster,
    pub world: World,
}

impl Deref for Rig {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Rig {
    /// Starts one control node and one agent, whose image has these [tools](World::image).
    pub async fn start(tools: &[&str]) -> Self {
        Self::prepare(1).await.launch(tools).await
    }

    /// Starts only the world.
    pub async fn prepare(nodes: usize) -> Self {
        let mut options = options(nodes, 1);
        options.slots = 16;
        let (world, mut cluster) = (World::start().await, Cluster::prepare(options).await);
        fs::set_permissions(cluster.folder(), fs::Permissions::from_mode(0o711)).unwrap();
        World::configure(&mut cluster);
        Self { cluster, world }
    }

    /// Starts the cluster, with the image in the agent's own store, and sets the secret `KEY`.
    pub async fn launch(mut self, tools: &[&str]) -> Self {
        World::import(tools, &self.agents[0].data_dir);
        self.cluster.start_all().await;
        set_secret(&self, KEY).await;
        self
    }

    /// Creates a template with a warm instance.
    pub async fn template(&self, name: &str, flags: &str) {
        self.cli(&format!("template create {name} --image {DEBIAN} --warm-min 1 {flags} -- exec sleep 600"))
            .await;
    }

    /// Claims a warm instance, and asserts that there was one.
    pub async fn claim(&self, name: &str, template: &str, flags: &str) {
        wait_pool(self, template, "is warm", |pool| pool.ready >= 1).await;
        let created = self.try_cli(&format!("create {name} --template {template} {flags}")).await;
        assert!(
            created.code == Some(0) && created.stderr.contains("claimed a warm instance"),
            "{created:#?}"
        );
    }

    pub async fn egress_log(&self, name: &str) -> v1::EgressLog {
        self.client().egress_log(by_name(name)).await.unwrap().log.unwrap()
    }

    /// The id of a process in a sandbox.
    pub async fn pid(&self, name: &str) -> i32 {
        let found = self.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap();
        let processes = children_of(&found.sandbox.unwrap().sandbox_id);
        processes.iter().find(|(_, line)| line == "sleep 600").expect("the workload runs").0
    }

    /// Waits until a file in a sandbox has content, and returns that.
    pub async fn wait_file(&self, name: &str, path: &str) -> String {
        eventually(&format!("{name} has {path}"), || async {
            let text = exec(self, name, &format!("cat {path} 2>/dev/null")).await;
            if text.is_empty() { Err("it is empty".to_owned()) } else { Ok(text) }
        })
        .await
    }
}

/// Sets the secret `KEY` with the command line. Returns all that this prints.
pub async fn set_secret(cluster: &Cluster, value: &str) -> String {
    let mut command = cluster.admin_command("secret set KEY --from-env VALUE");
    command.env("VALUE", value);
    let ended = run_command(command).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    ended.stdout + &ended.stderr
}

/// Creates a sandbox of the world's image, and waits until it is running.
pub async fn create(cluster: &Cluster, name: &str, flags: &str) {
    let line =
        format!("create {name} --mode strong --deadline 55s --image {DEBIAN} {flags} -- exec sleep 600");
    cluster.cli(&line).await;
}

/// Both streams of a script, which may fail.
pub async fn exec(cluster: &Cluster, name: &str, script: &str) -> String {
    cluster.cli(&format!("exec {name} -- exec 2>&1; {script}; true")).await
}

/// Like [`exec`], in the network and the root of a process. It needs neither an agent nor a control node.
pub async fn enter(pid: i32, script: &str) -> String {
    let mut command = Command::new("/usr/bin/nsenter");
    command.args(["--net", "--mount", "--root", "--target", &pid.to_string(), "/bin/sh", "-c", script]);
    command.env_clear().env("PATH", "/usr/bin:/bin");
    let ended = run_command(command).await;
    ended.stdout + &ended.stderr
}

/// Runs `program` with each of the arguments, and asserts that its output contains the text beside them. `|`
/// separates alternatives.
pub async fn expect(cluster: &Cluster, name: &str, program: &str, cases: &[(&str, &str)]) {
    let script: Vec<_> =
        cases.iter().map(|(arguments, _)| format!("{program} {arguments}; echo ====")).collect();
    let output = exec(cluster, name, &script.join("; ")).await;
    let outputs: Vec<_> = output.split_terminator("====\n").collect();
    assert_eq!(outputs.len(), cases.len(), "{output}");
    let wrong: Vec<_> = cases
        .iter()
        .zip(outputs)
        .filter(|((_, texts), output)| !texts.split('|').any(|text| output.contains(text)))
        .collect();
    assert!(wrong.is_empty(), "in {name}, {program}: {wrong:#?}");
}

/// [`expect`] for curl.
pub async fn curl(cluster: &Cluster, name: &str, cases: &[(&str, &str)]) {
    expect(cluster, name, CURL, cases).await;
}

/// [`expect`] for `probe.py`.
pub async fn probe(cluster: &Cluster, name: &str, cases: &[(&str, &str)]) {
    expect(cluster, name, "python3 /probe.py", cases).await;
}

/// Asserts that a request of a sandbox reaches `api.test`, and returns the header `x-key` that arrived.
pub async fn key_sent(cluster: &Cluster, world: &World, name: &str) -> Option<String> {
    curl(cluster, name, &[("https://api.test", REACHED)]).await;
    world.last_header("x-key")
}
