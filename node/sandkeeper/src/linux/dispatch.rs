//! Runs the commands that need Linux, each on a suitable tokio runtime.

use clap::Subcommand;
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_control::runtime_builder;
use sandkeeper_daemons::{agent, gateway, server};
use sandkeeper_setup as setup;
use tokio::runtime::Runtime;

use super::{bench, dev, doctor, inspect, tls};

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub enum Command {
    Dev(dev::DevArgs),
    Setup(setup::SetupArgs),
    Server(server::ServerArgs),
    Agent(agent::AgentArgs),
    Gateway(gateway::GatewayArgs),
    Tls(tls::TlsArgs),
    Doctor(doctor::DoctorArgs),
    Inspect(inspect::InspectArgs),
    Bench(bench::BenchArgs),
}

/// Runs the command.
pub fn run(command: Command, globals: Globals) -> Result<(), CliError> {
    let is_daemon = matches!(
        command,
        Command::Server(_) | Command::Agent(_) | Command::Gateway(_) | Command::Setup(_) | Command::Dev(_)
    );
    if is_daemon && globals.context_is_flag {
        return Err(CliError::Usage("only client commands use contexts; remove --context".to_owned()));
    }
    match command {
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
            let result = runtime.block_on(Box::pin(doctor::run(args, globals)));
            // Do not wait for a check that has timed out.
            runtime.shutdown_background();
            result
        }
        Command::Tls(args) => multi_thread_runtime()?.block_on(tls::run(args, globals)),
    }
}

fn multi_thread_runtime() -> Result<Runtime, CliError> {
    Ok(runtime_builder().build()?)
}
