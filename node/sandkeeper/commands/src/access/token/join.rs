//! `sandkeeper token join`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::{durations, human, parse};
use sandkeeper_client::v1;
use uuid::Uuid;

/// Create a join token, with which a new agent or control node gets its certificate
///
/// In an open cluster, this needs an admin's certificate.
///
/// Standard output has nothing but the secret, and standard error has the command to run on the new machine. With
/// -o json, the secret is the field `token`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper token join --role agent\n  \
    sandkeeper token join --role agent --uses 1000000 --ttl 365d --name fleet\n  sandkeeper token join --role node --id node-4")]
pub struct JoinArgs {
    /// What may join
    #[arg(long, value_enum)]
    role: Joiner,
    /// Number of agents or control nodes that may join with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Lifetime of the token, at most 24h for control nodes and ten years for agents [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Allow only this agent ID or node name. Required to replace the certificate of one that the cluster knows
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Name of the token [default: generated]
    #[arg(long)]
    name: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Joiner {
    /// An agent
    Agent,
    /// A control node, which also receives the cluster's issuer key and secrets key
    Node,
}

/// Creates the token, and prints its secret and how to use it.
pub async fn run(args: JoinArgs, context: &Context) -> Result<(), CliError> {
    let generated = || format!("join-{}", &Uuid::new_v4().simple().to_string()[..8]);
    let role = if args.role == Joiner::Agent { v1::Role::JoinAgent } else { v1::Role::JoinNode };
    let request = v1::CreateTokenRequest {
        name: args.name.unwrap_or_else(generated),
        role: role.into(),
        ttl: args.ttl.map(|ttl| durations::proto_duration("--ttl", ttl)).transpose()?,
        max_uses: args.uses,
        join_id: args.id.unwrap_or_default(),
        ..Default::default()
    };
    // Read these first, so that a failure leaves no token behind.
    let members = context.client.list_members(v1::ReadOptions::default()).await?.members;
    let response = context.client.create_token(request).await?;
    context.output.response(&response, |response| response.token.clone())?;
    if let Some(token) = response.info.as_ref().filter(|_| context.output.is_table()) {
        note(format!(
            "Created join token {}; uses: {}, expires: {}. On the new machine, save it in FILE and run:\n  {}\n\
             `sandkeeper setup` takes it too, with --join-token-file FILE.",
            token.name,
            token.max_uses,
            human::until(token.expire_time, token.create_time),
            command(args.role, &token.join_id, &members)
        ));
    }
    Ok(())
}

/// The command that starts the new agent or control node. It omits the secret, because standard error is often logged.
fn command(joiner: Joiner, id: &str, members: &[v1::Member]) -> String {
    let list = |address: fn(&v1::Member) -> &str| members.iter().map(address).collect::<Vec<_>>().join(",");
    let named = |flag: &str| if id.is_empty() { String::new() } else { format!(" --{flag} {id}") };
    let servers = list(|member| &member.api_address);
    let start = match joiner {
        Joiner::Agent => {
            format!("agent{} --servers {servers} --data-dir /var/lib/sandkeeper/agent", named("agent-id"))
        }
        Joiner::Node => format!(
            "server{} --listen-api 0.0.0.0:7600 --listen-peer 0.0.0.0:7601 --servers {servers} --join {} --tls-dir \
             /var/lib/sandkeeper/tls --data-dir /var/lib/sandkeeper/server",
            named("name"),
            list(|member| &member.peer_address)
        ),
    };
    format!("sandkeeper {start} --join-token-file FILE")
}
