//! `sandkeeper token`.

mod create;
mod file;
mod join;
mod print;
mod rotate;

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::credentials::is_token;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, roles};
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use crate::target::RequestId;

/// Create, list, rotate and revoke tokens
///
/// Only admins manage tokens. In an open cluster, so can any caller without credentials, except for join tokens. Anybody
/// can print their own.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper token create ci --role user -n builds --ttl 30d\n  \
    sandkeeper token join --role agent\n  sandkeeper token list\n  sandkeeper token rotate ci\n  \
    sandkeeper token revoke ci")]
pub struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    Create(create::CreateArgs),
    Join(join::JoinArgs),
    /// List tokens and join tokens, without their secrets
    #[command(visible_alias = "ls")]
    #[command(
        after_help = "Examples:\n  sandkeeper token list\n  sandkeeper token list -o json | jq -r .tokens[].name"
    )]
    List,
    Print(print::PrintArgs),
    Rotate(rotate::RotateArgs),
    /// Revoke a token
    ///
    /// Every control node rejects the token within 5 seconds, and ends the streams that use it. Its sandboxes keep
    /// running.
    #[command(after_help = "Examples:\n  sandkeeper token revoke ci")]
    Revoke {
        /// Name of the token
        name: String,
        #[command(flatten)]
        request: RequestId,
    },
}

/// Runs the subcommand.
pub async fn run(args: TokenArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        TokenCommand::Create(args) => create::run(args, context).await,
        TokenCommand::Join(args) => join::run(args, context).await,
        TokenCommand::Print(args) => print::run(&args, context).await,
        TokenCommand::List => {
            let response = context.client.list_tokens(context.read()).await?;
            let expiring = response.tokens.iter().filter(|token| token.expires_soon);
            let expiring: Vec<_> = expiring.map(|token| token.name.as_str()).collect();
            if !expiring.is_empty() {
                output::warning(&format!("these tokens expire within a week: {}", expiring.join(", ")));
            }
            context.output.response(&response, |response| rows(&response.tokens, unix_time::now_nanos()))
        }
        TokenCommand::Revoke { name, .. } | TokenCommand::Rotate(rotate::RotateArgs { name, .. }) if is_token(&name) => Err(CliError::Usage(
            "expected a token's name, but got a secret; `sandkeeper whoami` with that token shows its name"
                .to_owned(),
        )),
        TokenCommand::Rotate(args) => rotate::run(args, context).await,
        TokenCommand::Revoke { name, request: RequestId { request_id } } => {
            let request = v1::RevokeTokenRequest { name: name.clone(), request_id };
            let response = context.client.revoke_token(request).await?;
            context.output.response(&response, |_| format!("revoked token {name}"))
        }
    }
}

fn rows(tokens: &[v1::Token], now: i64) -> String {
    if tokens.is_empty() {
        return "No tokens.".to_owned();
    }
    let row = |token: &v1::Token| {
        let uses = match (token.max_uses, token.join_id.as_str()) {
            (0, _) => human::NONE.to_owned(),
            (max_uses, "") => format!("{}/{max_uses}", token.uses),
            (max_uses, id) => format!("{}/{max_uses} by {id}", token.uses),
        };
        vec![
            token.name.clone(),
            roles::role(token.role()),
            human::or_none(&token.namespace),
            roles::grants(token.grants()),
            token.state.clone(),
            human::age(token.create_time, now),
            human::until(token.expire_time, now),
            uses,
            rotation(token, now),
            human::ago(token.last_use_time, now),
        ]
    };
    output::table(
        &["NAME", "ROLE", "NAMESPACE", "GRANTS", "STATE", "AGE", "EXPIRES", "USES", "ROTATED", "LAST USED"],
        tokens.iter().map(row),
    )
}

fn rotation(token: &v1::Token, now: i64) -> String {
    let age = human::age(token.rotate_time, now);
    match (token.rotate_time, token.overlap_end_time) {
        (0, _) => age,
        (_, end) if end > now => format!("{age} ago, overlap ends {}", human::until(end, now)),
        _ => format!("{age} ago"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_for_each_token() {
        let user = v1::Token {
            name: "ci".into(),
            role: v1::Role::User.into(),
            namespace: "builds".into(),
            grants: vec![v1::Grant::HostPorts.into(), v1::Grant::Process.into()],
            state: "active".into(),
            ..Default::default()
        };
        let join = v1::Token {
            name: "join-1".into(),
            role: v1::Role::JoinAgent.into(),
            state: "used".into(),
            expire_time: 30_000_000_000,
            max_uses: 1,
            uses: 1,
            join_id: "a1".into(),
            ..Default::default()
        };
        insta::assert_snapshot!(rows(&[user, join], 0), @r"
        NAME     ROLE         NAMESPACE   GRANTS               STATE    AGE   EXPIRES   USES        ROTATED   LAST USED
        ci       user         builds      host-ports,process   active   -     never     -           -         -
        join-1   join-agent   -           -                    used     -     in 30s    1/1 by a1   -         -
        ");
    }
}
