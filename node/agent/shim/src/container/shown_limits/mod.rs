//! `--show-limits`: makes a container's CPU count and memory size look like its limits.
//!
//! The agent chooses the CPUs, and [`add_to`] changes the OCI spec. The shim generates files in the sandbox's directory,
//! which the OCI runtime binds over the kernel's, and keeps `meminfo` current.
//!
//! Recent OCI runtimes reset the CPU affinity that they inherit. A hook therefore pins the first process before it runs,
//! and a relay pins itself. gVisor needs none of this: it reports the affinity and the `/proc/meminfo` that it starts with.

pub(crate) mod cpus;
mod meminfo;

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use self::meminfo::Meminfo;
use crate::container_spec::{ContainerSpec, Flavor};
use crate::{PIN, SandboxDir, ShimSpec};

/// The generated files in the sandbox's directory.
const MEMINFO: &str = "meminfo";
const CPUINFO: &str = "cpuinfo";
const ONLINE: &str = "online";

/// Adds the mounts and the hook to an OCI spec. Does no I/O.
pub fn add_to(config: &mut Value, dir: &SandboxDir, container: &ContainerSpec) {
    let Some(shown) = container.shown.as_ref().filter(|_| container.program.flavor != Flavor::Runsc) else {
        return;
    };
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let mut files = Vec::new();
    if shown.memory_bytes > 0 {
        files.push((MEMINFO, "/proc/meminfo"));
    }
    if !shown.cpus.is_empty() {
        files.extend([
            (CPUINFO, "/proc/cpuinfo"),
            (ONLINE, "/sys/devices/system/cpu/online"),
            (ONLINE, cpus::RELAY_CPUS_FILE),
        ]);
        let hook = json!({ "path": path(PIN), "args": ["sandkeeper", PIN, cpus::list(&shown.cpus)] });
        push(&mut config["hooks"]["createRuntime"], hook);
    }
    for (name, destination) in files {
        let options = ["bind", "ro", "nosuid", "nodev", "noexec"];
        let bind =
            json!({ "type": "bind", "source": path(name), "destination": destination, "options": options });
        push(&mut config["mounts"], bind);
    }
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = Value::Array(vec![item]),
    }
}

/// Creates the files that [`add_to`] refers to. Returns the one that must be kept current.
pub(crate) fn generate(
    dir: &SandboxDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
) -> io::Result<Option<Meminfo>> {
    let Some(shown) = &container.shown else { return Ok(None) };
    let create = |name: &str| {
        let file = File::create_new(dir.path().join(name))?;
        file.set_permissions(Permissions::from_mode(0o444)).map(|()| file)
    };
    if !shown.cpus.is_empty() {
        writeln!(create(ONLINE)?, "{}", cpus::list(&shown.cpus))?;
        create(CPUINFO)?
            .write_all(cpus::info(&fs::read_to_string("/proc/cpuinfo")?, &shown.cpus).as_bytes())?;
        // An upgrade may have replaced the program's file.
        symlink(format!("/proc/{}/exe", std::process::id()), dir.path().join(PIN))?;
    }
    if shown.memory_bytes == 0 {
        return Ok(None);
    }
    let meminfo = Meminfo::new(create(MEMINFO)?, shown.memory_bytes, spec.clone())?;
    Ok((container.program.flavor != Flavor::Runsc).then_some(meminfo))
}

/// Shows the limits to the calling process, if it is about to become gVisor. It must have its own mount namespace.
pub(crate) fn prepare_gvisor(dir: &SandboxDir, container: &ContainerSpec) -> io::Result<()> {
    let Some(shown) = container.shown.as_ref().filter(|_| container.program.flavor == Flavor::Runsc) else {
        return Ok(());
    };
    if !shown.cpus.is_empty() {
        cpus::pin(0, &cpus::list(&shown.cpus))?;
    }
    if shown.memory_bytes > 0 {
        // gVisor can mount procfs only if one instance is fully visible.
        let whole = dir.path().join("proc");
        let none = None::<&str>;
        fs::create_dir(&whole)?;
        mount(Some("proc"), &whole, Some("proc"), MsFlags::empty(), none)?;
        mount(Some(&dir.path().join(MEMINFO)), "/proc/meminfo", none, MsFlags::MS_BIND, none)?;
    }
    Ok(())
}
