//! `sandkeeper image build`, and the parts of it that `template` and `dev` use.

pub mod flags;
pub mod recipe;
mod secrets;
pub mod session;

use std::path::PathBuf;

use clap::Args;
use sandkeeper_client::v1;

use self::flags::BuildFlags;
use self::recipe::RecipeArgs;
use super::view;
use crate::context::Context;
use crate::error::CliError;
use crate::parse;

#[derive(Args, Debug)]
pub struct BuildArgs {
    /// Build context: the directory with the files for COPY and ADD, except those in its .dockerignore
    #[arg(value_parser = parse::path())]
    dir: PathBuf,
    /// Name for the image; repeatable
    #[arg(long = "tag", short = 't', value_name = "NAME[:TAG]", required = true)]
    tags: Vec<String>,
    /// Print the build's ID and return without waiting
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    recipe: RecipeArgs,
    #[command(flatten)]
    flags: BuildFlags,
}

/// Builds an image.
pub async fn run(args: BuildArgs, context: &Context) -> Result<(), CliError> {
    let mut request = args.recipe.prepare(args.dir, args.flags, context).await?;
    request.images = args.tags;
    if args.detach {
        let started = session::start(&context.client, request).await?;
        return context
            .output
            .response(&started, |started| started.build.clone().unwrap_or_default().build_id);
    }
    let built = session::run_until_interrupted(&context.client, request).await?;
    let summary = |build: &v1::Build| {
        format!("Built {} in {}: {}", build.images.join(", "), view::duration(build), build.digest)
    };
    context.output.response(&built, |built| built.build.as_ref().map_or_else(String::new, summary))
}
