//! Plans a container that can run containers. Its shim does the rest ([`sandkeeper_agent_shim::nesting`]).

use std::collections::BTreeSet;
use std::path::Path;

use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::cgroup::{self, Group, Hierarchy, NESTED};
use sandkeeper_agent_shim::container::{ContainerSpec, Flavor, Nesting, Source};
use sandkeeper_agent_shim::nesting::namespaces;
use sandkeeper_agent_shim::supervisor::NESTING_INIT;
use sandkeeper_async::blocking;
use serde_json::{Value, json};

use super::bundle::CGROUPS;
use super::{Containers, nested_data};
use crate::runtime::container::inputs::Inputs;
use crate::runtime::container::supervisor::program;
use crate::runtime::container::{class_of, seccomp};
use crate::runtime::images::StartError;
use crate::runtime::oom_score;

/// The capabilities of a nesting container. They apply only to resources that its user namespace owns.
const CAPABILITIES: &str = "AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE \
    DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN \
    NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT \
    SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";

impl Containers {
    /// Rejects a nesting sandbox that this agent cannot confine.
    pub(super) fn admit_nesting(&self, sandbox: &SandboxSpec) -> Result<(), SpecRefusal> {
        let reason = if !self.config.allow_nesting {
            "nesting needs an agent that was started with --allow-nesting"
        } else if sandbox.network == NetworkMode::Host {
            "nesting cannot be combined with the host's network; use --network bridge"
        } else if class_of(sandbox, &self.programs)?.flavor == Flavor::Runsc {
            "nesting does not work under gVisor; use a runtime class with crun or runc"
        } else {
            return Ok(());
        };
        Err(reason.into())
    }

    /// Turns the complete descriptions of an ordinary container into those of a nesting one.
    pub(super) async fn nest(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        container: &mut ContainerSpec,
        config: &mut Value,
        groups: &[Group],
    ) -> Result<(), StartError> {
        let ids = self.ids.for_sandbox(sandbox);
        let work = self.shims.work(&sandbox.sandbox_id);
        self.create_nested_data(sandbox, &container.overlay).await?;
        let host_has = blocking(|| Nesting::DEVICES.map(|(path, _)| Path::new(path).exists())).await;

        // Volumes come later, and may cover these.
        let mut mounts: Vec<Value> = nested_data::directories(&container.overlay)
            .iter()
            .map(|data| bind(&data.path, &Path::new("/var/lib").join(data.name)))
            .collect();
        mounts.append(config["mounts"].as_array_mut().unwrap_or(&mut Vec::new()));
        mounts.retain(|mount| !path(&mount["destination"]).starts_with(CGROUPS));

        let idmapped = ids != self.ids;
        let mounted = container.image_mounts.iter().flat_map(|image| &image.lower);
        // A layer can be idmapped only once.
        let layers: BTreeSet<_> =
            container.overlay.lower.iter().chain(mounted).filter(|_| idmapped).collect();
        let layers =
            layers.into_iter().map(|layer| Source { path: layer.clone(), read_only: true, idmapped });
        let binds = mounts.iter().filter(|mount| mount["type"] == "bind").map(|mount| Source {
            path: path(&mount["source"]).to_owned(),
            read_only: mount["options"].as_array().is_some_and(|options| options.contains(&json!("ro"))),
            idmapped: idmapped && inputs.binds.iter().any(|volume| volume.source == path(&mount["source"])),
        });
        let own = self.own_group.as_ref().map(|own| own.join(&sandbox.sandbox_id));
        if matches!(self.shims.hierarchy, Hierarchy::V1(_))
            && let Some(own) = &own
        {
            // Container engines expect every controller.
            container.other_groups = cgroup::in_every_hierarchy(own);
        }
        let nesting = Nesting {
            sources: layers.chain(binds).collect(),
            groups: delegated(groups, &container.other_groups),
            scratch: work.join("nesting"),
        };

        mounts.extend(group_mounts(&nesting.groups, own.as_ref().map_or(0, |own| own.iter().count() + 1)));
        for ((device, minor), host_has) in Nesting::DEVICES.into_iter().zip(host_has) {
            let device = Path::new(device);
            match ids {
                IdMap::Rootless(_) => mounts.extend(host_has.then(|| bind(device, device))),
                _ => mounts.push(bind(&nesting.device(minor), device)),
            }
        }
        if sandbox.shows_limits() {
            // A nested user namespace may mount these only if an instance without covered files exists.
            // crun mounts them only directly below the root.
            mounts.push(json!({ "type": "proc", "source": "proc", "destination": "/.proc" }));
            mounts.push(json!({ "type": "sysfs", "source": "sysfs", "destination": "/.sys" }));
        }
        for sysfs in mounts.iter_mut().filter(|mount| mount["type"] == "sysfs") {
            sysfs["options"] = json!(["nosuid", "noexec", "nodev"]);
        }
        config["mounts"] = mounts.into();
        config["linux"]["seccomp"] = json!(seccomp::for_nesting(&self.seccomp));
        adapt_linux(&mut config["linux"], &nesting, ids);
        adapt_process(&mut config["process"], container);
        container.nesting = Some(nesting);
        Ok(())
    }
}

/// The child of each of a sandbox's groups. Those with limits come first.
fn delegated(limited: &[Group], others: &[Group]) -> Vec<Group> {
    let is_new =
        |other: &&Group| other.path.starts_with(CGROUPS) && limited.iter().all(|own| own.path != other.path);
    let child = |group: &Group| Group { path: group.path.join(NESTED), ..group.clone() };
    limited.iter().chain(others.iter().filter(is_new)).map(child).collect()
}

/// Mounts the delegated groups writable. Each is `depth` levels below the root of its hierarchy.
fn group_mounts(groups: &[Group], depth: usize) -> Vec<Value> {
    let mut mounts = super::bundle::group_mounts(groups, depth);
    // crun refuses some hosts that mount version 2 beside version 1.
    mounts.retain(|mount| !path(&mount["destination"]).ends_with("unified"));
    for mount in mounts.iter_mut().filter(|mount| mount["type"] == "bind") {
        mount["options"] = json!(["bind"]);
    }
    mounts
}

fn adapt_linux(linux: &mut Value, nesting: &Nesting, ids: IdMap) {
    if let Some(namespaces) = linux["namespaces"].as_array_mut() {
        namespaces.retain(|namespace| namespace["type"] != "user");
        namespaces.push(json!({ "type": "user", "path": nesting.user_namespace().to_string_lossy() }));
    }
    let range =
        |[inside, outside, size]: [u32; 3]| json!({ "containerID": inside, "hostID": outside, "size": size });
    for key in ["uidMappings", "gidMappings"] {
        linux[key] = namespaces::ranges(ids).into_iter().map(range).collect();
    }
    // Its root could unmount these. The files' own permissions keep it out.
    for key in ["maskedPaths", "readonlyPaths"] {
        linux[key] = json!([]);
    }
    // Only runc has these.
    if let Some(Value::String(group)) = linux.get_mut("cgroupsPath") {
        *group = format!("{group}/{NESTED}");
    }
    if let Some(Value::Array(rules)) = linux.pointer_mut("/resources/devices") {
        rules.extend(Nesting::DEVICES.map(|(_, minor)| {
            json!({ "allow": true, "type": "c", "major": Nesting::DEVICE_MAJOR, "minor": minor, "access": "rwm" })
        }));
    }
}

fn adapt_process(process: &mut Value, container: &ContainerSpec) {
    let all: Value = CAPABILITIES.split_whitespace().map(|name| format!("CAP_{name}")).collect();
    let own = if process["user"]["uid"] == 0 { all.clone() } else { json!([]) };
    process["capabilities"] = json!({ "bounding": all, "effective": own, "permitted": own });
    // Nothing inside can go below the first score, and Docker fails unless it can give its containers 0.
    process["oomScoreAdj"] = json!(*oom_score::SUPERVISOR);
    if container.reports_start {
        process["args"] = program::command(&container.supervisor, NESTING_INIT).into();
    }
}

fn path(value: &Value) -> &Path {
    Path::new(value.as_str().unwrap_or_default())
}

fn bind(source: &Path, destination: &Path) -> Value {
    let source = source.to_string_lossy();
    let destination = destination.to_string_lossy();
    json!({ "type": "bind", "source": source, "destination": destination, "options": ["bind"] })
}
