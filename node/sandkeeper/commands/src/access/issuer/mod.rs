//! `sandkeeper issuer`.

mod rule;

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, parse, text_file};
use sandkeeper_client::v1;

use crate::target::RequestId;

/// More than the cluster accepts of keys or certificates, so that its error names its limit.
const MAX_FILE_BYTES: u64 = 512 * 1024;

/// Let people and programs sign in with an identity provider
///
/// An issuer is an OpenID Connect provider, a CI system or a Kubernetes cluster whose JWTs the cluster trusts. Its rules
/// map claims to a role, a namespace and grants. Only admins manage issuers.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper issuer add corp --url https://id.example.com --client-id sandkeeper --rule 'groups=eng => user namespace=eng'\n  \
    sandkeeper issuer list")]
pub struct IssuerArgs {
    #[command(subcommand)]
    command: IssuerCommand,
}

#[derive(Debug, Subcommand)]
enum IssuerCommand {
    /// Trust an issuer
    ///
    /// For people, register a public client at the provider, with the redirect URI `http://127.0.0.1/callback`, and pass
    /// its --client-id. For programs, pass the --audience of their JWTs.
    #[command(after_help = "Examples:\n  \
        sandkeeper issuer add corp --url https://id.example.com --client-id sandkeeper --rule 'groups=eng => user namespace=eng'\n  \
        sandkeeper issuer add github --url https://token.actions.githubusercontent.com --audience sandkeeper --rule 'repository=acme/app => user namespace=ci'")]
    #[command(mut_arg("url", |arg| arg.required(true)), mut_arg("rules", |arg| arg.required(true)))]
    Add(Box<Settings>),
    /// Change an issuer
    ///
    /// Settings that you do not give stay, and an empty value restores a default. The logins of a rule that changes or goes
    /// are revoked. The command line then signs in again by itself, which also restores the person's SSH keys.
    #[command(
        after_help = "Examples:\n  sandkeeper issuer update corp --add-rule 'groups=ops => operator'\n  \
        sandkeeper issuer update k8s --keys-file jwks.json"
    )]
    Update {
        #[command(flatten)]
        settings: Box<Settings>,
        /// Append a rule; repeatable
        #[arg(long = "add-rule", value_name = "RULE", value_parser = rule::parse)]
        added: Vec<v1::ClaimRule>,
    },
    /// List issuers with their rules
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  sandkeeper issuer list\n  sandkeeper issuer list -o yaml"
    )]
    List,
    /// Remove an issuer, and revoke its logins
    ///
    /// What its subjects own stays. It is theirs again if you add an issuer with the same name.
    #[command(
        visible_alias = "rm",
        alias = "delete",
        after_help = "Examples:\n  sandkeeper issuer remove corp"
    )]
    Remove {
        /// Name of the issuer
        name: String,
        #[command(flatten)]
        request: RequestId,
    },
}

#[derive(Args, Debug)]
struct Settings {
    /// Name of the issuer. It begins the ID of each of its subjects
    name: String,
    /// The issuer's address, exactly as in the claim iss
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// The public OAuth client with which people sign in
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// What the claim aud must contain [default: the client ID]
    #[arg(long)]
    audience: Option<String>,
    /// `CLAIM=PATTERN [&& …] => ROLE [namespace=NAME] [grant=GRANT]…`, where * stands for any text; repeatable. The first
    /// rule that matches applies. These replace all earlier rules
    #[arg(long = "rule", value_name = "RULE", value_parser = rule::parse)]
    rules: Vec<v1::ClaimRule>,
    /// Scopes to ask for, comma-separated [default: `openid,email,profile`, and `groups,offline_access` if the provider
    /// has them]
    #[arg(long, value_name = "SCOPES", value_delimiter = ',')]
    scopes: Option<Vec<String>>,
    /// Verify JWTs with the JSON Web Key Set in this file, instead of fetching the keys
    #[arg(long, value_name = "FILE")]
    keys_file: Option<String>,
    /// Also trust the CA certificates in this PEM file when connecting to the provider
    #[arg(long, value_name = "FILE")]
    provider_ca_file: Option<String>,
    /// The claim with the name under which a subject is shown [default: email]
    #[arg(long, value_name = "CLAIM")]
    name_claim: Option<String>,
    /// How long a login lasts unless it is renewed [default: 12h, or 1h without a client ID]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    login_ttl: Option<Duration>,
    /// How long a subject's SSH keys work after a sign-in [default: 30d]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ssh_key_ttl: Option<Duration>,
}

impl Settings {
    /// The issuer with the settings that are given.
    async fn applied_to(self, old: v1::Issuer) -> Result<v1::Issuer, CliError> {
        // An audience that was the default follows the client ID.
        let own_audience = Some(old.audience).filter(|audience| *audience != old.client_id);
        let duration = |given: Option<Duration>| given.and_then(|duration| duration.try_into().ok());
        let scopes = self.scopes.map(|scopes| scopes.into_iter().filter(|scope| !scope.is_empty()).collect());
        Ok(v1::Issuer {
            name: self.name,
            url: self.url.unwrap_or(old.url),
            audience: self.audience.or(own_audience).unwrap_or_default(),
            client_id: self.client_id.unwrap_or(old.client_id),
            scopes: scopes.unwrap_or(old.scopes),
            keys: read(self.keys_file).await?.unwrap_or(old.keys),
            ca: read(self.provider_ca_file).await?.unwrap_or(old.ca),
            name_claim: self.name_claim.unwrap_or(old.name_claim),
            login_ttl: duration(self.login_ttl).or(old.login_ttl),
            ssh_key_ttl: duration(self.ssh_key_ttl).or(old.ssh_key_ttl),
            rules: if self.rules.is_empty() { old.rules } else { self.rules },
        })
    }
}

/// The content of a file. An empty path has an empty content.
async fn read(path: Option<String>) -> Result<Option<String>, CliError> {
    match path {
        Some(path) if !path.is_empty() => {
            let read = move || {
                let text = text_file::read(Path::new(&path), MAX_FILE_BYTES)?;
                // A failed download must not count as the empty value that restores the default.
                ensure!(!text.trim().is_empty(), "{path} is empty");
                Ok(text)
            };
            blocking_or_fail(read).await.map(Some)
        }
        unset_or_empty => Ok(unset_or_empty),
    }
}

/// Runs the subcommand.
pub async fn run(args: IssuerArgs, context: &Context) -> Result<(), CliError> {
    let list = || context.client.list_issuers(v1::ListIssuersRequest { read: Some(context.read()) });
    match args.command {
        IssuerCommand::Add(settings) => {
            set(settings.applied_to(v1::Issuer::default()).await?, false, context).await
        }
        IssuerCommand::Update { settings, added } => {
            let old = list().await?.issuers.into_iter().find(|issuer| issuer.name == settings.name);
            let missing =
                || anyhow::anyhow!("there is no issuer {}; see `sandkeeper issuer list`", settings.name);
            let old = old.ok_or_else(missing)?;
            let mut issuer = settings.applied_to(old).await?;
            for rule in added {
                if !issuer.rules.contains(&rule) {
                    issuer.rules.push(rule);
                }
            }
            set(issuer, true, context).await
        }
        IssuerCommand::List => {
            context.output.response(&list().await?, |listed| describe_all(&listed.issuers))
        }
        IssuerCommand::Remove { name, request: RequestId { request_id } } => {
            let request = v1::DeleteIssuerRequest { name: name.clone(), request_id };
            let response = context.client.delete_issuer(request).await?;
            context.output.response(&response, |_| format!("removed issuer {name}"))
        }
    }
}

async fn set(issuer: v1::Issuer, replace: bool, context: &Context) -> Result<(), CliError> {
    let response = context.client.set_issuer(v1::SetIssuerRequest { issuer: Some(issuer), replace }).await?;
    if !response.warning.is_empty() {
        output::warning(&format!(
            "the issuer is saved, but nobody can sign in until this is fixed: {}",
            response.warning
        ));
    }
    context.output.response(&response, |response| describe_all(response.issuer.as_slice()))
}

fn describe_all(issuers: &[v1::Issuer]) -> String {
    if issuers.is_empty() {
        return "No issuers. Add one with `sandkeeper issuer add`.".to_owned();
    }
    issuers.iter().map(describe).collect::<Vec<_>>().join("\n\n")
}

fn describe(issuer: &v1::Issuer) -> String {
    let duration = |wire: Option<prost_types::Duration>| {
        wire.and_then(|wire| wire.try_into().ok()).map_or_default(human::duration)
    };
    let rules: Vec<_> = issuer.rules.iter().map(rule::format).collect();
    let rows = [
        ("name", issuer.name.clone()),
        ("url", issuer.url.clone()),
        ("audience", issuer.audience.clone()),
        ("client id", issuer.client_id.clone()),
        ("scopes", issuer.scopes.join(",")),
        ("keys", if issuer.keys.is_empty() { "fetched" } else { "from a file" }.to_owned()),
        ("provider ca", if issuer.ca.is_empty() { "" } else { "from a file" }.to_owned()),
        ("name claim", issuer.name_claim.clone()),
        ("login ttl", duration(issuer.login_ttl)),
        ("ssh key ttl", duration(issuer.ssh_key_ttl)),
        ("rules", rules.join("\n")),
    ];
    output::fields(rows.into_iter().filter(|(_, value)| !value.is_empty()))
}
