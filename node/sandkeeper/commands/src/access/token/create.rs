//! `sandkeeper token create`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::{durations, human, parse, roles};
use sandkeeper_client::{text, v1};

/// Create a token, and print its secret
///
/// The secret is shown only once, because the cluster stores only its hash. Standard output has nothing but the secret.
/// With -o json, the secret is the field `token`.
///
/// A user is limited to the namespace in -n, which defaults to `default`. A viewer is limited to the namespace in -n if
/// that is set, and otherwise reads the whole cluster. The other roles have no namespace, and ignore
/// SANDKEEPER_NAMESPACE.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper token create ops --role admin > ops.token\n  \
    sandkeeper token create ci --role user -n builds --ttl 30d --grant process\n  \
    sandkeeper token create training --role user -n ml --grant devices\n  \
    sandkeeper token create dashboard --role viewer -o json | jq -r .token")]
pub struct CreateArgs {
    /// Name of the token, which events record as the actor
    name: String,
    /// What the token may do
    #[arg(long, value_enum)]
    role: Role,
    /// Lifetime of the token [default: it never expires]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Allow something that weakens the isolation from an agent's machine; repeatable. Admins have all grants
    #[arg(long = "grant", value_name = "GRANT", value_enum, value_delimiter = ',')]
    grants: Vec<Grant>,
    /// Print the secret as `e2b_` and hexadecimal digits, which E2B's older SDKs demand. It works wherever a token does
    #[arg(long)]
    e2b: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Everything, including tokens and backups
    Admin,
    /// Agents, control nodes, quotas and all namespaces, but not tokens or backups
    Operator,
    /// The sandboxes and volumes of one namespace
    User,
    /// Reads, without environment values, logs or files
    Viewer,
    /// Acts as a user of the namespace that each call names
    Gateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Grant {
    /// Share the host's network
    HostNetwork,
    /// Choose host ports
    HostPorts,
    /// Run on agents with the process runtime; includes host-network and nesting
    Process,
    /// Create and enter sandboxes with --nesting
    Nesting,
    /// Give sandboxes devices with --device or --gpus
    Devices,
}

/// Creates the token, and prints its secret.
pub async fn run(args: CreateArgs, context: &Context) -> Result<(), CliError> {
    let as_e2b_key = args.e2b;
    let mut response = context.client.create_token(request(args, context.globals())?).await?;
    if as_e2b_key {
        response.token = text::to_e2b_key(&response.token);
    }
    context.output.response(&response, |response| response.token.clone())?;
    if let Some(token) = response.info.as_ref().filter(|_| context.output.is_table()) {
        let scope = match token.namespace.as_str() {
            "" => String::new(),
            namespace => format!(" in namespace {namespace}"),
        };
        note(format!(
            "Created token {} with role {}{scope}; expires: {}. Store the secret now: it cannot be shown again.",
            token.name,
            roles::role(token.role()),
            human::until(token.expire_time, token.create_time)
        ));
    }
    Ok(())
}

fn request(args: CreateArgs, globals: &Globals) -> Result<v1::CreateTokenRequest, CliError> {
    let role = match args.role {
        Role::Admin => v1::Role::Admin,
        Role::Operator => v1::Role::Operator,
        Role::User => v1::Role::User,
        Role::Viewer => v1::Role::Viewer,
        Role::Gateway => v1::Role::Gateway,
    };
    let namespace = match (args.role, globals.namespace.as_deref()) {
        // A script with an unset variable must not create a token for another namespace, or for all of them.
        (Role::User | Role::Viewer, Some("")) => {
            return Err(CliError::Usage("-n is empty; name a namespace, or omit -n".to_owned()));
        }
        (Role::User | Role::Viewer, Some(namespace)) => namespace,
        (Role::User, None) => "default",
        (_, Some(_)) if globals.namespace_is_flag => {
            return Err(CliError::Usage(format!(
                "the role {} cannot be limited to a namespace; omit -n, or use --role user",
                roles::role(role)
            )));
        }
        _ => "",
    };
    let grant = |grant| match grant {
        Grant::HostNetwork => v1::Grant::HostNetwork,
        Grant::HostPorts => v1::Grant::HostPorts,
        Grant::Process => v1::Grant::Process,
        Grant::Nesting => v1::Grant::Nesting,
        Grant::Devices => v1::Grant::Devices,
    };
    Ok(v1::CreateTokenRequest {
        name: args.name,
        role: role.into(),
        namespace: namespace.to_owned(),
        grants: args.grants.into_iter().map(grant).map(Into::into).collect(),
        ttl: args.ttl.map(|ttl| durations::proto_duration("--ttl", ttl)).transpose()?,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::test_line::Cli;

    fn namespace(role: Role, namespace: Option<&str>, namespace_is_flag: bool) -> Option<String> {
        let globals = Cli::try_parse_from(["sandkeeper", "whoami"]).unwrap().globals;
        let globals = Globals { namespace: namespace.map(str::to_owned), namespace_is_flag, ..globals };
        let args = CreateArgs { name: "t".into(), role, ttl: None, grants: Vec::new(), e2b: false };
        request(args, &globals).ok().map(|request| request.namespace)
    }

    #[test]
    fn only_users_and_viewers_get_a_namespace() {
        assert_eq!(namespace(Role::User, None, false).unwrap(), "default");
        assert_eq!(namespace(Role::Viewer, None, false).unwrap(), "");
        for is_flag in [true, false] {
            assert_eq!(namespace(Role::User, Some("team"), is_flag).unwrap(), "team");
            assert_eq!(namespace(Role::Viewer, Some("team"), is_flag).unwrap(), "team");
        }
        assert_eq!(namespace(Role::Viewer, Some(""), true), None);
        for role in [Role::Admin, Role::Operator, Role::Gateway] {
            assert_eq!(namespace(role, Some("team"), false).unwrap(), "");
            assert_eq!(namespace(role, Some("team"), true), None);
        }
    }
}
