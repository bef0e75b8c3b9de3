//! What the host provides to all of its virtual machines.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::errors::HostProblem;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::spec::SavedMemory;
use sandkeeper_agent_base::userns::FIRST_HOST_ID;
use sandkeeper_agent_images as images;
use sandkeeper_agent_settings::QemuConfig;
use sandkeeper_system::programs;
use sandkeeper_vm::boot::{self, Kernel};
use sandkeeper_vm::qemu::{Machine, Qemu};
use sandkeeper_vocabulary::capabilities::MACHINE_PREFIX;

use crate::runtime::CreateError;

/// The user ids of virtual machines. Distributions assign none of them, and those of containers follow.
const USER_IDS: std::ops::Range<u32> = 1_900_000_000..FIRST_HOST_ID;
/// The programs that the agent itself runs, with their Debian packages.
const TOOLS: [(&str, &str); 2] = [("mkfs.ext4", "e2fsprogs"), ("nft", "nftables")];
/// The Debian packages that the runtime needs. The message about a missing one contains its name.
const PACKAGES: [&str; 7] = [
    "containerd",
    "qemu-system-x86",
    "linux-image-cloud-amd64",
    "busybox-static",
    "erofs-utils",
    "e2fsprogs",
    "nftables",
];

/// A kind of machine that the host can run.
#[derive(Clone, Debug)]
pub(super) struct Kind {
    pub(super) machine: Machine,
    /// Its feature `machine=...`.
    pub(super) feature: String,
}

/// QEMU and the boot files.
#[derive(Debug)]
pub(super) struct Host {
    /// The kind that new machines boot as.
    pub(super) booted: Kind,
    /// The kinds whose saved memory it restores: that one, and those of the lower CPU levels.
    pub(super) restored: Vec<Kind>,
    pub(super) kernel: PathBuf,
    pub(super) initramfs: PathBuf,
    pub(super) program_disk: PathBuf,
}

impl Host {
    /// Chooses the accelerator, and builds the boot files for `program` in `cache`. `builder` names the tool that builds
    /// root images. Blocks.
    pub(super) fn prepare(
        config: &QemuConfig,
        program: &Path,
        cache: &Path,
        builder: &str,
    ) -> Result<Self, HostProblem> {
        files::create_private_directory(cache).map_err(|fault| with_causes(&fault))?;
        let text = |error: io::Error| error.to_string();
        let kernel = Kernel::find(config.kernel.as_deref()).map_err(text)?;
        let probed = Qemu::find(config.qemu.as_deref())
            .and_then(|qemu| qemu.probe_for(config.accelerator, kernel.path(), cache));
        let best = probed.map_err(|error| error.to_string())?;
        let level = config.cpu_level.unwrap_or(best.cpu_level());
        let machine = best.at_each_level().find(|machine| machine.cpu_level() == level).ok_or_else(|| {
            format!("this host's CPU does not support {level}; set --vm-cpu-level {}", best.cpu_level())
        })?;
        if let Some(reason) = machine.no_kvm_reason() {
            tracing::warn!(
                reason,
                "KVM is not used; virtual machines are emulated, which is many times slower"
            );
        }
        let kind = |machine: Machine| Kind {
            feature: format!("{MACHINE_PREFIX}{}/{builder}", machine.description()),
            machine,
        };
        tracing::info!(machine = machine.description(), kernel = kernel.release(), "found QEMU");
        Ok(Self {
            initramfs: boot::initramfs(&kernel, cache).map_err(text)?,
            program_disk: boot::program_disk_with_modules(program, &kernel, cache).map_err(text)?,
            kernel: kernel.path().to_owned(),
            restored: machine.at_each_level().map(kind).collect(),
            booted: kind(machine),
        })
    }

    /// The kind of machine for a boot, or for restoring `saved`.
    pub(super) fn kind(&self, saved: Option<&SavedMemory>) -> Result<&Kind, CreateError> {
        let Some(SavedMemory { machine: needed, .. }) = saved else { return Ok(&self.booted) };
        let found = self.restored.iter().find(|kind| kind.feature == *needed);
        found.ok_or_else(|| {
            CreateError::Here(format!(
                "the saved memory needs {needed}, but this agent has {}",
                self.booted.feature
            ))
        })
    }
}

/// A message that lists everything that this host lacks for the runtime `qemu`, with the command that installs it.
/// `None`: nothing is missing. `containerd_problem` is added to the list, if the caller has found one. Blocks.
pub fn missing_for_qemu(config: &QemuConfig, containerd_problem: Option<String>) -> Option<String> {
    let mut problems = Vec::new();
    if !nix::unistd::geteuid().is_root() {
        problems.push("root is required; run this command with sudo".to_owned());
    }
    problems.extend(containerd_problem);
    problems.extend(Qemu::find(config.qemu.as_deref()).err().map(|error| error.to_string()));
    problems.extend(boot::missing(config.kernel.as_deref()).iter().map(ToString::to_string));
    for (tool, package) in TOOLS.into_iter().filter(|(tool, _)| !is_installed(tool)) {
        problems.push(format!("{tool} was not found; install the package {package}"));
    }
    let is_named = |package: &&str| problems.iter().any(|problem| problem.contains(package));
    let packages: Vec<_> = PACKAGES.into_iter().filter(is_named).collect();
    if problems.is_empty() {
        return None;
    }
    let mut message = format!("cannot run virtual machines on this host:\n  - {}", problems.join("\n  - "));
    if !packages.is_empty() {
        message += "\nOn Debian, install what is missing with:\n  sudo apt install ";
        message += &packages.join(" ");
    }
    Some(message)
}

/// Whether the agent's images are in containerd. Its first start decides that for good: it uses a containerd that is
/// configured or found, unless its own store already has images. Blocks.
pub(super) fn uses_containerd(config: &QemuConfig, data_dir: &Path) -> Result<bool, FileFault> {
    let socket = &config.containerd_address;
    let marker = data_dir.join("own-images");
    let has_containerd = socket != Path::new(images::DEFAULT_SOCKET) || socket.exists();
    let is_first_start = !data_dir.join("root-images").exists();
    if is_first_start
        && (!has_containerd
            || fs::read_dir(data_dir.join(images::DIRECTORY).join("names"))
                .is_ok_and(|mut names| names.next().is_some()))
    {
        files::replace(&marker, b"", Durability::Durable)?;
    }
    Ok(!marker.exists())
}

fn is_installed(tool: &str) -> bool {
    // The agent will run with root's search path.
    let further_dirs: &[&str] = if nix::unistd::geteuid().is_root() { &[] } else { &programs::ROOT_DIRS };
    programs::candidates(tool, further_dirs).next().is_some()
}

/// A user id that no process has. It is random, so the agents of one host need no coordination. Blocks.
pub(super) fn unused_user_id() -> u32 {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let used: BTreeSet<u32> = processes.filter_map(|entry| Some(entry.metadata().ok()?.uid())).collect();
    loop {
        let id = rand::random_range(USER_IDS);
        if !used.contains(&id) {
            return id;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_start_decides_where_the_images_are() {
        let mut config = QemuConfig::default();
        config.containerd_address = "/given/socket".into();
        for (entries, expected) in
            [(&["vm"][..], true), (&["images/names/a"], false), (&["root-images", "images/names/a"], true)]
        {
            let dir = tempfile::tempdir().unwrap();
            for entry in entries {
                fs::create_dir_all(dir.path().join(entry)).unwrap();
            }
            assert_eq!(uses_containerd(&config, dir.path()).unwrap(), expected, "{entries:?}");
            fs::create_dir_all(dir.path().join("root-images")).unwrap();
            assert_eq!(uses_containerd(&config, dir.path()).unwrap(), expected, "{entries:?}");
        }
    }

    #[test]
    fn everything_that_is_missing_is_named_at_once() {
        let mut config = QemuConfig::default();
        config.qemu = Some("/nonexistent/qemu".into());
        config.kernel = Some("/nonexistent/vmlinuz-1".into());
        let message = missing_for_qemu(&config, Some("no containerd".to_owned())).unwrap();
        let install = "sudo apt install containerd qemu-system-x86";
        for expected in ["- no containerd\n", "/nonexistent/qemu", "/nonexistent/vmlinuz-1", install] {
            assert!(message.contains(expected), "{message}");
        }
    }
}
