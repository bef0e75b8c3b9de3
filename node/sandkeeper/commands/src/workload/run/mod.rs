//! `sandkeeper run`.

mod beside;

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::{BROKEN_PIPE, CliError};
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{note, with_progress};
use sandkeeper_client::{Client, ClientError, Code, Reason, v1};
use tokio::time::sleep;
use uuid::Uuid;

use super::attach::{START_TIMEOUT, follow};
use crate::spec::egress::EgressArgs;
use crate::spec::lifecycle::LifecycleArgs;
use crate::spec::mounts::{MountArgs, create_when_released};
use crate::spec::secret_env::SecretArgs;
use crate::spec::{self, Mode, SpecArgs};
use crate::target;

/// The interval at which an interrupted `run` polls for the sandbox that it created.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);

/// Run a job in a new sandbox, stream its output, exit with its exit code, and remove it
///
/// This combines `create`, `attach` and `terminate`. Ctrl-C also terminates the job. If `sandkeeper run` is killed,
/// the job keeps running; set --ttl to limit it.
///
/// With --template and CMD, the command claims a warm instance and runs CMD in it as `exec` does, with the exit codes of
/// `exec`. It prints a note if the sandbox has to start cold. If `sandkeeper run` is killed, CMD is stopped, and a
/// sandbox without a TTL expires within an hour.
///
/// With -i or -t, CMD also runs as with `exec`, and defaults to the user's login shell. Its output is not in the
/// sandbox's log, and with --keep the sandbox keeps running.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper run -- sh -c 'echo hello; exit 3'\n  \
    sandkeeper run -it --image debian:12 -- bash\n  \
    sandkeeper run --image python:3 --ttl 10m -- python -c 'print(6 * 7)'\n  \
    sandkeeper run --template python -- python -c 'print(6 * 7)'\n  \
    sandkeeper run --image python:3 --egress-allow pypi.org,files.pythonhosted.org -- pip download six\n  \
    sandkeeper run --image debian:12 --device nvidia.com/gpu=2 -- nvidia-smi\n  \
    sandkeeper run --volume data:/data -- sh -c 'date >> /data/log'\n  \
    sandkeeper run build --keep --cpu 2 --memory 1GiB --working-dir /srv/app -- make\n\n\
    Exit codes: the job's exit code, or 128 plus the number of the signal that killed it. 1: the job did not exit on \
    its own. 130: Ctrl-C. 141: the output pipe was closed. \
    If some output could not be shown, the exit code is nonzero and the sandbox is kept.")]
pub struct RunArgs {
    /// Sandbox name [default: generated]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
    #[command(flatten)]
    interaction: beside::Interaction,
    #[command(flatten)]
    spec: SpecArgs,
    #[command(flatten)]
    life: LifecycleArgs,
    #[command(flatten)]
    egress: EgressArgs,
    #[command(flatten)]
    mounts: MountArgs,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Keep the sandbox, with its log and exit code, after the job exits
    #[arg(long)]
    keep: bool,
    /// Accepted for those who know it from Docker. Removal is the default
    #[arg(long = "rm", hide = true, conflicts_with = "keep")]
    _remove: bool,
}

/// Creates the sandbox, follows it until it exits, and removes it.
pub async fn run(args: RunArgs, context: &Context) -> Result<(), CliError> {
    // Before Ctrl-C is caught, because this may wait for standard input.
    let secret_envs = args.secrets.read().await?;
    let mut interrupt = Interrupt::listen()?;
    let name = match args.name {
        name if name.is_empty() => format!("run-{}", &Uuid::new_v4().simple().to_string()[..12]),
        name => name,
    };
    let timeout = START_TIMEOUT + args.spec.capacity_wait();
    let request_id = Uuid::new_v4().to_string();
    let given = spec::given(args.spec, args.life, &args.egress, args.mounts)?;
    let request = spec::request(name.clone(), Mode::Fast, given, request_id, context.namespace());
    let mut request = v1::CreateSandboxRequest { secret_envs, ..request };
    let command = beside::take_command(&mut request, args.interaction)?;
    let waits_for_start = request.mode() == v1::Mode::Strong;
    let client = if waits_for_start { context.client_with_deadline(timeout) } else { context.client.clone() };
    let (sandbox, signal) = Box::pin(create(request, &client, &mut interrupt, context)).await?;
    if signal.is_none() && !sandbox.template.is_empty() && !sandbox.claimed {
        note(spec::origin(&sandbox));
    }
    let sandbox_ref = target::by_id(&sandbox);
    let sandbox_id = &sandbox.sandbox_id;
    let job = async {
        match command {
            Some(command) => beside::execute(command, args.interaction, &sandbox, args.keep, context).await,
            None => follow(&name, sandbox_ref.clone(), None, timeout, context).await,
        }
    };
    let followed = if let Some(signal) = signal {
        Err(signal)
    } else {
        tokio::select! {
            followed = Box::pin(job) => Ok(followed),
            signal = interrupt.received() => Err(signal),
        }
    };
    let (ended, is_kept) = match followed {
        Err(signal) => (Err(CliError::Exit(128 + signal)), false),
        // The output pipe was closed.
        Ok(Err(CliError::PipeClosed)) => (Err(CliError::Exit(BROKEN_PIPE)), args.keep),
        Ok(ended @ (Ok(()) | Err(CliError::Exit(_) | CliError::Shown))) => (ended, args.keep),
        Ok(cut @ Err(CliError::Incomplete(_))) => {
            note(format!("{name} is kept; run `sandkeeper logs --id {sandbox_id}` for its output"));
            (cut, true)
        }
        // Only the connection failed.
        Ok(broken) => {
            note(format!("{name} is still running; reattach with `sandkeeper attach --id {sandbox_id}`"));
            (broken, true)
        }
    };
    if is_kept {
        return ended;
    }
    // Someone stopped the job in order to keep its volumes.
    if ended.is_err() && is_stopped(&sandbox_ref, context).await {
        note(format!(
            "{name} was stopped and is kept; run `sandkeeper start {}` to start it again",
            context.naming(&name)
        ));
        return ended;
    }
    let terminate = v1::TerminateSandboxRequest {
        r#ref: Some(sandbox_ref.clone()),
        ..v1::TerminateSandboxRequest::default()
    };
    // The exit code is the job's, even if the removal fails.
    if let Err(error) = context.default_client().terminate(terminate).await
        // It expired, or someone else terminated it.
        && error.code() != Some(Code::NotFound)
    {
        note(format!("cannot remove {name}: {error}"));
    }
    ended
}

async fn is_stopped(sandbox: &v1::SandboxRef, context: &Context) -> bool {
    let found = context.default_client().get(sandbox.clone(), v1::ReadOptions::default()).await;
    let phase = found.ok().and_then(|found| found.sandbox).map(|sandbox| sandbox.phase());
    matches!(phase, Some(v1::Phase::Stopping | v1::Phase::Stopped))
}

/// Creates the sandbox. Returns it and any signal received meanwhile.
async fn create(
    request: v1::CreateSandboxRequest,
    client: &Client,
    interrupt: &mut Interrupt,
    context: &Context,
) -> Result<(v1::Sandbox, Option<u8>), CliError> {
    let name = request.name.clone();
    let what = format!("creating {}", request.name);
    let response = tokio::select! {
        response = with_progress(&what, Box::pin(create_when_released(client, request.clone()))) => Ok(response),
        signal = interrupt.received() => Err(signal),
    };
    let mut signal = response.as_ref().err().copied();
    let is_certain = matches!(&response, Ok(response) if !response.as_ref().is_err_and(ClientError::may_have_taken_effect));
    let created = match response {
        Ok(Err(error)) if error.is(Reason::AgentLost) => {
            discard_lost(&error, context).await;
            return Err(error.into());
        }
        Ok(response) if is_certain => response?.sandbox.unwrap_or_default(),
        // The create may have taken effect. Repeat it to learn the ID, so that the sandbox can be terminated.
        _ => {
            let client = context.default_client();
            let is_strong = request.mode() == v1::Mode::Strong;
            let mut again = Box::pin(with_progress(&what, client.create(request.clone())));
            let again = loop {
                tokio::select! {
                    created = &mut again => break created.map(|created| created.sandbox.unwrap_or_default()).map_err(CliError::from),
                    // A STRONG create responds only when the sandbox runs, which may take minutes.
                    found = Box::pin(find(&request, &client)), if is_strong && signal.is_some() => break Ok(found),
                    // Keep waiting after the first signal, so that the job can be terminated. Give up at the second.
                    next = interrupt.received() => match signal {
                        None => signal = Some(next),
                        Some(_) => break Err(CliError::Exit(128 + next)),
                    },
                }
            };
            again.inspect_err(|error| {
                // A refusal means that nothing was created: any sandbox with this name is a different one.
                if !matches!(error, CliError::Client(ClientError::Refused(_))) {
                    let named = context.naming(&name);
                    note(format!(
                        "{name} may have been created; terminate it with `sandkeeper terminate {named}`"
                    ));
                }
            })?
        }
    };
    Ok((created, signal))
}

/// Terminates the sandbox of a create whose agent was lost. It would otherwise start when that agent returns.
async fn discard_lost(error: &ClientError, context: &Context) {
    let Some(id) = error.refusal().and_then(|refusal| refusal.details.get("sandbox_id")) else { return };
    let r#ref = Some(v1::SandboxRef { sandbox_id: id.clone(), ..Default::default() });
    let terminate = v1::TerminateSandboxRequest { r#ref, ..Default::default() };
    if let Err(error) = context.default_client().terminate(terminate).await {
        note(format!("cannot remove sandbox {id}: {error}"));
    }
}

/// Waits until the sandbox that `request` creates exists.
async fn find(request: &v1::CreateSandboxRequest, client: &Client) -> v1::Sandbox {
    let named = v1::SandboxRef {
        namespace: request.namespace.clone(),
        name: request.name.clone(),
        ..Default::default()
    };
    loop {
        let found =
            client.get(named.clone(), v1::ReadOptions::default()).await.ok().and_then(|found| found.sandbox);
        if let Some(sandbox) = found.filter(|sandbox| sandbox.request_id == request.request_id) {
            return sandbox;
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::test_line::{Cli, Command};

    #[test]
    fn a_job_needs_no_name() {
        for (line, name) in
            [(&["run", "--", "true"][..], ""), (&["run", "job", "--keep", "--", "true"], "job")]
        {
            let cli = Cli::try_parse_from([&["sandkeeper"], line].concat()).unwrap();
            let Command::Run(args) = cli.command else { panic!("not a run") };
            assert_eq!((args.name.as_str(), args.keep), (name, !name.is_empty()));
        }
    }
}
