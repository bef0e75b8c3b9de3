//! `sandkeeper process`.

mod attach;
mod detach_keys;

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, signal};
use sandkeeper_client::v1;
use sandkeeper_client::v1::process_ref::Process;
use sandkeeper_system::unix_time;

use super::process_io::{exit_with, stopwatch};
use crate::support::version_check::explain_no_tasks;
use crate::target::{Target, resolve};

/// The most characters of a command in the table.
const COMMAND_WIDTH: usize = 60;

/// List, attach to and signal the processes that `exec` started in a sandbox
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper exec web --detach --name build -- make all\n  \
    sandkeeper process list web\n  \
    sandkeeper process attach web build\n  \
    sandkeeper process signal web build INT")]
pub struct ProcessArgs {
    #[command(subcommand)]
    command: ProcessCommand,
}

#[derive(Debug, Subcommand)]
enum ProcessCommand {
    /// List the running processes, and the detached ones that exited last
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  sandkeeper process list web\n  sandkeeper process list web -o json")]
    List {
        #[command(flatten)]
        target: Target,
    },
    Attach(attach::AttachArgs),
    /// Send a signal to a process and its process group
    #[command(alias = "kill")]
    #[command(after_help = "Examples:\n  sandkeeper process signal web build\n  \
        sandkeeper process signal web 3 KILL --tree")]
    Signal {
        #[command(flatten)]
        selected: Selected,
        /// Signal name or number
        #[arg(default_value = "TERM", value_parser = signal)]
        signal: i32,
        /// Also signal the descendants that have left the process group
        #[arg(long)]
        tree: bool,
    },
}

/// A process of a sandbox.
#[derive(Args, Debug)]
struct Selected {
    /// Sandbox name or ID
    #[arg(value_name = "NAME")]
    sandbox: String,
    /// Process name, or its ID from `sandkeeper process list`
    process: String,
}

impl Selected {
    async fn sandbox(&self, context: &Context) -> Result<v1::SandboxRef, CliError> {
        let namespace = context.chosen_namespace().unwrap_or_default();
        resolve(v1::SandboxRef { namespace, name: self.sandbox.clone(), ..Default::default() }, context).await
    }

    /// A name begins with a letter, so it is never a number.
    fn process(&self) -> v1::ProcessRef {
        let process =
            self.process.parse().map_or_else(|_| Process::Name(self.process.clone()), Process::ProcessId);
        v1::ProcessRef { process: Some(process) }
    }
}

/// A signal, as `TERM`, `SIGTERM` or `15`.
fn signal(text: &str) -> Result<i32, String> {
    let number = signal::number(text).or_else(|| text.parse().ok());
    number.filter(|number| (1..=64).contains(number)).ok_or_else(|| {
        format!("`{text}` is not a signal; use a name such as TERM or KILL, or a number from 1 to 64")
    })
}

/// Runs the subcommand.
pub async fn run(args: ProcessArgs, context: &Context) -> Result<(), CliError> {
    let explain = |error: CliError| explain_no_tasks("process", error);
    match args.command {
        ProcessCommand::List { target } => {
            let target =
                resolve(target.to_ref(context.chosen_namespace().unwrap_or_default()), context).await?;
            let listed =
                context.client.list_processes(target).await.map_err(|error| explain(error.into()))?;
            context.output.response(&listed, |listed| table(&listed.processes))
        }
        ProcessCommand::Attach(args) => exit_with(attach::run(&args, context).await.map_err(explain)),
        ProcessCommand::Signal { selected, signal, tree } => {
            let task = v1::SignalTask { process: Some(selected.process()), signal, tree };
            let sent = context.client.signal_process(selected.sandbox(context).await?, task).await;
            let name = signal::name(signal).unwrap_or_else(|| format!("signal {signal}"));
            let sent = sent.map_err(|error| explain(error.into()))?;
            context.output.response(&sent, |_| format!("Sent {name} to process {}.", selected.process))
        }
    }
}

fn table(processes: &[v1::Process]) -> String {
    let now = unix_time::now_nanos();
    let row = |process: &v1::Process| {
        let usage = process.usage.as_ref();
        vec![
            process.process_id.to_string(),
            cell(&human::or_none(&process.name)),
            process.pid.to_string(),
            state(process),
            human::age(process.start_time, now),
            stopwatch(usage.and_then(|usage| usage.cpu_time)),
            usage.map_or_else(|| human::NONE.to_owned(), |usage| human::bytes(usage.peak_memory_bytes)),
            cell(&process.command.join(" ")),
        ]
    };
    output::table(
        &["ID", "NAME", "PID", "STATE", "AGE", "CPU TIME", "PEAK MEMORY", "COMMAND"],
        processes.iter().map(row),
    )
}

fn state(process: &v1::Process) -> String {
    match (process.exit_code, process.usage.as_ref().map(v1::ProcessUsage::limit)) {
        (None, _) => "RUNNING".to_owned(),
        (Some(code), Some(v1::ProcessLimit::Timeout)) => format!("TIMED_OUT({code})"),
        (Some(code), Some(v1::ProcessLimit::Memory)) => format!("OUT_OF_MEMORY({code})"),
        (Some(code), _) => format!("EXITED({code})"),
    }
}

/// Text from a sandbox as one short line.
fn cell(text: &str) -> String {
    let mut cell: String = text.chars().take(COMMAND_WIDTH).collect();
    if cell.len() < text.len() {
        cell.push('…');
    }
    sandkeeper_client::text::escape_line(&cell).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["TERM", "term", "SIGTERM", "15"] {
            assert_eq!(signal(text), Ok(15));
        }
        assert_eq!(signal("64"), Ok(64));
        for text in ["", "0", "65", "-9", "SIG", "STOPP"] {
            assert!(signal(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_command_takes_one_short_line() {
        assert_eq!(cell("a\nb\x1b[2J"), "a\\nb\\u{1b}[2J");
        assert_eq!(cell(&"ü".repeat(100)).chars().count(), COMMAND_WIDTH + 1);
    }
}
