//! What the template `docker` adds to `base`: Debian's Docker, and the script that runs its daemon.

use std::time::Duration;

use sandkeeper_proto::v1::{self, probe::Check};

use super::provision::{self, HELPER};

const SCRIPT: &str = "/usr/local/bin/with-docker";
/// The init script that `service docker` runs. It replaces the package's script.
const INIT_SCRIPT: &str = "/etc/init.d/docker";
/// Enough for the daemon, a build and a few services.
const MEMORY_BYTES: i64 = 2 << 30;
const READY_PERIOD: Duration = Duration::from_millis(200);
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// At least two minutes. A sandbox whose own command does not start Docker then fails.
const READY_FAILURES: u32 = 600;

/// These follow all instructions of `base`, so that the templates share those layers.
pub(super) fn instructions() -> String {
    [
        include_str!("docker.Dockerfile"),
        &provision::copy(SCRIPT, include_str!("docker.sh")),
        &provision::copy(INIT_SCRIPT, &format!("#!/bin/sh\nexec {SCRIPT} --service \"$@\"\n")),
    ]
    .concat()
}

pub(super) fn spec() -> v1::CreateSandboxRequest {
    // In this form, the templates that an SDK builds on this one inherit the commands.
    let helper = |command: &str| [HELPER, "run", "~", command].map(str::to_owned).to_vec();
    v1::CreateSandboxRequest {
        command: helper(&format!("exec {SCRIPT}")),
        resources: Some(v1::Resources { cpu_millis: None, memory_bytes: Some(MEMORY_BYTES) }),
        readiness: Some(v1::Probe {
            check: Some(Check::Command(v1::CommandCheck { command: helper(&format!("{SCRIPT} --ready")) })),
            period: READY_PERIOD.try_into().ok(),
            timeout: READY_TIMEOUT.try_into().ok(),
            failure_threshold: READY_FAILURES,
            ..Default::default()
        }),
        options: Some(Box::new(v1::SandboxOptions { nesting: true, ..Default::default() })),
        ..provision::spec()
    }
}
