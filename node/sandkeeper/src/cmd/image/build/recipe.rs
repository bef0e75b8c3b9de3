//! Turns a directory with a Dockerfile into a build request.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use clap::Args;
use sandkeeper_agent::images::SavedBlob;
use sandkeeper_client::{v1, versions};

use super::flags::BuildFlags;
use super::secrets;
use crate::cmd::blocking::blocking;
use crate::cmd::image::upload::upload;
use crate::context::Context;
use crate::error::CliError;
use crate::output::with_bar;
use crate::text_file;

/// The cluster's limit for a Dockerfile.
const MAX_DOCKERFILE_BYTES: u64 = 512 * 1024;

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Build")]
pub struct RecipeArgs {
    /// Dockerfile, or - for standard input [default: Dockerfile or Containerfile in DIR]
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Secret for `RUN --mount=type=secret`, as id=ID,src=FILE or id=ID,env=VARIABLE; repeatable
    #[arg(long)]
    secret: Vec<String>,
}

impl RecipeArgs {
    /// Checks the Dockerfile and uploads the context. The request names no image or template yet.
    pub async fn prepare(
        self,
        dir: PathBuf,
        flags: BuildFlags,
        context: &Context,
    ) -> Result<Box<v1::StartBuildRequest>, CliError> {
        let (client, namespace) = (&context.client, context.namespace());
        let (args, read_in) = (flags.args()?, dir.clone());
        let (dockerfile, mut request) = blocking(move || self.read(&read_in, args)).await?;
        client.require_version(versions::IMAGES, "building an image").await?;
        Box::pin(flags.fill(&mut request, client, &namespace)).await?;
        let (digest, blob) = pack(dir, dockerfile).await?;
        Box::pin(upload(client, &namespace, "uploading the build context", [(digest.clone(), blob)].into()))
            .await?;
        request.recipe.get_or_insert_default().context = digest;
        Ok(request)
    }

    /// Returns the Dockerfile's path, and a request with its text and the secrets. Blocks.
    fn read(
        self,
        dir: &Path,
        args: Vec<(String, String)>,
    ) -> anyhow::Result<(PathBuf, Box<v1::StartBuildRequest>)> {
        ensure!(dir.is_dir(), "the build context {} is not a directory", dir.display());
        let usual = || {
            ["Dockerfile", "Containerfile"].into_iter().map(|name| dir.join(name)).find(|path| path.exists())
        };
        let path = self
            .file
            .or_else(usual)
            .with_context(|| format!("{} has no Dockerfile; name one with --file", dir.display()))?;
        let recipe = v1::BuildRecipe {
            dockerfile: text_file::read(&path, MAX_DOCKERFILE_BYTES)?,
            args: args.into_iter().collect(),
            target: self.target.unwrap_or_default(),
            ..Default::default()
        };
        sandkeeper_builder::check(&recipe).with_context(|| text_file::name(&path))?;
        let mut request = Box::new(v1::StartBuildRequest { recipe: Some(recipe), ..Default::default() });
        for flag in &self.secret {
            request.secrets.get_or_insert_default().files.extend([secrets::read(flag)?]);
        }
        Ok((path, request))
    }
}

/// Packs the context into an unnamed temporary file. Returns its digest too.
async fn pack(dir: PathBuf, dockerfile: PathBuf) -> Result<(String, SavedBlob), CliError> {
    let file =
        Arc::new(tempfile::tempfile().context("cannot create a temporary file; TMPDIR sets the directory")?);
    let out = Arc::clone(&file);
    let packing = blocking(move || {
        let dockerfile = Some(dockerfile.as_path()).filter(|path| !text_file::is_stream(path));
        sandkeeper_builder::pack_context(&dir, dockerfile, out)
            .with_context(|| format!("cannot pack the build context {}", dir.display()))
    });
    let packed =
        with_bar("packing the build context", || (file.metadata().map_or(0, |file| file.len()), 0), packing)
            .await?;
    Ok((packed.digest, SavedBlob { file, offset: 0, size: packed.size }))
}
