//! `sandkeeper image builds`.

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1;
use uuid::Uuid;

use super::build::session;
use super::view;

#[derive(Debug, Subcommand)]
pub enum BuildsCommand {
    /// List the builds of the last 7 days, the newest first
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper image builds list")]
    List {
        /// List builds in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show a build, and why it waits or has failed
    #[command(after_help = "Examples:\n  sandkeeper image builds get 5f0c2a91")]
    Get(BuildId),
    /// Print a build's log
    #[command(after_help = "Examples:\n  sandkeeper image builds logs --follow 5f0c2a91")]
    Logs {
        #[command(flatten)]
        build: BuildId,
        /// Keep printing until the build has finished, and exit with 1 if it fails
        #[arg(short, long)]
        follow: bool,
    },
    /// Cancel a build
    #[command(after_help = "Examples:\n  sandkeeper image builds cancel 5f0c2a91")]
    Cancel(BuildId),
}

#[derive(Args, Debug)]
pub struct BuildId {
    /// Build ID, or a unique prefix of it
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: String,
}

impl BuildId {
    async fn resolve(self, context: &Context) -> Result<v1::BuildRef, CliError> {
        let Self { id } = self;
        let namespace = context.namespace();
        if Uuid::try_parse(&id).is_ok() {
            return Ok(v1::BuildRef { namespace, build_id: id });
        }
        let mut builds = list(namespace.clone(), context).await?.builds;
        builds.retain(|build| build.build_id.starts_with(&id));
        match &builds[..] {
            [build] => Ok(v1::BuildRef { namespace, build_id: build.build_id.clone() }),
            [] => Err(anyhow!("namespace {namespace} has no build {id}; list the builds with `sandkeeper image builds list -A`").into()),
            _ => Err(anyhow!("{} build IDs start with {id}; give more characters", builds.len()).into()),
        }
    }
}

async fn list(namespace: String, context: &Context) -> Result<v1::ListBuildsResponse, CliError> {
    let request = v1::ListBuildsRequest { namespace, read: Some(context.read()), ..Default::default() };
    Ok(context.client.list_builds(request).await?)
}

/// Runs the subcommand.
pub async fn run(command: BuildsCommand, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    match command {
        BuildsCommand::List { all_namespaces } => {
            let listed =
                list(if all_namespaces { String::new() } else { context.namespace() }, context).await?;
            output.response(&listed, |listed| view::builds(&listed.builds, all_namespaces))
        }
        BuildsCommand::Get(build) => {
            let found = client.get_build(build.resolve(context).await?, context.read()).await?;
            output.response(&found, |found| found.build.as_ref().map_or_else(String::new, view::build))
        }
        BuildsCommand::Logs { build, follow } => {
            let target = build.resolve(context).await?;
            let print = |entry: &v1::BuildLogEntry| output.item(entry, view::log_line);
            if follow {
                return session::follow(client, target, print, |message| note(message)).await.map(drop);
            }
            let mut request = v1::ReadBuildLogRequest { r#ref: Some(target), ..Default::default() };
            loop {
                let part = client.read_build_log(request.clone()).await?;
                part.entries.iter().try_for_each(print)?;
                if part.end || part.entries.is_empty() {
                    return Ok(());
                }
                request.offset += part.entries.len() as u64;
            }
        }
        BuildsCommand::Cancel(build) => {
            let found = session::cancel(client, build.resolve(context).await?).await?;
            output.response(&found, |found| view::builds(found.build.as_slice(), false))
        }
    }
}
