//! The tool that runs commands.

use std::collections::BTreeMap;
use std::time::Duration;

use rmcp::handler::server::wrapper::{Json, Parameters};
use rmcp::{schemars, tool, tool_router};
use sandkeeper_client::{ExecEvent, ExecOutput, ExecTask, v1};
use serde::{Deserialize, Serialize};

use crate::error::ToolError;
use crate::output::Excerpt;
use crate::scope::Scope;

pub(crate) const DEFAULT_TIMEOUT_SECONDS: u32 = 60;
pub(crate) const MAX_TIMEOUT_SECONDS: u32 = 3_600;
/// The sandbox enforces a command's timeout. It has this much longer to report the result.
const REPORT_WITHIN: Duration = Duration::from_secs(15);
/// Runs `$1` with bash, which models assume, or else with the image's `sh`.
const SHELL: &str = r#"command -v bash >/dev/null && exec bash -c "$1"; exec sh -c "$1""#;

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Run {
    /// The name of the sandbox.
    sandbox: String,
    /// A shell command line. It runs in bash if the sandbox has it, and otherwise in sh.
    command: String,
    /// The command's whole standard input. Default: none.
    stdin: Option<String>,
    /// An absolute path to run in. Default: the sandbox's working directory.
    working_dir: Option<String>,
    /// Environment variables for this command.
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// The command and its children are killed after this time. Default: 60, or no limit in the background.
    #[schemars(range(min = 1, max = MAX_TIMEOUT_SECONDS))]
    timeout_seconds: Option<u32>,
    /// Return at once and leave the command running, as for a server. Redirect its output to a file to see it.
    #[serde(default)]
    background: bool,
}

#[derive(Default, Serialize, schemars::JsonSchema)]
struct Outcome {
    /// The exit code, or 128 plus the number of the signal that killed the command. Null in the background.
    exit_code: Option<i32>,
    stdout: String,
    stderr: String,
    /// What else happened: a timeout, a lack of memory, omitted output, or the process id in the background.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

#[tool_router(router = command_tools, vis = "pub(crate)")]
impl Scope {
    #[tool(
        title = "Run a command",
        description = "Run a shell command in a sandbox, and return its exit code and output. Each call starts a new \
            shell: files persist, but `cd` and variables do not. There is no terminal, so use non-interactive flags. Of \
            stdout and of stderr, the first 8 KiB and the last 16 KiB are returned.",
        annotations(
            read_only_hint = false,
            destructive_hint = true,
            idempotent_hint = false,
            open_world_hint = true
        )
    )]
    async fn run_command(&self, Parameters(run): Parameters<Run>) -> Result<Json<Outcome>, ToolError> {
        if run.timeout_seconds.is_some_and(|seconds| !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds)) {
            let problem =
                format!("must be from 1 to {MAX_TIMEOUT_SECONDS}; set `background` for longer work");
            return Err(ToolError::invalid("timeout_seconds", problem));
        }
        if run.background && run.stdin.is_some() {
            return Err(ToolError::invalid(
                "stdin",
                "cannot be used with `background`; redirect a file instead",
            ));
        }
        let seconds = run.timeout_seconds.or((!run.background).then_some(DEFAULT_TIMEOUT_SECONDS));
        let timeout = Duration::from_secs(seconds.unwrap_or_default().into());
        let target = self.enter(&run.sandbox, timeout).await?;
        // The sandbox's activity shows the model's command line, not the wrapper that selects the shell.
        let label = v1::ActivityLabel { subject: run.command.clone(), ..Default::default() };
        let command = v1::ExecCommand {
            activity: Some(label.into()),
            command: vec!["sh".into(), "-c".into(), SHELL.into(), "sh".into(), run.command],
            envs: run.env,
            working_dir: run.working_dir.unwrap_or_default(),
            stdin: run.stdin.is_some(),
            ..Default::default()
        };
        let start = v1::StartTask {
            command: Some(command),
            timeout: seconds.map(|seconds| prost_types::Duration { seconds: seconds.into(), nanos: 0 }),
            ..Default::default()
        };
        if run.background {
            let pid = self.client.start_process(target, start).await?.process.unwrap_or_default().pid;
            let notes = vec![format!("The command runs in the background with process id {pid}.")];
            return Ok(Json(Outcome { notes, ..Outcome::default() }));
        }
        let (input, output) = self.client.exec(target, ExecTask::Start(start)).await?.split();
        let feed = async {
            if let Some(stdin) = run.stdin {
                input.write(stdin.into()).await;
                input.end().await;
            }
        };
        // Input and output flow together, or a command that fills its output would never read its input.
        let both = async { tokio::join!(feed, collect(output, timeout)).1 };
        let Ok(outcome) = tokio::time::timeout(timeout + REPORT_WITHIN, both).await else {
            let message =
                "The sandbox did not report a result after the timeout. It may be suspended or overloaded.";
            return Err(ToolError(message.to_owned()));
        };
        outcome.map(Json)
    }
}

async fn collect(mut output: ExecOutput, timeout: Duration) -> Result<Outcome, ToolError> {
    let mut stdout = Excerpt::default();
    let mut stderr = Excerpt::default();
    let exit_code = loop {
        match output.next().await? {
            ExecEvent::Stdout(bytes) => stdout.push(&bytes),
            ExecEvent::Stderr(bytes) => stderr.push(&bytes),
            ExecEvent::Exited(code) => break code,
        }
    };
    let mut notes = Vec::new();
    if let Some(cause) = output.usage().and_then(|usage| usage.sandbox_end().cause()) {
        notes.push(format!("The command was killed because {cause}. Call list_sandboxes or create_sandbox."));
    }
    match output.usage().map(v1::ProcessUsage::limit) {
        Some(v1::ProcessLimit::Timeout) => notes.push(format!(
            "The command was killed at its timeout of {} s. Raise `timeout_seconds`, or set `background`.",
            timeout.as_secs()
        )),
        Some(v1::ProcessLimit::Memory) => {
            notes.push("The command was killed because the sandbox ran out of memory.".to_owned());
        }
        Some(v1::ProcessLimit::Unspecified) | None => {}
    }
    if stdout.is_truncated() || stderr.is_truncated() {
        notes.push(
            "The output is truncated. To see all, redirect it to a file and call read_file.".to_owned(),
        );
    }
    Ok(Outcome { exit_code: Some(exit_code), stdout: stdout.into_text(), stderr: stderr.into_text(), notes })
}
