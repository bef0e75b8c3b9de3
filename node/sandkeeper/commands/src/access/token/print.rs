//! `sandkeeper token print`.

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::text;
use sandkeeper_system::unix_time;
use serde::Serialize;

/// Print the secret of your own token or login, for SDKs and scripts
///
/// A login is renewed first. Its secret stays the same, and lasts longer whenever a command renews it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  export E2B_API_KEY=$(sandkeeper token print --e2b)\n  \
    sandkeeper token print --jwt-file job.jwt")]
pub struct PrintArgs {
    /// Print it as `e2b_` and hexadecimal digits, which E2B's older SDKs demand
    #[arg(long)]
    e2b: bool,
}

#[derive(Serialize)]
struct Printed {
    token: String,
}

pub(super) async fn run(args: &PrintArgs, context: &Context) -> Result<(), CliError> {
    let token = context.lasting_token().await?;
    let token = token.ok_or_else(|| anyhow!("you are using no token; run `sandkeeper login`"))?;
    // A secret that does not work is not printed.
    let me = context.client.who_am_i().await?;
    if me.expire_time != 0 {
        output::note(format!("The token expires {}.", human::until(me.expire_time, unix_time::now_nanos())));
    }
    let token = if args.e2b { text::to_e2b_key(token.trim()) } else { token.trim().to_owned() };
    if context.output.is_table() { output::text(&token) } else { context.output.value(&Printed { token }) }
}
