//! `sandkeeper image pull`.

mod copy;
mod rate_limit;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::anyhow;
use clap::{Args, ValueEnum};
use futures::{StreamExt as _, stream};
use oci_spec::image::Arch;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{ByteCount, Step, note, note_error, warning, with_steps};
use sandkeeper_cli_base::{parse, text_file};
use sandkeeper_client::v1::ImageIndexStatus;
use sandkeeper_client::{v1, versions};
use sandkeeper_image_format::name::ImageName;
use sandkeeper_registry::{Mirror, RegistryConfig};
use tokio::time::{Instant, sleep};

use self::copy::{Copier, CopyError};
use super::view;

/// A list of about 100,000 names.
const MAX_FILE_BYTES: u64 = 16 << 20;
const INDEX_POLL: Duration = Duration::from_millis(500);
/// How long `--wait` tolerates that no agent works on any of the images.
const UNASSIGNED_LIMIT: Duration = Duration::from_mins(10);

#[derive(Args, Debug)]
pub struct PullArgs {
    /// Images, as NAME, NAME:TAG or NAME@DIGEST
    #[arg(value_name = "NAME", required_unless_present = "file")]
    names: Vec<String>,
    /// File with one image on each line, or - for standard input. `#` starts a comment
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Architectures to copy, comma-separated [default: this machine's on Linux, and amd64 elsewhere]
    #[arg(long, value_name = "ARCH", value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Also wait until the images have their indexes
    #[arg(long)]
    wait: bool,
    /// How many images to copy at once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    parallel: u8,
    /// Give up on a registry whose rate limit lasts longer than this
    #[arg(long, value_name = "DURATION", default_value = "7h", value_parser = parse::duration)]
    rate_limit_wait: Duration,
    /// Registry to reach over plain HTTP; repeatable. Loopback registries do not need to be listed
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::registry)]
    plain_http: Vec<String>,
    /// Mirror to try before a registry, such as docker.io=mirror.example.com; repeatable
    #[arg(long, value_name = "REGISTRY=MIRROR")]
    registry_mirror: Vec<Mirror>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Platform {
    #[value(alias = "linux/amd64")]
    Amd64,
    #[value(alias = "linux/arm64")]
    Arm64,
}

impl PullArgs {
    fn architectures(&self) -> Vec<Arch> {
        if self.platform.is_empty() {
            // A laptop's CPU says little about the cluster's.
            return vec![if cfg!(target_os = "linux") { Arch::default() } else { Arch::Amd64 }];
        }
        let arch = |platform: &Platform| match platform {
            Platform::Amd64 => Arch::Amd64,
            Platform::Arm64 => Arch::ARM64,
        };
        self.platform.iter().map(arch).collect()
    }

    /// All names, each once. One that is invalid fails the command before it copies anything.
    async fn names(&self) -> Result<Vec<ImageName>, CliError> {
        let mut names = Vec::new();
        for name in &self.names {
            names.push(parse_name(name).map_err(|error| CliError::Usage(error.to_string()))?);
        }
        if let Some(file) = self.file.clone() {
            let source = text_file::name(&file);
            let text = blocking_or_fail(move || text_file::read(&file, MAX_FILE_BYTES)).await?;
            for (number, line) in (1..).zip(text.lines()) {
                let name = line.split('#').next().unwrap_or_default().trim();
                let invalid = |error| CliError::Usage(format!("{source}, line {number}: {error}"));
                names.extend((!name.is_empty()).then(|| parse_name(name).map_err(invalid)).transpose()?);
            }
            if names.is_empty() {
                return Err(CliError::Usage(format!("{source} names no image")));
            }
        }
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        Ok(names)
    }
}

fn parse_name(text: &str) -> Result<ImageName, sandkeeper_image_format::error::ImageError> {
    ImageName::check_unreserved(text).and_then(|()| ImageName::parse(text))
}

pub async fn run(args: PullArgs, context: &Context) -> Result<(), CliError> {
    let names = args.names().await?;
    let client = &context.client;
    client.require_version(versions::IMAGES, "pulling an image into the cluster").await?;
    let registries = RegistryConfig {
        credentials: None,
        plain_http: args.plain_http.clone(),
        mirrors: args.registry_mirror.clone(),
    };
    let copier =
        Copier::new(client, context.namespace(), registries, args.architectures(), args.rate_limit_wait);
    let finished = AtomicUsize::new(0);
    let copies = async {
        let copier = &copier;
        let copies =
            stream::iter(&names).map(|name| async move { (name, Box::pin(copier.copy(name)).await) });
        let mut copies = copies.buffer_unordered(args.parallel.into());
        let mut images = Vec::new();
        while let Some((name, result)) = copies.next().await {
            finished.fetch_add(1, Relaxed);
            match result {
                Ok(image) => images.push(image),
                // Every other image would fail in the same way.
                Err(CopyError::Cluster(error)) => return Err(CliError::from(error)),
                Err(error) => note_error(&format!("cannot pull {name}: {error}")),
            }
        }
        Ok(images)
    };
    let step = || Step {
        what: format!("pulled {} of {} images", finished.load(Relaxed), names.len()),
        bytes: ByteCount { done: copier.copied_bytes(), total: 0 },
    };
    let mut images = with_steps(step, copies).await?;
    images.sort_by(|first, second| first.name.cmp(&second.name));
    let waited = if args.wait { wait_for_indexes(&mut images, context).await } else { Ok(()) };
    let failed = names.len() - images.len();
    let unindexed = images.iter().filter(|image| is_pending(image)).count();
    let listed = v1::ListImagesResponse { images, ..Default::default() };
    context.output.response(&listed, |listed| view::images(&listed.images, false))?;
    if failed > 0 {
        return Err(anyhow!(
            "{failed} of {} images were not pulled; repeat the command to retry",
            names.len()
        )
        .into());
    }
    if unindexed > 0 && !args.wait && context.output.is_table() {
        note("Until an image has its index, agents download it whole. `--wait` waits for the indexes.");
    }
    waited
}

fn is_pending(image: &v1::Image) -> bool {
    matches!(image.index_status(), ImageIndexStatus::Waiting | ImageIndexStatus::Indexing)
}

/// Updates the images until none waits for its index.
async fn wait_for_indexes(images: &mut [v1::Image], context: &Context) -> Result<(), CliError> {
    let total = images.len();
    let pending = AtomicUsize::new(total);
    let wait = async {
        let mut last_work = Instant::now();
        loop {
            let request = v1::ListImagesRequest {
                namespace: context.namespace(),
                page_size: 500,
                ..Default::default()
            };
            let mut listed = context.client.list_images(request).await?.images;
            listed.retain(|image| !image.shared);
            listed.sort_by(|first, second| first.name.cmp(&second.name));
            for image in images.iter_mut() {
                match listed.binary_search_by(|found| found.name.cmp(&image.name)) {
                    Ok(found) => image.clone_from(&listed[found]),
                    Err(_) => return Err(anyhow!("image {} was deleted meanwhile", image.name).into()),
                }
            }
            let left = images.iter().filter(|image| is_pending(image)).count();
            let has_progress = pending.swap(left, Relaxed) != left;
            if left == 0 {
                return Ok::<_, CliError>(());
            }
            if has_progress || listed.iter().any(|image| image.index_status() == ImageIndexStatus::Indexing) {
                last_work = Instant::now();
            } else if last_work.elapsed() > UNASSIGNED_LIMIT {
                let advice = "ask an admin to name one in the control nodes' setting `index_agents`";
                return Err(
                    anyhow!("the images are pulled, but no agent has begun to index them; {advice}").into()
                );
            }
            // A long list takes longer to index, and costs more to read.
            sleep(INDEX_POLL * (1 + listed.len() / 200).min(20) as u32).await;
        }
    };
    let step = || Step {
        what: format!("indexed {} of {total} images", total - pending.load(Relaxed)),
        bytes: ByteCount::default(),
    };
    with_steps(step, wait).await?;
    for image in images.iter().filter(|image| image.index_status() == ImageIndexStatus::Failed) {
        warning(&format!(
            "{} has no index, so agents download it whole: {}",
            image.name, image.index_failure
        ));
    }
    Ok(())
}
