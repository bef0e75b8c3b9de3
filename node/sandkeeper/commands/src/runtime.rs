//! Gives a command a tokio runtime and a client.

use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::{Signals, die};
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_cli_base::signal::Signal;
use sandkeeper_client::{ClientError, Code};
use tokio::runtime::Builder;

/// Runs a command that builds its own client.
pub fn run_on_this_thread(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(Box::pin(work));
    // Do not wait for blocking tasks, such as a read of the terminal, a write to a stalled reader or a DNS lookup.
    runtime.shutdown_background();
    result
}

/// Runs a command that talks to a cluster. A signal of `fatal` kills the process only after its tasks in sandboxes are closed.
pub fn run_with_client(
    globals: Globals,
    fatal: &[Signal],
    work: impl AsyncFnOnce(&Context) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let globals = globals.with_context()?;
    let name = globals.context_name.clone();
    let result = run_on_this_thread(async {
        let context = Context::connect(globals).await?;
        let mut fatal = Signals::listen_unless_ignored(fatal)?;
        let result = tokio::select! {
            result = work(&context) => Ok(result),
            signal = fatal.received() => Err(signal),
        };
        context.client.close_tasks().await;
        result.unwrap_or_else(|signal| Ok(die(signal)?))
    });
    result.map_err(|error| explain_context(name, error))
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
