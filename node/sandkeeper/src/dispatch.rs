//! Parses the command line and runs the subcommand on a suitable tokio runtime.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Fatal;
use sandkeeper_cli_base::output::{self, Format, note};
use sandkeeper_cli_base::redact;
use sandkeeper_client::{ClientError, Code};
use sandkeeper_control::runtime_builder;
use sandkeeper_daemons::{agent, gateway, logging, server};
use sandkeeper_setup::{self as setup, self_test};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::SignalKind;

use crate::cli::{self, Cli, Command, summary};
use crate::cmd::access::{contexts, login, ssh_key, tls, token, whoami};
use crate::cmd::dev;
use crate::cmd::events::{history, watch};
use crate::cmd::fleet::{agents, capacity};
use crate::cmd::namespace::{self, quota, usage};
use crate::cmd::sandbox::{create, explain, fork, get, list, reset, start, stop, terminate, update, wait};
use crate::cmd::shell::{completion, man, version};
use crate::cmd::support::version_check::{
    explain_no_access_service, explain_no_egress, explain_no_ssh_keys, explain_no_tasks,
    explain_no_templates, explain_unimplemented,
};
use crate::cmd::workload::{
    activity, attach, cp, exec, files, logs, port_forward, preview, process, run, stats,
};
use crate::cmd::{bench, cluster, egress, image, inspect, judge, template, volume};
use crate::terminal;

/// Parses the command line, runs the subcommand and returns the exit code.
pub fn run() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| first == self_test::ARGUMENT) {
        return self_test::run().map_or_else(|error| output::report(&error), |()| ExitCode::SUCCESS);
    }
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
    sandkeeper_telemetry::trace::shutdown();
    logging::flush();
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
    if globals.output == Format::Csv && !matches!(command, Command::Usage(_)) {
        return Err(CliError::Usage(
            "only `sandkeeper usage` supports -o csv; use table, json or yaml".to_owned(),
        ));
    }
    let is_daemon = matches!(
        command,
        Command::Server(_) | Command::Agent(_) | Command::Gateway(_) | Command::Setup(_) | Command::Dev(_)
    );
    if is_daemon && globals.context_is_flag {
        return Err(CliError::Usage("only client commands use contexts; remove --context".to_owned()));
    }
    match command {
        Command::Context(args) => contexts::run(args, &globals),
        Command::Login(args) => run_on_this_thread(login::run(args, globals)),
        Command::Version(args) => run_on_this_thread(version::run(&args, globals)),
        Command::Completion(args) => completion::run(&args, Cli::command()),
        Command::Man(args) => man::run(&args, cli::command()),
        Command::Server(args) => {
            let threads = sandkeeper_control::worker_threads();
            let runtime = runtime_builder().worker_threads(threads).build()?;
            let result = runtime.block_on(server::run(args, &globals));
            // Do not wait for blocking tasks: a call on a hung disk never returns.
            runtime.shutdown_background();
            result
        }
        Command::Agent(args) => {
            let prepared = agent::prepare(args, &globals)?;
            let runtime = multi_thread_runtime()?;
            let result = runtime.block_on(prepared);
            // Do not wait for blocking tasks, such as removing a large directory or a stalled DNS lookup.
            runtime.shutdown_background();
            result
        }
        Command::Gateway(args) => {
            let runtime = multi_thread_runtime()?;
            let result = runtime.block_on(gateway::run(args, globals));
            // Do not wait for blocking tasks, such as a stalled DNS lookup.
            runtime.shutdown_background();
            result
        }
        Command::Setup(args) => {
            let runtime = multi_thread_runtime()?;
            let result = runtime.block_on(setup::run(args)).map_err(agent::name_settings::<setup::SetupArgs>);
            // Do not wait for blocking tasks, such as a stalled DNS lookup.
            runtime.shutdown_background();
            result
        }
        Command::Dev(args) => {
            let runtime = multi_thread_runtime()?;
            let result = runtime.block_on(dev::run(args)).map_err(agent::name_settings::<dev::DevArgs>);
            // Do not wait for blocking tasks: a write to a stalled reader never returns.
            runtime.shutdown_background();
            result
        }
        Command::Bench(args) => multi_thread_runtime()?.block_on(bench::run(args, globals)),
        Command::Inspect(args) => multi_thread_runtime()?.block_on(inspect::run(&args, &globals)),
        Command::Doctor(args) => {
            let globals = globals.with_context()?;
            let runtime = multi_thread_runtime()?;
            let result = runtime.block_on(Box::pin(crate::cmd::doctor::run(args, globals)));
            // Do not wait for a check that has timed out.
            runtime.shutdown_background();
            result
        }
        Command::Tls(args) => multi_thread_runtime()?.block_on(tls::run(args, globals)),
        command => {
            let globals = globals.with_context()?;
            let name = globals.context_name.clone();
            run_client_command(globals, command).map_err(|error| explain_context(name, error))
        }
    }
}

/// Reports an error that the context `name` may have caused. The usual advice names only flags and variables.
fn explain_context(name: Option<String>, error: CliError) -> CliError {
    let Some(name) = name else { return error };
    let CliError::Client(cause) = &error else { return error };
    let is_setting = matches!(cause, ClientError::Unreachable(_) | ClientError::Config(_));
    if !is_setting && cause.code() != Some(Code::Unauthenticated) {
        return error;
    }
    output::print_error(&error);
    note(format!(
        "This command used context {name}. Update it with `sandkeeper login {name}`, or see `sandkeeper context list`."
    ));
    CliError::Exit(error.code())
}

/// Runs a subcommand that builds its own client.
fn run_on_this_thread(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(Box::pin(work));
    // Do not wait for blocking tasks, such as a read of the terminal or a stalled DNS lookup.
    runtime.shutdown_background();
    result
}

/// Runs a subcommand that talks to a cluster.
fn run_client_command(globals: Globals, command: Command) -> Result<(), CliError> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let context = Context::new(globals)?;
        // These need no default namespace, or leave it to the server.
        if !matches!(
            command,
            Command::Exec(_)
                | Command::Process(_)
                | Command::Cluster(_)
                | Command::Capacity(_)
                | Command::Token(_)
                | Command::Whoami(_)
        ) {
            context.identify().await?;
        }
        let mut fatal = Fatal::listen(uncaught_signals(&command))?;
        let work = async {
            match command {
                Command::Create(args) => create::run(args, &context).await,
                Command::Run(args) => Box::pin(run::run(args, &context)).await,
                Command::Get(args) => get::run(&args, &context).await,
                Command::List(args) => list::run(args, &context).await,
                Command::Update(args) => Box::pin(update::run(args, &context)).await,
                Command::Reset(args) => reset::run(args, &context).await,
                Command::Stop(args) => stop::run(&args, &context).await,
                Command::Start(args) => {
                    start::run(args, &context).await.map_err(|error| explain_unimplemented("start", error))
                }
                Command::Suspend(args) => crate::cmd::sandbox::suspend::suspend(&args, &context).await,
                Command::Resume(args) => crate::cmd::sandbox::suspend::resume(&args, &context).await,
                Command::Fork(args) => {
                    fork::run(args, &context).await.map_err(|error| explain_unimplemented("fork", error))
                }
                Command::Image(args) => Box::pin(image::run(args, &context)).await,
                Command::Template(args) => {
                    Box::pin(template::run(args, &context)).await.map_err(explain_no_templates)
                }
                Command::Volume(args) => {
                    volume::run(args, &context).await.map_err(|error| explain_unimplemented("volume", error))
                }
                Command::Egress(args) => Box::pin(egress::run(args, &context))
                    .await
                    .map_err(|error| explain_no_egress("egress", error)),
                Command::Secret(args) => Box::pin(egress::secret::run(args, &context))
                    .await
                    .map_err(|error| explain_no_egress("secret", error)),
                Command::Terminate(args) => terminate::run(&args, &context).await,
                Command::Wait(args) => wait::run(&args, &context).await,
                Command::Activity(args) => activity::run(&args, &context).await,
                Command::Logs(args) => logs::run(&args, &context).await,
                Command::Attach(args) => attach::run(&args, &context).await,
                Command::Explain(args) => explain::run(&args, &context).await,
                Command::Exec(args) => exec::run(args, &context).await,
                Command::Process(args) => process::run(args, &context).await,
                Command::PortForward(args) => port_forward::run(&args, &context).await,
                Command::Preview(args) => Box::pin(preview::run(&args, &context)).await,
                Command::Stats(args) => {
                    stats::run(&args, &context).await.map_err(|error| explain_no_tasks("stats", error))
                }
                Command::Cp(args) => Box::pin(cp::run(args, &context)).await,
                Command::Judge(args) => Box::pin(judge::run(args, &context)).await,
                Command::Files(args) => {
                    files::run(args, &context).await.map_err(|error| explain_no_tasks("files", error))
                }
                Command::History(args) => history::run(args, &context).await,
                Command::Watch(args) => watch::run(args, &context).await,
                Command::Mcp(args) => crate::cmd::mcp::run(args, &context).await,
                Command::Agents(args) => agents::run(args, &context).await,
                Command::Capacity(args) => capacity::run(&args, &context).await,
                Command::Cluster(args) => cluster::run(args, &context).await,
                Command::Token(args) => token::run(args, &context)
                    .await
                    .map_err(|error| explain_no_access_service("token", error)),
                Command::SshKey(args) => ssh_key::run(args, &context).await.map_err(explain_no_ssh_keys),
                Command::Whoami(_) => {
                    whoami::run(&context).await.map_err(|error| explain_no_access_service("whoami", error))
                }
                Command::Quota(args) => quota::run(args, &context)
                    .await
                    .map_err(|error| explain_no_access_service("quota", error)),
                Command::Namespace(args) => namespace::list::run(&args, &context).await,
                Command::Usage(args) => usage::run(&args, &context).await,
                Command::Completion(_)
                | Command::Man(_)
                | Command::Context(_)
                | Command::Login(_)
                | Command::Version(_)
                | Command::Setup(_)
                | Command::Server(_)
                | Command::Agent(_)
                | Command::Gateway(_)
                | Command::Dev(_)
                | Command::Doctor(_)
                | Command::Inspect(_)
                | Command::Tls(_)
                | Command::Bench(_) => unreachable!("dispatched before"),
            }
        };
        let result = tokio::select! {
            result = Box::pin(work) => Ok(result),
            kind = fatal.received() => Err(kind),
        };
        // A signal kills the process only after its tasks in sandboxes are closed.
        context.client.close_tasks().await;
        result.unwrap_or_else(|kind| Ok(Fatal::die(kind)?))
    });
    // Do not wait for blocking tasks: a write to a stalled reader never returns.
    runtime.shutdown_background();
    result
}

/// The signals for which a command that runs tasks has no handler of its own.
fn uncaught_signals(command: &Command) -> &'static [SignalKind] {
    const ALL: &[SignalKind] =
        &[SignalKind::hangup(), SignalKind::quit(), SignalKind::interrupt(), SignalKind::terminate()];
    match command {
        Command::Mcp(_) | Command::Files(_) => ALL,
        Command::Cp(_) | Command::Process(_) | Command::PortForward(_) => &ALL[..2],
        _ => &[],
    }
}

fn multi_thread_runtime() -> Result<Runtime, CliError> {
    Ok(runtime_builder().build()?)
}
