//! `sandkeeper image`.

pub mod build;
mod builds;
mod documents;
mod export;
pub mod import;
mod pull;
pub mod upload;
mod view;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, parse};
use sandkeeper_client::v1;

use super::target::RequestId;

/// Build, pull, import and manage the cluster's images
///
/// A cluster image belongs to a namespace, and every agent can run it. `--image NAME` looks for an image of the
/// namespace, then for a shared one, and then in the registry. `agent image` manages the images of one machine.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper image build -t app:1 .\n  \
    docker save app:1 | sandkeeper image import -\n  sandkeeper run --image app:1\n  sandkeeper image list")]
pub struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Debug, Subcommand)]
enum ImageCommand {
    /// Build an image from a Dockerfile
    ///
    /// The steps run in a sandbox of your namespace, on an agent with the runtime oci. Unchanged steps come from that
    /// agent's cache. The log goes to standard error. Ctrl-C cancels the build. A failed build changes no image.
    #[command(after_help = "Examples:\n  sandkeeper image build -t app:1 .\n  \
        sandkeeper image build -t app:test -f docker/Dockerfile --target test --build-arg VERSION=2 .\n  \
        sandkeeper image build -t app --secret id=token,env=GITHUB_TOKEN --memory 4GiB .")]
    #[command(mut_args = build::flags::without_prefix)]
    Build(Box<build::BuildArgs>),
    /// List builds, show their logs, and cancel them
    #[command(subcommand)]
    #[command(
        after_help = "Examples:\n  sandkeeper image builds list\n  sandkeeper image builds logs 5f0c2a91"
    )]
    Builds(builds::BuildsCommand),
    /// Copy images from their registries into the cluster
    ///
    /// Sandboxes then get them from the cluster under the same names, and start before the download once an image has its
    /// index. The data passes through this machine, which uses your `docker login`. The command waits out rate limits, and
    /// goes on after an image has failed. Repeat it to resume, or to follow moved tags: it copies only what is missing.
    #[command(after_help = "Examples:\n  sandkeeper image pull python:3.13-slim node:26\n  \
        sandkeeper image pull --file images.txt --wait\n  sandkeeper image pull --platform amd64,arm64 debian:13")]
    Pull(Box<pull::PullArgs>),
    /// Upload the images of an archive
    ///
    /// The archive is a tar file of an OCI layout or the output of `docker save`, and may be compressed with gzip or
    /// zstd. Layers that the namespace already has are skipped. Images of the same names are replaced. Standard input
    /// and compressed archives are first unpacked to TMPDIR.
    #[command(after_help = "Examples:\n  docker save app:1 | sandkeeper image import -\n  \
        sandkeeper image import app.tar.gz --name app:1")]
    Import {
        /// Archive, or - for standard input
        file: PathBuf,
        /// Name for the archive's only image [default: the names in the archive]
        #[arg(long, value_name = "NAME[:TAG]")]
        name: Option<String>,
    },
    /// Write an image to an archive in the OCI layout
    #[command(after_help = "Examples:\n  sandkeeper image export app:1 app.tar\n  \
        sandkeeper image export app:1 - | sandkeeper image import - -n staging")]
    Export {
        /// Image, as NAME, NAME:TAG or NAME@DIGEST
        name: String,
        /// New file, or - for standard output
        file: PathBuf,
    },
    /// List the images of the namespace, and the shared ones
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  sandkeeper image list\n  sandkeeper image list app -o json")]
    List {
        /// List only the tags of this name
        name: Option<String>,
        /// List images in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show an image
    #[command(after_help = "Examples:\n  sandkeeper image get app:1\n  \
        sandkeeper image get app:1 -o json | jq -r .image.digest\n  \
        sandkeeper image get app:1 --config | jq .config.Env")]
    Get {
        /// Image, as NAME, NAME:TAG or NAME@DIGEST
        name: String,
        /// Print its OCI configuration instead. Of several platforms, the first is used
        #[arg(long)]
        config: bool,
    },
    /// Give an image another name
    #[command(after_help = "Examples:\n  sandkeeper image tag app:1 app:stable")]
    Tag {
        /// Image, as NAME, NAME:TAG or NAME@DIGEST
        source: String,
        /// New name, as NAME or NAME:TAG. An image of this name is replaced
        name: String,
        #[command(flatten)]
        id: RequestId,
    },
    /// Delete an image's name
    ///
    /// The content stays while another name, a sandbox, a disk or a template uses it. `image prune` frees it at once.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper image delete app:1")]
    Delete(Named),
    /// Let all namespaces use an image (admins only)
    ///
    /// The image is shared as it is now. Share it again after you replace it.
    #[command(after_help = "Examples:\n  sandkeeper image share python:3.13")]
    Share(Named),
    /// Stop sharing an image (admins only)
    #[command(after_help = "Examples:\n  sandkeeper image unshare python:3.13")]
    Unshare(Named),
    /// Delete the namespace's finished builds and unused layers
    ///
    /// Otherwise, unused layers count towards the storage quota for 6 hours, and builds are kept for 7 days.
    #[command(after_help = "Examples:\n  sandkeeper image prune\n  sandkeeper image prune --older-than 0s")]
    Prune {
        /// Keep what was used more recently, such as the layers of an upload in progress [default: 10m]
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        older_than: Option<Duration>,
    },
}

#[derive(Args, Debug)]
struct Named {
    /// Image, as NAME or NAME:TAG
    name: String,
    #[command(flatten)]
    id: RequestId,
}

/// Runs the subcommand.
pub async fn run(args: ImageArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    let namespace = context.namespace();
    let named = |name| v1::ImageRef { namespace: namespace.clone(), name };
    let stop = matches!(args.command, ImageCommand::Unshare(_));
    match args.command {
        ImageCommand::Build(args) => Box::pin(build::run(*args, context)).await,
        ImageCommand::Builds(command) => Box::pin(builds::run(command, context)).await,
        ImageCommand::Pull(args) => Box::pin(pull::run(*args, context)).await,
        ImageCommand::Import { file, name } => {
            let imported = Box::pin(import::import(client, &namespace, file, name)).await?;
            output.response(&imported, |imported| view::images(&imported.images, false))
        }
        ImageCommand::Export { name, file } => Box::pin(export::run(named(name), &file, context)).await,
        ImageCommand::List { name, all_namespaces } => {
            let request = v1::ListImagesRequest {
                namespace: if all_namespaces { String::new() } else { namespace },
                repository: name.unwrap_or_default(),
                read: Some(context.read()),
                ..Default::default()
            };
            output.response(&client.list_images(request).await?, |listed| {
                view::images(&listed.images, all_namespaces)
            })
        }
        ImageCommand::Get { name, config } => {
            let found = client.get_image(named(name), context.read()).await?;
            if config {
                let image = found.image.unwrap_or_default();
                let config = Box::pin(documents::configuration(client, &namespace, &image)).await?;
                return output.value(&config);
            }
            output.response(&found, |found| found.image.as_ref().map_or_else(String::new, view::image))
        }
        ImageCommand::Tag { source, name, id } => {
            let found = client.get_image(named(source.clone()), v1::ReadOptions::default()).await?;
            let image = found.image.unwrap_or_default();
            if image.namespace != namespace {
                let copy = format!(
                    "sandkeeper image export {source} - | sandkeeper image import - --name {}",
                    context.naming(&name)
                );
                return Err(anyhow!(
                    "cannot tag {source}: another namespace shares it; copy it with `{copy}`"
                )
                .into());
            }
            let request = v1::PutImageRequest {
                request_id: id.request_id,
                r#ref: Some(named(name)),
                digest: image.digest,
            };
            output
                .response(&client.put_image(request).await?, |put| view::images(put.image.as_slice(), false))
        }
        ImageCommand::Delete(Named { name, id }) => {
            let deleted = format!("Deleted image {name}.");
            let request = v1::DeleteImageRequest { request_id: id.request_id, r#ref: Some(named(name)) };
            output.response(&client.delete_image(request).await?, |_| deleted)
        }
        ImageCommand::Share(Named { name, id }) | ImageCommand::Unshare(Named { name, id }) => {
            let done = format!(
                "Image {name} is {} shared with all namespaces.",
                if stop { "no longer" } else { "now" }
            );
            let request = v1::ShareImageRequest { request_id: id.request_id, r#ref: Some(named(name)), stop };
            output.response(&client.share_image(request).await?, |_| done)
        }
        ImageCommand::Prune { older_than } => {
            let older_than = older_than.map(|age| proto_duration("--older-than", age)).transpose()?;
            let pruned = client.prune_images(v1::PruneImagesRequest { namespace, older_than }).await?;
            output.response(&pruned, |pruned| format!("Freed {}.", human::bytes(pruned.freed_bytes)))
        }
    }
}
