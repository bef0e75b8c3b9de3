//! Commands that change several sandboxes, one at a time.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::{ClientError, v1};

use crate::target::{self, ChangeArgs};

/// Sandboxes by their names or IDs, or one sandbox by its ID.
#[derive(Args, Debug)]
pub struct Targets {
    /// Sandbox names or IDs
    #[arg(value_name = "NAME", required_unless_present = "sandbox_id")]
    names: Vec<String>,
    /// Select the sandbox by ID instead of by name and namespace
    #[arg(long = "id", value_name = "SANDBOX_ID", conflicts_with = "names")]
    sandbox_id: Option<String>,
}

/// The responses of the changes that succeeded.
pub struct Changed<R> {
    pub responses: Vec<R>,
    /// An error has been reported for some sandbox.
    pub failed: bool,
    only_one: bool,
}

impl Targets {
    /// Calls `change` for each sandbox. An error that concerns one of several is reported, and the others continue.
    pub async fn change<R>(
        &self,
        guard: &ChangeArgs,
        change: impl AsyncFn(v1::SandboxRef) -> Result<R, CliError>,
        context: &Context,
    ) -> Result<Changed<R>, CliError> {
        if self.names.len() > 1 && (guard.expected_revision > 0 || !guard.request_id.is_empty()) {
            let message = "--expected-revision and --request-id apply to a single sandbox; name only one";
            return Err(CliError::Usage(message.to_owned()));
        }
        let named = |name: &String| v1::SandboxRef {
            namespace: context.namespace(),
            name: name.clone(),
            ..v1::SandboxRef::default()
        };
        let by_id = self.sandbox_id.clone();
        let by_id = by_id.map(|sandbox_id| v1::SandboxRef { sandbox_id, ..v1::SandboxRef::default() });
        let targets: Vec<_> = by_id.into_iter().chain(self.names.iter().map(named)).collect();
        let mut changed = Changed { responses: Vec::new(), failed: false, only_one: targets.len() == 1 };
        for target in targets {
            match async { change(target::resolve(target, context).await?).await }.await {
                Ok(response) => changed.responses.push(response),
                Err(error @ CliError::Client(ClientError::Unreachable(_))) => return Err(error),
                Err(error) if changed.only_one => return Err(error),
                Err(error) => {
                    output::print_error(&error);
                    changed.failed = true;
                }
            }
        }
        Ok(changed)
    }
}

impl<R: prost::Name> Changed<R> {
    /// Prints the responses, and fails if any change has failed.
    pub fn print(self, sandbox: fn(R) -> Option<v1::Sandbox>, context: &Context) -> Result<(), CliError> {
        let Self { responses, failed, only_one } = self;
        if context.output.is_table() {
            let sandboxes: Vec<_> = responses.into_iter().filter_map(sandbox).collect();
            if !sandboxes.is_empty() {
                output::text(&target::rows(&sandboxes, false))?;
            }
        } else if only_one {
            responses.iter().try_for_each(|response| context.output.response(response, |_| String::new()))?;
        } else {
            responses.iter().try_for_each(|response| context.output.item(response, |_| String::new()))?;
        }
        if failed { Err(CliError::Shown) } else { Ok(()) }
    }
}
