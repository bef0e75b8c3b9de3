//! Gives the errors of the load generator their exit codes.

use sandkeeper_load::LoadError;

use crate::error::CliError;

pub fn failure(error: LoadError) -> CliError {
    match error {
        LoadError::Client(error) => CliError::Client(error),
        LoadError::Rate => CliError::Usage(error.to_string()),
        other => CliError::Failed(other.into()),
    }
}
