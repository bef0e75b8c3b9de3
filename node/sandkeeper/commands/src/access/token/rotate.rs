//! `sandkeeper token rotate`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::{human, parse};
use sandkeeper_client::{text, v1};

use super::file::TokenFile;

/// Give a token a new secret, and print it
///
/// The token keeps its role, its SSH keys and what gateways have issued to it. The old secret works until the overlap
/// ends, and calls that are open by then continue, unless the overlap is 0s. If a secret has leaked, revoke the
/// token instead, which also ends the SSH keys and the gateway tokens that were obtained with it.
///
/// Standard output has nothing but the secret. With -o json, the secret is the field `token`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper token rotate ci --overlap 24h --ttl 30d\n  \
    sandkeeper token rotate gateway --write /etc/sandkeeper/gateway.token\n  sandkeeper token rotate ci --overlap 0s")]
pub struct RotateArgs {
    /// Name of the token
    pub(super) name: String,
    /// How long the old secret can still start calls, up to 30d [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    overlap: Option<Duration>,
    /// Lifetime of the token from now on [default: it keeps its expiry]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Replace this token file atomically, instead of printing the secret. The file keeps its owner and mode. A running
    /// gateway reloads its token file
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    write: Option<PathBuf>,
    /// Give the secret the form that E2B's older SDKs demand, as `token create --e2b` does
    #[arg(long)]
    e2b: bool,
}

/// Rotates the token, and prints or stores its secret.
pub async fn run(args: RotateArgs, context: &Context) -> Result<(), CliError> {
    let request = v1::RotateTokenRequest {
        name: args.name,
        overlap: args.overlap.map(|overlap| proto_duration("--overlap", overlap)).transpose()?,
        ttl: args.ttl.map(|ttl| proto_duration("--ttl", ttl)).transpose()?,
        ..Default::default()
    };
    let path = args.write.clone();
    let file = blocking_or_fail(move || path.as_deref().map(TokenFile::prepare).transpose()).await?;
    // Overwriting the file of another token would lose that secret.
    if let Some(holder) = file.as_ref().and_then(|file| context.client.with_token(file.secret.trim()).ok())
        && let Ok(v1::WhoAmIResponse { name, .. }) = holder.who_am_i().await
        && name != request.name
    {
        return Err(anyhow!(
            "the file holds the secret of token {name}, so {} was not rotated",
            request.name
        )
        .into());
    }
    let mut rotated = context.client.rotate_token(request).await?;
    if args.e2b {
        rotated.token = text::to_e2b_key(&rotated.token);
    }
    let secret = rotated.token.clone();
    let written = blocking_or_fail(move || file.map_or(Ok(()), |file| file.replace(&secret))).await;
    // If the write has failed, the only copy of the secret must not be lost.
    let stored_in = args.write.filter(|_| written.is_ok());
    if stored_in.is_some() {
        rotated.token.clear();
    }
    if stored_in.is_none() || !context.output.is_table() {
        context.output.response(&rotated, |rotated| rotated.token.clone())?;
    }
    if let Some(token) = rotated.info.filter(|_| context.output.is_table() || written.is_err()) {
        let new = match stored_in {
            Some(path) => format!("The new one is in {}.", path.display()),
            None => "Store the new one now: it cannot be shown again.".to_owned(),
        };
        note(format!("{} {new}", summary(&token)));
    }
    written
}

fn summary(token: &v1::Token) -> String {
    let until = |time| human::until(time, token.rotate_time);
    let old = if token.overlap_end_time > token.rotate_time {
        format!("stops working {}", until(token.overlap_end_time))
    } else {
        "no longer works".to_owned()
    };
    format!("Rotated token {}; expires: {}. The old secret {old}.", token.name, until(token.expire_time))
}
