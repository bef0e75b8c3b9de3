//! Starts of crun and bubblewrap alone: no image store, control group, seccomp filter, connected network or record.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

const ECHO: [&str; 3] = ["/busybox", "echo", "hello"];

/// An OCI bundle with busybox.
pub struct Bundle(TempDir);

impl Bundle {
    pub fn new() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("rootfs"))?;
        fs::copy("/bin/busybox", dir.path().join("rootfs/busybox"))?;
        let created =
            Command::new("crun").arg("spec").current_dir(&dir).status().context("cannot run crun")?;
        ensure!(created.success(), "crun spec failed");
        let path = dir.path().join("config.json");
        let mut spec: Value = serde_json::from_slice(&fs::read(&path)?)?;
        spec["process"]["args"] = json!(ECHO);
        spec["process"]["terminal"] = json!(false);
        fs::write(path, spec.to_string())?;
        Ok(Self(dir))
    }

    /// Hides the version 2 mount of a hybrid host, which crun refuses, from the calling thread and its children.
    pub fn hide_hybrid_cgroups() -> anyhow::Result<()> {
        use nix::mount::{MsFlags, mount, umount};
        let none: Option<&str> = None;
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        // Other hosts have no such mount.
        let _ = umount("/sys/fs/cgroup/unified");
        Ok(())
    }

    pub fn crun(&self) -> Command {
        let mut command = Command::new("crun");
        command.arg("--root").arg(self.0.path().join("state"));
        command.args(["--cgroup-manager=disabled", "run", "job"]).current_dir(&self.0);
        command
    }

    pub fn bubblewrap(&self) -> Command {
        self.bubblewrap_with(&ECHO)
    }

    pub fn bubblewrap_with(&self, program: &[&str]) -> Command {
        let mut command = Command::new("bwrap");
        command
            .args("--unshare-all --bind rootfs / --proc /proc --dev /dev".split(' '))
            .args(program)
            .current_dir(&self.0);
        command
    }
}
