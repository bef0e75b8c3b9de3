//! Runs a [`Command`].

use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::signal::Signal;

use crate::access::{contexts, issuer, login, owner, ssh_key, token, whoami};
use crate::command::ClientCommand as Command;
use crate::events::{history, watch};
use crate::fleet::{agents, capacity};
use crate::namespace::{self, quota, usage};
use crate::runtime::{run_on_this_thread, run_with_client};
use crate::sandbox::{
    create, explain, fork, get, list, reset, start, stop, suspend, terminate, update, wait,
};
use crate::support::version_check::{
    explain_no_access_service, explain_no_egress, explain_no_ssh_keys, explain_no_tasks,
    explain_no_templates, explain_unimplemented,
};
use crate::workload::{activity, attach, cp, exec, files, logs, port_forward, preview, process, run, stats};
use crate::{egress, image, judge, mcp, template, volume};

/// Runs the command on this thread.
pub fn run(command: Command, globals: Globals) -> Result<(), CliError> {
    match command {
        Command::Context(args) => contexts::run(args, &globals),
        Command::Login(args) => run_on_this_thread(login::run(args, globals)),
        command => run_with_client(globals, uncaught_signals(&command), async |context| {
            // These need no default namespace, or leave it to the server.
            if !matches!(
                command,
                Command::Exec(_)
                    | Command::Process(_)
                    | Command::Capacity(_)
                    | Command::Token(_)
                    | Command::Whoami(_)
            ) {
                context.identify().await?;
            }
            Box::pin(call_cluster(command, context)).await
        }),
    }
}

async fn call_cluster(command: Command, context: &Context) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create::run(args, context).await,
        Command::Run(args) => Box::pin(run::run(args, context)).await,
        Command::Get(args) => get::run(&args, context).await,
        Command::List(args) => list::run(args, context).await,
        Command::Update(args) => Box::pin(update::run(args, context)).await,
        Command::Reset(args) => reset::run(args, context).await,
        Command::Stop(args) => stop::run(&args, context).await,
        Command::Start(args) => {
            start::run(args, context).await.map_err(|error| explain_unimplemented("start", error))
        }
        Command::Suspend(args) => suspend::suspend(&args, context).await,
        Command::Resume(args) => suspend::resume(&args, context).await,
        Command::Fork(args) => {
            fork::run(args, context).await.map_err(|error| explain_unimplemented("fork", error))
        }
        Command::Image(args) => Box::pin(image::run(args, context)).await,
        Command::Template(args) => Box::pin(template::run(args, context)).await.map_err(explain_no_templates),
        Command::Volume(args) => {
            volume::run(args, context).await.map_err(|error| explain_unimplemented("volume", error))
        }
        Command::Egress(args) => {
            Box::pin(egress::run(args, context)).await.map_err(|error| explain_no_egress("egress", error))
        }
        Command::Secret(args) => Box::pin(egress::secret::run(args, context))
            .await
            .map_err(|error| explain_no_egress("secret", error)),
        Command::Terminate(args) => terminate::run(&args, context).await,
        Command::Wait(args) => wait::run(&args, context).await,
        Command::Activity(args) => activity::run(&args, context).await,
        Command::Logs(args) => logs::run(&args, context).await,
        Command::Attach(args) => attach::run(&args, context).await,
        Command::Explain(args) => explain::run(&args, context).await,
        Command::Exec(args) => exec::run(args, context).await,
        Command::Process(args) => process::run(args, context).await,
        Command::PortForward(args) => port_forward::run(&args, context).await,
        Command::Preview(args) => Box::pin(preview::run(&args, context)).await,
        Command::Stats(args) => {
            stats::run(&args, context).await.map_err(|error| explain_no_tasks("stats", error))
        }
        Command::Cp(args) => Box::pin(cp::run(args, context)).await,
        Command::Judge(args) => Box::pin(judge::run(args, context)).await,
        Command::Files(args) => {
            files::run(args, context).await.map_err(|error| explain_no_tasks("files", error))
        }
        Command::History(args) => history::run(args, context).await,
        Command::Watch(args) => watch::run(args, context).await,
        Command::Mcp(args) => mcp::run(args, context).await,
        Command::Agents(args) => agents::run(args, context).await,
        Command::Capacity(args) => capacity::run(&args, context).await,
        Command::Token(args) => {
            token::run(args, context).await.map_err(|error| explain_no_access_service("token", error))
        }
        Command::Issuer(args) => Box::pin(issuer::run(args, context)).await,
        Command::Owner(args) => Box::pin(owner::run(args, context)).await,
        Command::SshKey(args) => ssh_key::run(args, context).await.map_err(explain_no_ssh_keys),
        Command::Whoami(_) => {
            whoami::run(context).await.map_err(|error| explain_no_access_service("whoami", error))
        }
        Command::Quota(args) => {
            quota::run(args, context).await.map_err(|error| explain_no_access_service("quota", error))
        }
        Command::Namespace(args) => namespace::list::run(&args, context).await,
        Command::Usage(args) => usage::run(&args, context).await,
        Command::Context(_) | Command::Login(_) => unreachable!("these have no client yet"),
    }
}

/// The signals for which a command that runs tasks has no handler of its own.
fn uncaught_signals(command: &Command) -> &'static [Signal] {
    match command {
        Command::Mcp(_) | Command::Files(_) => {
            &[Signal::Hangup, Signal::Quit, Signal::Interrupt, Signal::Terminate]
        }
        Command::Cp(_) | Command::Process(_) | Command::PortForward(_) => &[Signal::Hangup, Signal::Quit],
        _ => &[],
    }
}
