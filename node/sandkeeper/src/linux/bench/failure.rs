//! Gives the errors of the load generator their exit codes.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_load::LoadError;

pub fn failure(error: LoadError) -> CliError {
    match error {
        LoadError::Client(error) => CliError::Client(error),
        LoadError::Rate => CliError::Usage(error.to_string()),
        other => CliError::Failed(other.into()),
    }
}
