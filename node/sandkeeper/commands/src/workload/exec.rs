//! `sandkeeper exec`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;
use sandkeeper_client::{ClientError, ExecTask, v1};

use super::process_io::interact::{Streams, allocate_terminal};
use super::process_io::{exit_with, report_exit};
use crate::support::version_check::explain_no_tasks;
use crate::target::{Target, resolve};

/// The terminal of a detached process that is started without one, until somebody attaches.
const DEFAULT_SIZE: v1::TerminalSize = v1::TerminalSize { rows: 24, columns: 80 };

/// Run a command in a running sandbox
///
/// The command runs alongside the sandbox's main command, in the same environment and under the same limits. If
/// `sandkeeper exec` is killed, the command is asked to stop, and is killed after 3 s. If a control node or the agent is
/// lost, the command continues, and its streams resume within 2 minutes.
/// --deadline applies only to starting the command, which can then run until its --timeout.
///
/// With --detach, the command keeps running on its own, and its process ID is printed. See `sandkeeper process`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper exec -it web -- bash\n  \
    sandkeeper exec web -- ls -l /tmp\n  \
    sandkeeper exec -i db -- psql < dump.sql\n  \
    sandkeeper exec web -e LEVEL=debug --working-dir /srv -- ./check --all\n  \
    sandkeeper exec web --timeout 30s --usage -- make test\n  \
    sandkeeper exec web --detach --name build -- make all\n  \
    sandkeeper exec box --detach --name docs --autostart -- mkdocs serve\n\n\
    Exit codes: the command's exit code, or 128 plus the number of the signal that killed it. 125: sandkeeper could \
    not run the command or lost the connection. 126: the program cannot be executed. 127: the program was not found. \
    Each of these three also prints an error to standard error. 141: the output pipe was closed.")]
pub struct ExecArgs {
    #[command(flatten)]
    target: Target,
    /// Forward standard input to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal with the size of the current one
    #[arg(short, long)]
    tty: bool,
    /// Environment variable to add to the sandbox's; repeatable
    #[arg(long = "env", short = 'e', value_name = "KEY=VALUE", value_parser = parse::pair)]
    envs: Vec<(String, String)>,
    /// Set KEY to the value of your own variable SOURCE [default: KEY], which keeps the value out of the shell history and
    /// the process list; repeatable
    #[arg(long, value_name = "KEY[=SOURCE]", value_parser = parse::own_variable)]
    env_from: Vec<(String, String)>,
    /// Working directory [default: that of the sandbox's main command]
    #[arg(long, value_name = "DIR", default_value = "", hide_default_value = true)]
    working_dir: String,
    /// User to run as: NAME, UID or UID:GID (containers only) [default: that of the sandbox's main command]
    #[arg(long, short, value_name = "USER", default_value = "", hide_default_value = true)]
    user: String,
    /// Start the command in the background. With -i, it reads the input of `sandkeeper process attach`
    #[arg(short, long)]
    detach: bool,
    /// Name by which `sandkeeper process` finds the command
    #[arg(long = "name", value_name = "PROCESS")]
    process_name: Option<String>,
    /// Start the command again whenever the sandbox starts, until `sandkeeper process kill` ends it
    ///
    /// The command line and --env are stored in the sandbox's home, so the sandbox needs --home. The command runs as the
    /// sandbox's user.
    #[arg(long, requires_all = ["detach", "process_name"], conflicts_with_all = ["env_from", "user"])]
    autostart: bool,
    /// Kill the command and all of its descendants after this time
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    timeout: Option<Duration>,
    /// Print the command's wall time, CPU time and peak memory to standard error when it exits; as JSON with -o json
    #[arg(long, conflicts_with = "detach")]
    usage: bool,
    /// Keep standard output out of the sandbox's activity, as for the content of a file
    #[arg(long)]
    no_record_stdout: bool,
    /// Command to run, with its arguments
    #[arg(last = true, value_name = "CMD", required = true)]
    command: Vec<String>,
}

/// Runs the command and returns its exit code.
pub async fn run(args: ExecArgs, context: &Context) -> Result<(), CliError> {
    exit_with(exec(args, context).await)
}

async fn exec(args: ExecArgs, context: &Context) -> Result<i32, CliError> {
    let mut command = v1::ExecCommand {
        command: args.command,
        envs: args.env_from.into_iter().chain(args.envs).collect(),
        working_dir: args.working_dir,
        terminal: None,
        stdin: args.interactive,
        user: args.user,
        session: 0,
        terminal_modes: std::collections::BTreeMap::new(),
        activity: args
            .no_record_stdout
            .then(|| v1::ActivityLabel { omit_stdout: true, ..Default::default() }.into()),
    };
    if args.tty {
        allocate_terminal(&mut command, args.detach.then_some(DEFAULT_SIZE));
    }
    let streams = Streams::new(&command);
    let timeout = args.timeout.map(TryInto::try_into).transpose();
    let timeout = timeout.map_err(|_| CliError::Usage("--timeout must be at most 365 days".to_owned()))?;
    let name = args.process_name.unwrap_or_default();
    // The server fills in the namespace of the credentials, which saves the call that would ask for it.
    let target = resolve(args.target.to_ref(context.chosen_namespace().unwrap_or_default()), context).await?;
    if args.detach {
        let start = v1::StartTask {
            command: Some(command),
            detach: true,
            timeout,
            name,
            autostart: args.autostart,
            ..Default::default()
        };
        return detach(target, start, context).await.map(|()| 0);
    }
    // Release 0.1.0 knows only the plain command.
    let task = if timeout.is_none() && name.is_empty() {
        ExecTask::Command(command)
    } else {
        ExecTask::Start(v1::StartTask {
            command: Some(command),
            detach: false,
            timeout,
            name,
            ..Default::default()
        })
    };
    let running = context.client.exec(target, task).await.map_err(explain_old_node)?;
    let exited = streams.connect(running).await?;
    report_exit(&exited, args.usage, context.output)?;
    Ok(exited.exit_code)
}

async fn detach(target: v1::SandboxRef, start: v1::StartTask, context: &Context) -> Result<(), CliError> {
    let started = context.client.start_process(target, start).await;
    let started = started.map_err(|error| explain_no_tasks("exec --detach", error.into()))?;
    let id = started.process.as_ref().map_or(0, |process| process.process_id);
    context.output.response(&started, |_| id.to_string())
}

/// A node of release 0.1.0 takes a task that it does not know for a missing one.
fn explain_old_node(error: ClientError) -> CliError {
    match error.refusal() {
        Some(refusal) if refusal.violations.iter().any(|violation| violation.field == "start.task") => {
            let server = &refusal.server;
            anyhow::anyhow!(
                "the server at {server} does not support --timeout and --name; upgrade every control node"
            )
            .into()
        }
        _ => error.into(),
    }
}
