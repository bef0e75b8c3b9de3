//! Loop devices that stand in for hardware, and the CDI files that describe them. Needs root, losetup and jq.
//!
//! The first line of each device is the name of its node, such as `nvidia0`.
//!
//! | File | Kind | Devices | A container also gets |
//! | --- | --- | --- | --- |
//! | `disks.json` | `example.com/disk` | `disk0` and `disk1`, at `/dev/diskN` | `DISKN=present` |
//! | `nvidia.yaml` | `nvidia.com/gpu` | Two GPUs, at `/dev/nvidiaN` | `/dev/nvidiactl`, `/usr/bin/nvidia-smi`, a library, a variable, a group and two hooks |
//!
//! The second file has NVIDIA's form: it omits device numbers, and names each GPU by index, by UUID and in `all`. An agent
//! offers the UUIDs, which sort as the indexes do.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use crate::Cluster;
use crate::scripts::{run, script};

impl Cluster {
    /// Gives an agent two devices of each kind at its next start. They are detached when the cluster is dropped.
    ///
    /// Returns their directory, `devices-AGENT` in the cluster's. It has the CDI files in `specs`, and the nodes in `dev`.
    pub fn attach_devices(&mut self, agent: usize) -> PathBuf {
        // Root of a user namespace must reach the nodes and the hooks.
        fs::set_permissions(self.folder(), Permissions::from_mode(0o711)).expect("the test owns it");
        let directory = self.folder().join(format!("devices-{}", self.agents[agent].name));
        run(script("cluster-tests/fixtures/cdi.sh").arg(&directory));
        self.agents[agent].flags.extend([
            format!("--cdi-dir={}", directory.join("specs").display()),
            "--device-kind=example.com/disk".to_owned(),
            "--device-kind=nvidia.com/gpu".to_owned(),
        ]);
        directory
    }
}
