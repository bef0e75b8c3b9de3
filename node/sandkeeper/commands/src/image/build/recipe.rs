//! Turns a context with a Dockerfile into a build request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use clap::Args;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{ByteCount, with_bar};
use sandkeeper_cli_base::{parse, text_file};
use sandkeeper_client::{v1, versions};
use sandkeeper_image_format::archive::SavedBlob;

use super::flags::BuildFlags;
use super::options::OptionFlags;
use super::source::{Dockerfile, NO_TEMPORARY, Packed, Source};
use super::{packed, secrets};
use crate::image::upload::upload;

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
    /// Directory, Git URL or docker-image://IMAGE that FROM and --from use in place of NAME; repeatable
    #[arg(long, value_name = "NAME=SOURCE", value_parser = parse::pair)]
    build_context: Vec<(String, String)>,
    #[command(flatten)]
    options: OptionFlags,
}

/// The contexts of a build, before they are packed.
struct Contexts {
    main: Source,
    dockerfile: PathBuf,
    named: Vec<(String, Source)>,
}

impl RecipeArgs {
    /// Checks the Dockerfile and uploads the context. The request names no image or template yet.
    pub async fn prepare(
        self,
        dir: PathBuf,
        flags: BuildFlags,
        context: &Context,
    ) -> Result<Box<v1::StartBuildRequest>, CliError> {
        let client = &context.client;
        let namespace = context.namespace();
        let args = flags.args()?;
        let (contexts, mut request) = blocking_or_fail(move || self.read(&dir, args)).await?;
        client.require_version(versions::IMAGES, "building an image").await?;
        Box::pin(flags.fill(&mut request, client, &namespace)).await?;
        let recipe = request.recipe.get_or_insert_default();
        let mut blobs = BTreeMap::new();
        let cache = (recipe.no_cache_from_line == 0).then_some(context);
        recipe.context = pack(contexts.main, Some(contexts.dockerfile), cache, &mut blobs).await?;
        for (name, source) in contexts.named {
            recipe.named_contexts.insert(name, pack(source, None, cache, &mut blobs).await?);
        }
        Box::pin(upload(client, &namespace, "uploading the build context", blobs)).await?;
        Ok(request)
    }

    /// Returns the contexts, and a request with the Dockerfile's text and the secrets. Blocks.
    fn read(
        self,
        dir: &Path,
        args: Vec<(String, String)>,
    ) -> anyhow::Result<(Contexts, Box<v1::StartBuildRequest>)> {
        let is_stdin = |path: &Path| path == Path::new("-");
        ensure!(
            !(is_stdin(dir) && self.file.as_deref().is_some_and(is_stdin)),
            "the context and --file cannot both be standard input"
        );
        let args = BTreeMap::from_iter(args);
        let keeps_git =
            args.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR").is_some_and(|value| parse::boolean(value) == Ok(true));
        let main = Source::open(dir, keeps_git)?;
        let Dockerfile { path, text: dockerfile } = main.dockerfile(self.file.as_deref())?;
        let mut options = self.options.into_options();
        let mut named = Vec::new();
        for (name, value) in BTreeMap::from_iter(self.build_context) {
            if let Some(image) = value.strip_prefix("docker-image://") {
                options.named_images.insert(name, image.to_owned());
                continue;
            }
            ensure!(
                value != "-" && !value.starts_with("oci-layout://"),
                "--build-context {name} must be a directory, a Git URL or docker-image://IMAGE"
            );
            let source =
                Source::open(Path::new(&value), false).with_context(|| format!("--build-context {name}"))?;
            named.push((name, source));
        }
        let recipe = v1::BuildRecipe {
            dockerfile,
            args,
            target: self.target.unwrap_or_default(),
            // Their digests are known once they are packed.
            named_contexts: named.iter().map(|(name, _)| (name.clone(), String::new())).collect(),
            options: Some(Box::new(options)),
            ..Default::default()
        };
        sandkeeper_dockerfile::plan::check(&recipe).with_context(|| text_file::name(&path))?;
        let mut request = Box::new(v1::StartBuildRequest { recipe: Some(recipe), ..Default::default() });
        for flag in &self.secret {
            request.secrets.get_or_insert_default().files.extend([secrets::read(flag)?]);
        }
        Ok((Contexts { main, dockerfile: path, named }, request))
    }
}

/// Packs a context into an unnamed temporary file, and adds it to `blobs`. Returns its digest, if it has files.
/// An unchanged context that the cluster of `cache` still has is not read.
async fn pack(
    source: Source,
    dockerfile: Option<PathBuf>,
    cache: Option<&Context>,
    blobs: &mut BTreeMap<String, SavedBlob>,
) -> Result<String, CliError> {
    let (known, fingerprint, source, dockerfile) = blocking_or_fail(move || {
        let fingerprint = source.fingerprint(dockerfile.as_deref());
        anyhow::Ok((fingerprint.as_deref().and_then(packed::recall), fingerprint, source, dockerfile))
    })
    .await?;
    if let Some(context) = cache
        && let Some(digest) = known
    {
        let request = v1::KeepBlobsRequest { namespace: context.namespace(), names: vec![digest.clone()] };
        if Box::pin(context.client.keep_blobs(request))
            .await
            .is_ok_and(|kept| kept.blobs.contains_key(&digest))
        {
            return Ok(digest);
        }
    }
    let file = Arc::new(tempfile::tempfile().context(NO_TEMPORARY)?);
    let out = Arc::clone(&file);
    let packing = blocking_or_fail(move || {
        let archive = source.pack(dockerfile.as_deref(), out)?;
        // If a file has changed meanwhile, the archive does not match the fingerprint.
        if let Some(fingerprint) = fingerprint
            && let Some(Packed { digest, .. }) = &archive
            && source.fingerprint(dockerfile.as_deref()).is_some_and(|after| after == fingerprint)
        {
            packed::remember(&fingerprint, digest);
        }
        anyhow::Ok(archive)
    });
    let packed = with_bar(
        "packing the build context",
        || ByteCount { done: file.metadata().map_or(0, |file| file.len()), total: 0 },
        packing,
    )
    .await?;
    let Some(Packed { digest, file }) = packed else { return Ok(String::new()) };
    blobs.insert(digest.clone(), SavedBlob { size: file.metadata()?.len(), file, offset: 0 });
    Ok(digest)
}
