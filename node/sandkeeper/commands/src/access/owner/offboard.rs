//! `sandkeeper owner offboard`.

use std::io::{self, IsTerminal};

use anyhow::anyhow;
use clap::Args;
use futures::{StreamExt as _, stream};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_cli_base::{human, roles};
use sandkeeper_client::{Client, ClientError, Code, v1};
use sandkeeper_system::unix_time;

use crate::support::prompt;

/// How many sandboxes are stopped at once. Each may upload its files.
const CONCURRENT_STOPS: usize = 8;

/// End somebody's access, and stop their sandboxes with the files kept
///
/// This blocks the person's sign-in, and revokes their logins, the tokens that they have created or rotated, the tokens
/// that those have created, and their SSH keys. Open connections end within 5 seconds. A terminal shows the list and asks
/// first. Nothing is deleted: a sandbox whose files cannot be kept is suspended instead. Jobs and builds are
/// cancelled. Repeating the command is safe.
///
/// It also takes a token or a certificate as the owner.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper owner offboard alice@example.com --dry-run\n  \
    sandkeeper owner offboard alice@example.com --keep-token ci\n  sandkeeper owner offboard token:contractor --yes")]
pub(super) struct OffboardArgs {
    /// ID, email address or token name
    owner: String,
    /// Keep this token that the owner has created or rotated; repeatable. Rotate it with --overlap 0 afterwards
    #[arg(long = "keep-token", value_name = "NAME")]
    keep_tokens: Vec<String>,
    /// Only list what would be revoked and stopped
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn run(args: OffboardArgs, context: &Context) -> Result<(), CliError> {
    let OffboardArgs { owner, keep_tokens, dry_run, yes } = args;
    let trial = v1::OffboardOwnerRequest { owner, keep_tokens, dry_run: true };
    let plan = context.client.offboard_owner(trial.clone()).await?;
    if dry_run {
        return context.output.response(&plan, describe);
    }
    if context.output.is_table() {
        output::text(&describe(&plan))?;
    }
    let name = human::owner_in_full(plan.owner.as_ref());
    if !yes && io::stdin().is_terminal() && !prompt::confirm(&format!("Offboard {name}?")).await? {
        return Err(anyhow!("nothing was changed").into());
    }
    // The name may mean somebody else by now.
    let request =
        v1::OffboardOwnerRequest { owner: plan.owner.unwrap_or_default().id, dry_run: false, ..trial };
    let done = context.client.offboard_owner(request).await?;
    note(format!("Revoked the access of {name}."));
    let running = stop_all(&done.sandboxes, &context.client).await;
    context.output.response(&done, |_| {
        "Nothing was deleted. Hand sandboxes and volumes on with `sandkeeper owner transfer`.".to_owned()
    })?;
    if done.truncated {
        output::warning("the owner has more than one response lists; repeat this command to stop the rest");
    }
    if running > 0 {
        let message = format!(
            "sandboxes that could be neither stopped nor suspended: {running}; repeat this command later"
        );
        return Err(anyhow!(message).into());
    }
    Ok(())
}

/// Returns how many may still run.
async fn stop_all(sandboxes: &[v1::OwnedSandbox], client: &Client) -> usize {
    // A sandbox that was stopped for being idle would wake, so STOPPED ones are stopped again.
    let stoppable = sandboxes.iter().filter(|sandbox| sandbox.phase() != v1::Phase::Terminating);
    let stop_one = async |sandbox: &v1::OwnedSandbox| {
        let name = format!("{}/{}", sandbox.namespace, sandbox.name);
        let result = stop(sandbox, client).await;
        match &result {
            Ok(state) => note(format!("{name}: {state}")),
            Err(error) => output::note_error(&format!("{name}: {error}")),
        }
        result.is_err()
    };
    let failures: Vec<_> =
        stream::iter(stoppable).map(stop_one).buffer_unordered(CONCURRENT_STOPS).collect().await;
    failures.into_iter().filter(|has_failed| *has_failed).count()
}

/// Returns the state in which it leaves the sandbox.
async fn stop(sandbox: &v1::OwnedSandbox, client: &Client) -> Result<String, ClientError> {
    let target = Some(v1::SandboxRef { sandbox_id: sandbox.sandbox_id.clone(), ..Default::default() });
    if sandbox.one_off {
        let request = v1::TerminateSandboxRequest { r#ref: target, ..Default::default() };
        return match client.terminate(request).await {
            Err(error) if error.code() != Some(Code::NotFound) => Err(error),
            _ => Ok("its job or build is cancelled".to_owned()),
        };
    }
    let request = v1::StopSandboxRequest { r#ref: target.clone(), keep_files: true, ..Default::default() };
    let refusal = match client.stop(request).await {
        Ok(_) => return Ok("stopped, with its files kept".to_owned()),
        Err(error) if error.code() == Some(Code::NotFound) => return Ok("has ended".to_owned()),
        Err(error) => error,
    };
    if matches!(sandbox.phase(), v1::Phase::Stopping | v1::Phase::Stopped | v1::Phase::Failed) {
        return Ok("does not run".to_owned());
    }
    client.suspend(v1::SuspendSandboxRequest { r#ref: target, ..Default::default() }).await?;
    Ok(format!(
        "suspended, because a stop would lose its files ({})",
        refusal.reason().unwrap_or("no response")
    ))
}

fn describe(plan: &v1::OffboardOwnerResponse) -> String {
    let now = unix_time::now_nanos();
    let token = |token: &v1::Token| {
        let used = human::ago(token.last_use_time, now);
        format!("{} ({}, last used: {used})", token.name, roles::role(token.role()))
    };
    let key = |key: &v1::SshKey| format!("{} in {} {}", key.id, key.namespace, key.comment);
    let sandbox = |sandbox: &v1::OwnedSandbox| {
        let phase = sandbox.phase().as_str_name().trim_start_matches("PHASE_");
        let expiry = match sandbox.expire_time {
            0 => String::new(),
            time => format!(", expires {}", human::until(time, now)),
        };
        format!("{}/{} ({phase}{expiry})", sandbox.namespace, sandbox.name)
    };
    let volume = |volume: &v1::VolumeRef| format!("{}/{}", volume.namespace, volume.name);
    output::fields([
        ("owner", human::owner_in_full(plan.owner.as_ref())),
        ("logins to revoke", plan.logins.to_string()),
        ("tokens to revoke", lines(&plan.tokens, token)),
        ("SSH keys to remove", lines(&plan.ssh_keys, key)),
        ("sandboxes to stop", lines(&plan.sandboxes, sandbox)),
        ("volumes that stay", lines(&plan.volumes, volume)),
        ("snapshots that stay", lines(&plan.snapshots, volume)),
    ])
}

fn lines<T>(items: &[T], line: impl Fn(&T) -> String) -> String {
    human::or_none(&items.iter().map(line).collect::<Vec<_>>().join("\n"))
}
