//! Parses the command line and runs the subcommand.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::os::terminal;
use sandkeeper_cli_base::output::{self, Format, note};
use sandkeeper_cli_base::redact;
use sandkeeper_commands::runtime::{run_on_this_thread, run_with_client};
use sandkeeper_commands::{ClientCommand, cluster};

use crate::cli::{self, Cli, ClusterCommand, Command, summary};
use crate::servers;
use crate::shell::{completion, man, version};

/// Parses the command line, runs the subcommand and returns the exit code.
pub fn run() -> ExitCode {
    let parse_any = || cli::ignore_empty_variables(cli::command()).try_get_matches();
    let matches = cli::parse_frequent().map_or_else(parse_any, Ok).unwrap_or_else(|error| {
        if !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
            exit_with_help(&error);
        }
        output::note_error(&error.to_string());
        if let Some(hint) = cli::hint(&error, &redact::command_line()) {
            note(hint);
        }
        std::process::exit(error.exit_code())
    });
    // clap has already validated the command line.
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.globals.note_sources(&matches);
    let code = match dispatch(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::report(&error),
    };
    servers::flush();
    code
}

/// Prints the help or the version that clap has reported as `error`. A summary replaces its short help.
fn exit_with_help(error: &clap::Error) -> ! {
    // The prompt takes one line.
    let height = terminal::height().map_or(summary::MAX_HEIGHT, |rows| (rows - 1).min(summary::MAX_HEIGHT));
    let summary = (error.kind() != ErrorKind::DisplayVersion)
        .then(|| summary::requested(cli::command(), std::env::args_os(), error.use_stderr(), height));
    match summary.flatten() {
        Some(summary) if error.use_stderr() => note(summary),
        // Like clap, ignore a closed pipe.
        Some(summary) => drop(output::text(&summary)),
        None => error.exit(),
    }
    std::process::exit(error.exit_code())
}

fn dispatch(Cli { globals, command }: Cli) -> Result<(), CliError> {
    if globals.output == Format::Csv && !matches!(command, Command::Client(ClientCommand::Usage(_))) {
        return Err(CliError::Usage(
            "only `sandkeeper usage` supports -o csv; use table, json or yaml".to_owned(),
        ));
    }
    match command {
        Command::Server(command) => servers::run(command, globals),
        Command::Client(command) => sandkeeper_commands::run(command, globals),
        Command::Cluster(args) => run_with_client(globals, &[], async |context| match args.command {
            ClusterCommand::Client(command) => cluster::run(command, context).await,
            ClusterCommand::Server(command) => servers::run_cluster(command, context).await,
        }),
        Command::Version(args) => run_on_this_thread(version::run(&args, globals)),
        Command::Completion(args) => completion::run(&args, Cli::command()),
        Command::Man(args) => man::run(&args, cli::command()),
    }
}
