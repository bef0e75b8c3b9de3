//! `--build` of `template create` and `template update`.

use std::path::PathBuf;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;
use sandkeeper_client::{Client, ClientError, Code, v1};

use crate::image::build::flags::BuildFlags;
use crate::image::build::recipe::RecipeArgs;
use crate::image::build::report::{Detail, Report};
use crate::image::build::session;

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Build")]
pub struct TemplateBuildArgs {
    /// Build the template's image from the Dockerfile in this directory. If the build fails, nothing changes
    #[arg(long, value_name = "DIR", value_parser = parse::path(), conflicts_with = "image")]
    build: Option<PathBuf>,
    #[command(flatten)]
    recipe: RecipeArgs,
    #[command(flatten)]
    flags: BuildFlags,
}

impl TemplateBuildArgs {
    /// Whether any of these flags is given.
    pub fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Checks the Dockerfile and uploads the context.
    pub async fn prepare(self, context: &Context) -> Result<Box<v1::StartBuildRequest>, CliError> {
        let dir = self.build.ok_or_else(|| {
            CliError::Usage("flags such as --file, --secret and --build-arg need --build DIR".to_owned())
        })?;
        Box::pin(self.recipe.prepare(dir, self.flags, context)).await
    }
}

/// Runs a build that creates or updates the template `name` when it succeeds, and returns the template.
pub async fn run(
    name: String,
    mut request: Box<v1::StartBuildRequest>,
    context: &Context,
) -> Result<v1::GetTemplateResponse, CliError> {
    request.templates = vec![name.clone()];
    Box::pin(session::run_until_interrupted(&context.client, request, &Report::new(Detail::Log))).await?;
    let target = v1::TemplateRef { namespace: context.namespace(), name };
    Ok(context.client.get_template(target, v1::ReadOptions::default()).await?)
}

/// Whether the template exists.
pub async fn exists(client: &Client, namespace: &str, name: &str) -> Result<bool, ClientError> {
    Ok(find(client, namespace, name).await?.is_some())
}

/// Returns the template, if it exists.
pub async fn find(client: &Client, namespace: &str, name: &str) -> Result<Option<v1::Template>, ClientError> {
    let target = v1::TemplateRef { namespace: namespace.to_owned(), name: name.to_owned() };
    match client.get_template(target, v1::ReadOptions::default()).await {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        found => found.map(|found| found.template),
    }
}
