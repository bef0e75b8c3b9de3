//! Runs the `poststop` hooks of a container. The OCI runtime would do so when it deletes one, which no shim asks it to.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::SandboxDir;
use crate::container_spec::Hook;

/// The time for all hooks together. The agent kills a shim 5 s after the grace period, and the exit must be recorded first.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs the hooks in their order. As the OCI runtime specification says, a failure changes nothing.
pub(super) fn run(hooks: &[Hook], dir: &SandboxDir, id: &str) {
    let bundle = dir.path().to_string_lossy();
    let state = json!({ "ociVersion": "1.0.2", "id": id, "status": "stopped", "bundle": bundle }).to_string();
    let deadline = Instant::now() + TIMEOUT;
    for hook in hooks {
        if let Err(error) = run_one(hook, &state, deadline) {
            let _ = writeln!(io::stderr(), "the hook {} failed: {error}", hook.path.display());
        }
    }
}

fn run_one(hook: &Hook, state: &str, deadline: Instant) -> io::Result<()> {
    let own_deadline = hook.timeout.map(|seconds| Instant::now() + Duration::from_secs(seconds.into()));
    let deadline = own_deadline.map_or(deadline, |own| own.min(deadline));
    let mut command = Command::new(&hook.path);
    if let Some((name, arguments)) = hook.args.split_first() {
        command.arg0(name).args(arguments);
    }
    command.env_clear().envs(hook.env.iter().filter_map(|variable| variable.split_once('=')));
    // The state fits into the pipe, so a hook that does not read it blocks nothing.
    let (stdin, mut writer) = io::pipe()?;
    writer.write_all(state.as_bytes())?;
    drop(writer);
    let mut child = command.stdin(stdin).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) };
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // The shim reaps it with whatever the hooks have left.
    child.kill()?;
    Err(io::ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, env: Vec<String>) -> Hook {
        Hook {
            path: "/bin/sh".into(),
            args: ["sh", "-c", script].map(str::to_owned).into(),
            env,
            timeout: None,
        }
    }

    #[test]
    fn a_hook_gets_the_state_even_after_another_has_failed() {
        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("state");
        let record =
            shell("read -r state; echo \"$state\" >\"$OUT\"", vec![format!("OUT={}", output.display())]);
        run(&[shell("exit 1", Vec::new()), record], &SandboxDir::new(dir.path().to_owned()), "s1");
        let state: serde_json::Value = serde_json::from_slice(&std::fs::read(output).unwrap()).unwrap();
        assert_eq!((&state["id"], &state["status"]), (&json!("s1"), &json!("stopped")));
    }

    #[test]
    fn a_hook_that_hangs_is_killed() {
        let error = run_one(&shell("exec /bin/sleep 600", Vec::new()), "{}", Instant::now()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
