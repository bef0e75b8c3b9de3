//! What `code-interpreter-v1` adds to `base`: the server in this directory, its packages and its readiness check.

use std::time::Duration;

use sandkeeper_proto::v1::{self, probe::Check};

use super::provision::{self, HELPER};

const DIRECTORY: &str = "/usr/lib/sandkeeper/interpreter";
/// The SDKs' `wait_for_port`, which the helper checks quickly. An HTTP probe would not reach the loopback interface.
const READY: &str = r#"[ -n "$(ss -Htuln sport = :49999)" ]"#;
/// The default size of E2B's templates. Without a limit, a cell could take all memory of its agent.
const MEMORY_BYTES: i64 = 1 << 30;
const READY_PERIOD: Duration = Duration::from_millis(100);
const READY_TIMEOUT: Duration = Duration::from_secs(5);

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!($name))),*] };
}

const SERVER: &[(&str, &str)] = files![
    "start.sh",
    "__init__.py",
    "__main__.py",
    "contexts.py",
    "events.py",
    "fonts.py",
    "kernel.py",
    "languages.py",
    "routes.py",
    "variables.py",
    "kernels/__init__.py",
    "kernels/bash.py",
    "kernels/node.cjs",
    "kernels/node.py",
    "kernels/python.py",
    "kernels/wrapper.py"
];

/// The server comes last, so that a new version of it finds the packages in the cache.
pub(super) fn instructions() -> String {
    let requirements = include_str!("requirements.txt");
    let mut text = provision::copy("/usr/lib/sandkeeper/requirements.txt", requirements);
    text.push_str(&provision::copy("/usr/lib/sandkeeper/libraries.lock", include_str!("libraries.lock")));
    text.push_str(include_str!("Dockerfile"));
    text.extend(
        SERVER.iter().map(|(name, content)| provision::copy(&format!("{DIRECTORY}/{name}"), content)),
    );
    text
}

pub(super) fn spec() -> v1::CreateSandboxRequest {
    // In this form, the templates that an SDK builds on this one inherit the commands.
    let helper = |action: &str, command: &str| [HELPER, action, "~", command].map(str::to_owned).to_vec();
    v1::CreateSandboxRequest {
        command: helper("start", &format!("{DIRECTORY}/start.sh")),
        working_dir: format!("/home/{}", provision::USER),
        resources: Some(v1::Resources { cpu_millis: None, memory_bytes: Some(MEMORY_BYTES) }),
        readiness: Some(v1::Probe {
            check: Some(Check::Command(v1::CommandCheck { command: helper("ready", READY) })),
            period: READY_PERIOD.try_into().ok(),
            timeout: READY_TIMEOUT.try_into().ok(),
            ..Default::default()
        }),
        ..provision::spec()
    }
}
