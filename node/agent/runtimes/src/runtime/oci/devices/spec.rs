//! Applies the edits of devices to a container's OCI spec. Pure.

use std::path::{Path, PathBuf};

use sandkeeper_agent_base::spec::is_reserved;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_devices::{self as cdi, Edits, Node, NodeType, Stage};
use sandkeeper_agent_shim::container::{DeviceNode, Devices, Flavor, Hook};
use serde_json::{Value, json};

use crate::runtime::images::StartError;

/// NVIDIA's wrapper of OCI runtimes, and its hook, give a container the GPUs that this variable names.
const VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
/// The environment of a hook that has none. It would otherwise inherit the container's, such as `LD_PRELOAD`, on the host.
const HOOK_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The edits of one container.
#[derive(Debug)]
pub(in crate::runtime::oci) struct Plan {
    edits: Edits,
    /// For each node of the edits, what the OCI runtime binds.
    sources: Vec<PathBuf>,
    nodes: Vec<DeviceNode>,
    mount_program: Option<PathBuf>,
}

impl Plan {
    /// `user` is that of the OCI spec. `mount_program` is the path of mount(8).
    pub(super) fn new(
        mut edits: Edits,
        user: &Value,
        ids: IdMap,
        mount_program: Option<PathBuf>,
    ) -> Result<Self, StartError> {
        if let IdMap::Rootless(count) = ids {
            // No process can have a group that the user namespace lacks.
            edits.groups.retain(|gid| *gid < count);
        }
        let source = |(index, node): (usize, &Node)| match ids {
            IdMap::Rootless(_) => node.host_path.clone().ok_or_else(|| {
                let path = node.path.display();
                StartError::Here(format!(
                    "the host has no node for {path}, and only an agent with root can create one"
                ))
            }),
            _ => Ok(Devices::source(index)),
        };
        let sources = edits.nodes.iter().enumerate().map(source).collect::<Result<_, _>>()?;
        let owner = |id: Option<u32>, key: &str| {
            ids.host(id.or_else(|| user[key].as_u64()?.try_into().ok()).unwrap_or(0))
        };
        let node = |node: &Node| DeviceNode {
            kind: match node.id.r#type {
                NodeType::Block => 'b',
                NodeType::Char => 'c',
                NodeType::Fifo => 'p',
            },
            major: node.id.major,
            minor: node.id.minor,
            mode: node.mode,
            uid: owner(node.uid, "uid"),
            gid: owner(node.gid, "gid"),
            read: node.read,
            write: node.write,
            is_exclusive: node.is_exclusive,
        };
        let nodes = edits.nodes.iter().map(node).collect();
        Ok(Self { edits, sources, nodes, mount_program })
    }

    /// The part of the shim.
    pub(super) fn record(&self) -> Devices {
        let poststop = self.edits.hooks.iter().filter(|hook| hook.stage == Stage::Poststop);
        Devices {
            nodes: self.nodes.clone(),
            group: None,
            shares_bundle: self.prepares_root(),
            groups: self.edits.groups.iter().copied().collect(),
            poststop: poststop.map(oci_hook).collect(),
        }
    }

    /// Whether a hook runs inside the container's namespaces, where it usually changes the root file system.
    fn prepares_root(&self) -> bool {
        self.edits.hooks.iter().any(|hook| hook.stage == Stage::CreateContainer)
    }

    /// Adds all but the nodes, to a spec that has no supervisor yet.
    pub(in crate::runtime::oci) fn add_edits(&self, config: &mut Value, flavor: Flavor, rootfs: &Path) {
        for variable in &self.edits.env {
            set_variable(config, variable);
        }
        let groups = list(&mut config["process"]["user"]["additionalGids"]);
        for group in self.edits.groups.iter().map(|gid| json!(gid)) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        for mount in &self.edits.mounts {
            insert_mount(list(&mut config["mounts"]), mount);
        }
        for hook in self.edits.hooks.iter().filter(|hook| hook.stage != Stage::Poststop) {
            add_hook(config, hook.stage, &oci_hook(hook));
        }
        // crun 1.8 makes the root read-only before these hooks, which then fail. So a last hook does that instead.
        if flavor == Flavor::Crun
            && config["root"]["readonly"] == true
            && self.prepares_root()
            && let Some(path) = self.mount_program.clone()
        {
            let args = ["mount", "-n", "-o", "remount,bind,ro", &rootfs.to_string_lossy()].map(str::to_owned);
            let hook = Hook { path, args: args.into(), env: vec![HOOK_PATH.to_owned()], timeout: None };
            add_hook(config, Stage::CreateContainer, &hook);
            config["root"]["readonly"] = json!(false);
        }
    }

    /// Adds the nodes. They come after nesting, which forbids devices on all bind mounts that it finds.
    ///
    /// They are bound and not listed as devices, because in a user namespace the OCI runtime would bind the host's node
    /// of the same path, with the host's owner.
    pub(in crate::runtime::oci) fn add_nodes(&self, config: &mut Value) {
        for (node, source) in self.edits.nodes.iter().zip(&self.sources) {
            let source = source.to_string_lossy();
            let destination = node.path.to_string_lossy();
            list(&mut config["mounts"]).push(
                json!({ "type": "bind", "source": source, "destination": destination, "options": ["bind"] }),
            );
        }
        // Only runc has these.
        if let Some(Value::Array(rules)) = config.pointer_mut("/linux/resources/devices") {
            rules.extend(self.nodes.iter().filter(|node| node.kind != 'p').map(|node| {
                let access = [if node.read { "r" } else { "" }, if node.write { "w" } else { "" }, "m"].concat();
                json!({ "allow": true, "type": node.kind, "major": node.major, "minor": node.minor, "access": access })
            }));
        }
    }
}

/// Disarms the [`VISIBLE_DEVICES`] of an image or a user. CUDA's images ask for all GPUs with it.
pub(in crate::runtime::oci) fn void_visible_devices(config: &mut Value) {
    if list(&mut config["process"]["env"]).iter().any(|entry| variable_name(entry) == VISIBLE_DEVICES) {
        set_variable(config, &format!("{VISIBLE_DEVICES}=void"));
    }
}

fn variable_name(entry: &Value) -> &str {
    entry.as_str().and_then(|entry| entry.split('=').next()).unwrap_or_default()
}

fn set_variable(config: &mut Value, variable: &str) {
    let variable = json!(variable);
    let variables = list(&mut config["process"]["env"]);
    variables.retain(|entry| variable_name(entry) != variable_name(&variable));
    variables.push(variable);
}

/// Inserts a mount before those that it would hide. At the same path, only a mount of the kernel's gives way to it.
fn insert_mount(mounts: &mut Vec<Value>, mount: &cdi::Mount) {
    let path = &mount.container_path;
    let would_hide = |other: &Value| {
        let other = Path::new(other["destination"].as_str().unwrap_or_default());
        other.starts_with(path) && !(other == path && is_reserved(path))
    };
    let index = mounts.iter().position(would_hide).unwrap_or(mounts.len());
    let source = mount.host_path.to_string_lossy();
    let destination = path.to_string_lossy();
    mounts.insert(
        index,
        json!({ "type": mount.r#type, "source": source, "destination": destination, "options": mount.options }),
    );
}

fn oci_hook(hook: &cdi::Hook) -> Hook {
    let or = |given: &[String], default: &str| {
        if given.is_empty() { vec![default.to_owned()] } else { given.to_vec() }
    };
    Hook {
        path: hook.path.clone(),
        args: or(&hook.args, &hook.path.to_string_lossy()),
        env: or(&hook.env, HOOK_PATH),
        timeout: hook.timeout_seconds(),
    }
}

fn add_hook(config: &mut Value, stage: Stage, hook: &Hook) {
    list(&mut config["hooks"][stage.name()]).push(json!(hook));
}

/// A list of the spec. A missing one is created.
fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("it has just been made a list")
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::userns::FIRST_HOST_ID;
    use sandkeeper_agent_devices::{Inventory, Sources};

    use super::*;

    const FILE: &str = "
cdiVersion: 0.7.0
kind: example.com/gpu
devices:
  - name: a
    containerEdits:
      deviceNodes: [{ path: /dev/gpu0, hostPath: /dev/zero, permissions: r, gid: 44 }]
      additionalGids: [44, 8]
containerEdits:
  env: [DRIVER=file]
  mounts: [{ hostPath: /dev, containerPath: /opt, options: [ro] }]
  hooks: [{ hookName: createContainer, path: /bin/sh }, { hookName: poststop, path: /bin/sh, env: [A=b] }]
";

    fn plan(ids: IdMap) -> Plan {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.yaml"), FILE).unwrap();
        let sources =
            Sources { kinds: vec!["example.com/gpu".to_owned()], dirs: vec![dir.path().to_owned()] };
        let edits = Inventory::scan(&sources).edits(&["example.com/gpu=a".to_owned()]).unwrap();
        Plan::new(edits, &json!({ "uid": 7, "gid": 8 }), ids, Some("/bin/mount".into())).unwrap()
    }

    fn edited(plan: &Plan, flavor: Flavor) -> Value {
        let mut config = json!({
            "root": { "readonly": true },
            "process": { "env": ["DRIVER=user", "NVIDIA_VISIBLE_DEVICES=all"], "user": { "additionalGids": [8] } },
            "mounts": [{ "destination": "/dev" }, { "destination": "/opt/data" }],
            "linux": { "resources": { "devices": [{ "allow": false }] } },
        });
        void_visible_devices(&mut config);
        plan.add_edits(&mut config, flavor, Path::new("/rootfs"));
        plan.add_nodes(&mut config);
        config
    }

    #[test]
    fn a_container_gets_every_kind_of_edit() {
        let plan = plan(IdMap::Identity);
        let config = edited(&plan, Flavor::Runc);
        assert_eq!(config["process"]["env"], json!(["NVIDIA_VISIBLE_DEVICES=void", "DRIVER=file"]));
        assert_eq!(config["process"]["user"]["additionalGids"], json!([8, 44]));
        let destinations: Vec<_> =
            config["mounts"].as_array().unwrap().iter().map(|it| &it["destination"]).collect();
        assert_eq!(destinations, ["/dev", "/opt", "/opt/data", "/dev/gpu0"]);
        assert_eq!(config["mounts"][1]["options"], json!(["ro", "bind"]));
        let rule = json!({ "allow": true, "type": "c", "major": 1, "minor": 5, "access": "rm" });
        assert_eq!(config["linux"]["resources"]["devices"], json!([{ "allow": false }, rule]));
        let hook = json!({ "path": "/bin/sh", "args": ["/bin/sh"], "env": [HOOK_PATH] });
        assert_eq!(config["hooks"], json!({ "createContainer": [hook] }));
        assert_eq!(config["root"]["readonly"], true);
        assert_eq!(plan.record().poststop[0].env, ["A=b"]);
    }

    #[test]
    fn under_crun_the_root_becomes_read_only_after_the_hooks() {
        let config = edited(&plan(IdMap::Identity), Flavor::Crun);
        assert_eq!(config["root"]["readonly"], false);
        let last = &config["hooks"]["createContainer"][1];
        assert_eq!(last["args"], json!(["mount", "-n", "-o", "remount,bind,ro", "/rootfs"]));
    }

    #[test]
    fn nodes_and_groups_follow_the_user_namespace() {
        let shifted = plan(IdMap::Shifted);
        assert_eq!((shifted.nodes[0].uid, shifted.nodes[0].gid), (FIRST_HOST_ID + 7, FIRST_HOST_ID + 44));
        assert_eq!(shifted.sources, [Devices::source(0)]);
        let rootless = plan(IdMap::Rootless(10));
        assert_eq!(rootless.sources, [Path::new("/dev/zero")]);
        assert_eq!(rootless.record().groups, [8]);
    }
}
