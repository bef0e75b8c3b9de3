//! `sandkeeper image build`, and the parts of it that `template` and `dev` use.

mod docker;
pub mod flags;
mod git;
mod options;
mod packed;
pub mod recipe;
pub mod report;
mod secrets;
pub mod session;
mod source;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::v1;

use self::docker::DockerFlags;
use self::flags::BuildFlags;
use self::recipe::RecipeArgs;
use self::report::{Detail, Report};
use super::view;

#[derive(Args, Debug)]
pub struct BuildArgs {
    /// Build context: the directory with the files for COPY and ADD, except those in its .dockerignore. Also a
    /// Git repository as `URL[#REF[:DIR]]`, or - for a tar archive or a Dockerfile on standard input
    dir: PathBuf,
    /// Name for the image; repeatable
    #[arg(long = "tag", short = 't', value_name = "NAME[:TAG]", required = true)]
    tags: Vec<String>,
    /// Print the build's ID and return without waiting
    #[arg(short, long)]
    detach: bool,
    /// Label for the image; repeatable
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = options::label)]
    label: Vec<(String, String)>,
    /// Annotation for the image's manifest; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = options::annotation)]
    annotation: Vec<(String, String)>,
    /// Print no log, and only NAME@DIGEST on success
    #[arg(short, long)]
    quiet: bool,
    /// Whether to print the log, which is always plain text
    #[arg(long, value_name = "MODE", value_parser = ["auto", "plain", "tty", "quiet", "none"])]
    progress: Option<String>,
    /// Write the image's NAME@DIGEST to this file
    #[arg(long, value_name = "FILE", conflicts_with = "detach")]
    iidfile: Option<PathBuf>,
    /// Write the image's names and digest to this file, as JSON with the keys of `docker build`
    #[arg(long, value_name = "FILE", conflicts_with = "detach")]
    metadata_file: Option<PathBuf>,
    #[command(flatten)]
    docker: DockerFlags,
    #[command(flatten)]
    recipe: RecipeArgs,
    #[command(flatten)]
    flags: BuildFlags,
}

/// Builds an image.
pub async fn run(args: BuildArgs, context: &Context) -> Result<(), CliError> {
    args.docker.check()?;
    // A failed build must not leave an earlier result, and a wrong path must not cost a build.
    let files = [args.iidfile, args.metadata_file];
    write(files.clone(), Default::default()).await?;
    let mut request = Box::pin(args.recipe.prepare(args.dir, args.flags, context)).await?;
    let options = request.recipe.get_or_insert_default().options.get_or_insert_default();
    options.labels.extend(args.label);
    options.annotations.extend(args.annotation);
    request.images = args.tags;
    if args.detach {
        let started = session::start(&context.client, request).await?;
        return context
            .output
            .response(&started, |started| started.build.clone().unwrap_or_default().build_id);
    }
    let quiet = args.quiet || matches!(args.progress.as_deref(), Some("quiet" | "none"));
    let report = Report::new(if quiet { Detail::Quiet } else { Detail::Log });
    let built = session::run_until_interrupted(&context.client, request, &report).await?;
    let v1::Build { images, digest, .. } = built.build.clone().unwrap_or_default();
    let id = format!("{}@{digest}", images.first().map_or("", String::as_str));
    let metadata = serde_json::json!({"containerimage.digest": digest, "image.name": images.join(",")});
    write(files, [id.clone(), format!("{metadata:#}\n")]).await?;
    if args.quiet && context.output.is_table() {
        return output::text(&id);
    }
    let summary = |build: &v1::Build| {
        format!("Built {} in {}: {}", build.images.join(", "), view::duration(build), build.digest)
    };
    context.output.response(&built, |built| built.build.as_ref().map_or_else(String::new, summary))
}

/// Writes each text to its file, if that was asked for.
async fn write(files: [Option<PathBuf>; 2], texts: [String; 2]) -> Result<(), CliError> {
    blocking_or_fail(move || {
        files.into_iter().zip(texts).try_for_each(|(path, text)| {
            let Some(path) = path else { return Ok(()) };
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
        })
    })
    .await
}
