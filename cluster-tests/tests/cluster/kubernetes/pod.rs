//! Runs the containers of a stored workload as plain processes, in place of a kubelet.
//!
//! Each pod gets a directory and a loopback address. Mount paths and `0.0.0.0` in its commands and files are replaced
//! with those. Host paths stay as they are.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cluster_tests::{Process, eventually, http_get, run_command};
use serde_json::Value;
use tokio::net::TcpStream;

use super::api_server::ApiServer;

pub struct Pod {
    process: Process,
    ip: String,
    container: Value,
}

impl Pod {
    /// Starts a pod of the workload `kind/name`. `name` is also that of its machine.
    pub async fn start(api: &ApiServer, workload: &str, name: &str, ip: &str) -> Self {
        let objects = api.objects().await;
        let (kind, workload) = workload.split_once('/').unwrap();
        let spec = &find(&objects, kind, workload)["spec"]["template"]["spec"];
        let root = api.dir().join(name);
        let kubelet = Kubelet { objects: &objects, spec, root, name, ip, path: api.path() };
        let container = spec["containers"][0].clone();
        kubelet.mount(&container);
        for init in list(&spec["initContainers"]) {
            let ended = run_command(kubelet.command(init)).await;
            assert_eq!(ended.code, Some(0), "{ended:#?}");
        }
        let process = Process::start(kubelet.command(&container), &api.dir().join(format!("{name}.log")));
        Self { process, ip: ip.to_owned(), container }
    }

    /// The address of a named port.
    pub fn address(&self, name: &str) -> String {
        let port = list(&self.container["ports"]).iter().find(|port| port["name"] == name).unwrap();
        format!("{}:{}", self.ip, port["containerPort"])
    }

    /// Waits until a probe passes.
    pub async fn passes(&self, probe: &str) {
        let probe = &self.container[probe];
        eventually(&format!("{} passes {probe}", self.ip), || async {
            let Some(get) = probe.get("httpGet") else {
                let connected = TcpStream::connect(self.address(text(&probe["tcpSocket"]["port"]))).await;
                return connected.map(drop).map_err(|error| error.to_string());
            };
            let (code, body) = http_get(&self.address(text(&get["port"])), text(&get["path"])).await?;
            if code == 200 { Ok(()) } else { Err(body) }
        })
        .await;
    }

    /// Sends SIGTERM, and expects a clean exit.
    pub fn delete(mut self) {
        assert_eq!(self.process.terminate(), Some(0), "{}", self.ip);
    }
}

struct Kubelet<'a> {
    objects: &'a [Value],
    spec: &'a Value,
    root: PathBuf,
    name: &'a str,
    ip: &'a str,
    path: String,
}

impl Kubelet<'_> {
    /// The mount paths of a container that are not host paths, with their volumes. A claim has no volume.
    fn mounts<'a>(&'a self, container: &'a Value) -> impl Iterator<Item = (&'a str, &'a Value)> {
        let mounts = list(&container["volumeMounts"]).iter().map(|mount| {
            let volume = list(&self.spec["volumes"]).iter().find(|volume| volume["name"] == mount["name"]);
            (text(&mount["mountPath"]), volume.unwrap_or(&Value::Null))
        });
        // The pod's own directory may be in /tmp.
        mounts.filter(|(path, volume)| volume["hostPath"].is_null() && *path != "/tmp")
    }

    fn translate(&self, container: &Value, text: &str) -> String {
        // The agent's start script must not move it out of the test's cgroups.
        let paths = self.mounts(container).map(|(path, _)| path).chain(["/sys/fs/cgroup"]);
        let inside = |text: String, path| text.replace(path, &format!("{}{path}", self.root.display()));
        paths.fold(text.replace("0.0.0.0", self.ip), inside)
    }

    /// Creates the volumes, with the owners and modes that a kubelet gives them.
    fn mount(&self, container: &Value) {
        fs::create_dir_all(self.root.join("sys/fs/cgroup")).unwrap();
        fs::write(self.root.join("sys/fs/cgroup/cgroup.controllers"), "").unwrap();
        let group = self.spec["securityContext"]["fsGroup"].as_u64().map(|id| id as u32);
        let own = |path: &Path, mode: u64| {
            chown(path, None, group).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode as u32)).unwrap();
        };
        for (path, volume) in self.mounts(container) {
            let dir = self.root.join(&path[1..]);
            fs::create_dir_all(&dir).unwrap();
            let (files, source) = match (volume.get("secret"), volume.get("configMap")) {
                (Some(secret), _) => (self.data("Secret", &secret["secretName"]), secret),
                (_, Some(map)) => (self.data("ConfigMap", &map["name"]), map),
                _ => {
                    own(&dir, 0o2775);
                    continue;
                }
            };
            for (name, contents) in files {
                fs::write(dir.join(&name), self.translate(container, &contents)).unwrap();
                own(&dir.join(name), source["defaultMode"].as_u64().unwrap());
            }
            own(&dir, 0o555);
        }
    }

    fn data(&self, kind: &str, name: &Value) -> BTreeMap<String, String> {
        let decode = |value: &str| match kind {
            "Secret" => String::from_utf8(BASE64_STANDARD.decode(value).unwrap()).unwrap(),
            _ => value.to_owned(),
        };
        let data = find(self.objects, kind, text(name))["data"].as_object().unwrap();
        data.iter().map(|(key, value)| (key.clone(), decode(text(value)))).collect()
    }

    fn command(&self, container: &Value) -> Command {
        let secrets = list(&container["envFrom"]).iter();
        let mut env: BTreeMap<_, _> =
            secrets.flat_map(|from| self.data("Secret", &from["secretRef"]["name"])).collect();
        for variable in list(&container["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                None => text(&variable["value"]),
                Some("metadata.name" | "spec.nodeName") => self.name,
                Some("metadata.namespace") => "sandkeeper",
                Some("status.hostIP") => self.ip,
                Some(field) => panic!("{field} is not supported"),
            };
            env.insert(text(&variable["name"]).to_owned(), value.to_owned());
        }
        let expand = |word: &str| {
            let word = self.translate(container, word).replace("$$", "$");
            env.iter().fold(word, |word, (name, value)| word.replace(&format!("$({name})"), value))
        };
        let entrypoint = container["command"].is_null().then_some("sandkeeper");
        let words = list(&container["command"]).iter().chain(list(&container["args"])).map(text);
        let words: Vec<_> = entrypoint.into_iter().chain(words).map(expand).collect();
        let id = |key: &str| {
            let id =
                container["securityContext"][key].as_u64().or(self.spec["securityContext"][key].as_u64());
            id.unwrap() as u32
        };
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env_clear().envs(&env).env("PATH", &self.path).current_dir("/");
        // A name in /etc/hosts then has all its addresses, like that of a headless Service.
        command.env("RESOLV_MULTI", "on").uid(id("runAsUser")).gid(id("runAsGroup"));
        command
    }
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = objects.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}
