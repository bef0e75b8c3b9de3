//! `sandkeeper agent image`: the images that this machine has for sandboxes.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Error, anyhow};
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Args, Command, Subcommand};
use sandkeeper_agent::images::{
    DEFAULT_SOCKET, DIRECTORY, Image, ImageError, Images, ImagesConfig, ListedImage, Mirror, Progress,
    RegistryConfig, Stage,
};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, ByteCount, Output, Step, with_steps};
use sandkeeper_cli_base::parse::{self, Entry, ParseError};
use sandkeeper_cli_base::{human, text_file};
use serde::Serialize;

use crate::settings::SettingsFile;

/// The data directory of the Debian package's agent.
const PACKAGED_DATA_DIR: &str = "/var/lib/sandkeeper/agent";

/// List, pull, import and remove this machine's container images
///
/// These commands manage the image store of an oci or qemu agent, or of a `dev` cluster. Run them as the
/// agent's user. Where there is none, they manage containerd's "sandkeeper" namespace. The agent does not need to be running.
///
/// An agent pulls missing images automatically. Use `pull` or `import` to load an image in advance; new sandboxes that
/// use the image then prefer this agent. To give an image to all agents, use `sandkeeper image import`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper agent image list --data-dir /var/lib/sandkeeper/agent\n  \
    sandkeeper agent image pull python:3.13-slim --data-dir /var/lib/sandkeeper/agent\n  \
    docker save my-app:1 | sandkeeper agent image import -\n  \
    sandkeeper agent image import my-app.tar --name my-app:1\n  \
    sandkeeper agent image remove my-app:1")]
pub struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
    #[command(flatten)]
    store: StoreArgs,
}

impl ImageArgs {
    /// Chooses the store, and lets a user other than root change its files. No thread may have started yet.
    pub fn prepare(&mut self) -> Result<(), CliError> {
        if self.store.data_dir.is_none() && self.store.containerd_address.is_none() {
            let given = std::env::var_os("SANDKEEPER_DATA_DIR").filter(|dir| !dir.is_empty());
            let usual = given.map_or_else(|| PACKAGED_DATA_DIR.into(), PathBuf::from);
            self.store.data_dir = usual.join(DIRECTORY).exists().then_some(usual);
        }
        let Some(dir) = self.store.data_dir.as_ref().filter(|_| !matches!(self.command, ImageCommand::List))
        else {
            return Ok(());
        };
        if dir.join("ledger").exists() && !dir.join(DIRECTORY).exists() {
            let advice = "omit --data-dir to use containerd, or first start the agent with --runtime oci";
            return Err(
                anyhow!("the agent in {} has no image store of its own; {advice}", dir.display()).into()
            );
        }
        // The agent could neither use nor remove what another user writes.
        if let Ok(found) = dir.join(DIRECTORY).metadata()
            && found.uid() != nix::unistd::geteuid().as_raw()
        {
            let dir = dir.display();
            let owner = found.uid();
            return Err(
                anyhow!("the images in {dir} belong to user {owner}; run this command as that user").into()
            );
        }
        Ok(sandkeeper_agent::rootless::enter_for_images()?)
    }
}

/// Which image store.
#[derive(Args, Clone, Debug)]
struct StoreArgs {
    /// Data directory of the agent or `dev` cluster whose own store to use, instead of containerd [default:
    /// SANDKEEPER_DATA_DIR or /var/lib/sandkeeper/agent, if that has a store]
    #[arg(long, global = true, value_name = "DIR", value_parser = parse::path())]
    data_dir: Option<PathBuf>,
    /// Path of the containerd socket [default: /run/containerd/containerd.sock]
    #[arg(
        long,
        global = true,
        env = "SANDKEEPER_CONTAINERD_ADDRESS",
        value_name = "SOCKET",
        hide_env_values = true
    )]
    containerd_address: Option<PathBuf>,
}

impl StoreArgs {
    fn socket(&self) -> &Path {
        self.containerd_address.as_deref().unwrap_or(Path::new(DEFAULT_SOCKET))
    }
}

#[derive(Clone, Debug, Subcommand)]
enum ImageCommand {
    /// List images
    #[command(
        after_help = "Examples:\n  sandkeeper agent image list\n  sandkeeper agent image list -o json | jq -r .images[].name"
    )]
    List,
    /// Pull images from their registries, even if they are present, because a tag may have moved
    ///
    /// Credentials come from `docker login` (`~/.docker/config.json`, or the directory in DOCKER_CONFIG) or
    /// REGISTRY_AUTH_FILE, including credential helpers. If a pull is interrupted, the downloaded data is kept for an
    /// hour and the next pull resumes from it.
    #[command(after_help = "Examples:\n  sandkeeper agent image pull python:3.13-slim\n  \
        sandkeeper agent image pull 127.0.0.1:5000/app@sha256:…\n  \
        sandkeeper agent image pull registry.lan:5000/app:1 --plain-http registry.lan:5000")]
    Pull {
        /// Images to pull, named as for `create --image`
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[command(flatten)]
        registries: RegistryArgs,
    },
    /// Import images from a tar archive of an OCI layout or from `docker save` output, optionally compressed with gzip or zstd
    #[command(after_help = "Examples:\n  docker save my-app:1 | sandkeeper agent image import -\n  \
        sandkeeper agent image import my-app.tar.gz --name my-app:1")]
    Import {
        /// Archive to import: a file, a pipe, or - for standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Name for the image, if the archive has none or to override it
        #[arg(long, value_name = "IMAGE")]
        name: Option<String>,
    },
    /// Remove images; sandboxes that use them keep running
    #[command(after_help = "Examples:\n  sandkeeper agent image remove my-app:1")]
    Remove {
        /// Images to remove, by the name that `list` shows or its short form
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
}

/// Registry options.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Registries")]
pub struct RegistryArgs {
    /// Docker config file with registry credentials [default: the file of `docker login`, and REGISTRY_AUTH_FILE]
    #[arg(long, env = "SANDKEEPER_REGISTRY_CONFIG", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub registry_config: Option<PathBuf>,
    /// Registry to reach over plain HTTP; repeatable. Loopback registries do not need to be listed
    #[arg(
        long,
        env = "SANDKEEPER_PLAIN_HTTP",
        value_name = "HOST:PORT",
        value_parser = parse::entry(parse::registry),
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub plain_http: Vec<Entry<String>>,
    /// Mirror to try before a registry, such as docker.io=mirror.example.com; repeatable
    #[arg(
        long = "registry-mirror",
        env = "SANDKEEPER_REGISTRY_MIRRORS",
        value_name = "REGISTRY=MIRROR",
        value_parser = MirrorParser,
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub registry_mirrors: Vec<Entry<Mirror>>,
}

fn mirror(text: &str) -> Result<Mirror, ParseError> {
    text.parse::<Mirror>().map_err(ParseError::new)
}

/// Parses `--registry-mirror`. Unlike clap's own errors, its errors do not repeat the value, which may have a password.
#[derive(Clone)]
struct MirrorParser;

impl TypedValueParser for MirrorParser {
    type Value = Entry<Mirror>;

    fn parse_ref(
        &self,
        command: &Command,
        _: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        parse::entry(mirror)(&value.to_string_lossy()).map_err(|why| {
            command.clone().error(ErrorKind::ValueValidation, format!("invalid --registry-mirror: {why}"))
        })
    }
}

impl RegistryArgs {
    /// Takes the unset settings from an agent's settings file.
    pub fn fill_from(&mut self, file: &mut SettingsFile) {
        file.path(&mut self.registry_config, "registry_config");
        file.list(&mut self.plain_http, "plain_http", parse::registry);
        file.list(&mut self.registry_mirrors, "registry_mirrors", mirror);
    }

    /// The configuration that these settings describe.
    pub fn config(self) -> RegistryConfig {
        RegistryConfig {
            credentials: self.registry_config,
            plain_http: self.plain_http.into_iter().flatten().collect(),
            mirrors: self.registry_mirrors.into_iter().flatten().collect(),
        }
    }
}

/// An image, for table and JSON output.
#[derive(Serialize)]
struct Shown {
    name: String,
    digest: String,
    bytes: u64,
    /// All of its content is present.
    complete: bool,
    update_time: String,
}

#[derive(Serialize)]
struct ShownList<T> {
    images: Vec<T>,
}

/// An image that was pulled, imported or removed.
#[derive(Serialize)]
struct Changed {
    name: String,
    /// None: it was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
}

/// Completed changes. Table output is printed immediately, JSON and YAML at the end.
struct Changes {
    output: Output,
    images: Vec<Changed>,
}

impl Changes {
    fn report(&mut self, name: String, digest: Option<String>) -> Result<(), CliError> {
        if self.output.is_table() {
            return output::text(&format!("{name} {}", digest.as_deref().unwrap_or("removed")));
        }
        self.images.push(Changed { name, digest });
        Ok(())
    }

    fn report_added(&mut self, image: &Image) -> Result<(), CliError> {
        self.report(image.name.to_string(), Some(image.digest.clone()))
    }
}

/// Runs the subcommand.
pub async fn run(args: ImageArgs, globals: &Globals) -> Result<(), CliError> {
    let ImageArgs { command, store } = args;
    let output = Output::new(globals.output);
    let open = |registries| open(&store, registries);
    let mut changes = Changes { output, images: Vec::new() };
    let done = match command {
        ImageCommand::List => list(&open(None)?, output).await,
        ImageCommand::Pull { images, registries } => {
            pull(&open(Some(registries))?, &images, &mut changes).await
        }
        ImageCommand::Import { file, name } => {
            import(&open(None)?, &file, name.as_deref(), &mut changes).await
        }
        ImageCommand::Remove { images } => remove(&open(None)?, &images, &mut changes).await,
    };
    // Print completed changes even after a failure.
    if !changes.images.is_empty() {
        output.value(&ShownList { images: changes.images })?;
    }
    done.map_err(|error| explained(error, store.socket()))
}

fn open(store: &StoreArgs, registries: Option<RegistryArgs>) -> Result<Images, CliError> {
    let registries = registries.map_or_default(RegistryArgs::config);
    let config = ImagesConfig { registries, pull_deadline: None, ..ImagesConfig::default() };
    if let Some(dir) = &store.data_dir {
        return Ok(Images::in_data_dir(&std::path::absolute(dir)?, config));
    }
    Images::at(store.socket(), config).map_err(|error| CliError::Usage(error.to_string()))
}

/// Adds advice to the most common error, an unreachable containerd.
fn explained(error: CliError, socket: &Path) -> CliError {
    let unreachable = |error: &Error| matches!(error.downcast_ref(), Some(ImageError::Containerd(fault)) if fault.unanswered);
    match error {
        CliError::Failed(error) if unreachable(&error) => CliError::Failed(anyhow!(
            "{error:#}\nCannot connect to containerd at {}. Start it, or set its socket with --containerd-address. \
             For an agent with its own store, pass its --data-dir.",
            socket.display()
        )),
        error => error,
    }
}

fn failed(error: ImageError) -> CliError {
    CliError::Failed(error.into())
}

async fn list(images: &Images, output: Output) -> Result<(), CliError> {
    let listed = images.all().await.map_err(failed)?;
    let shown = listed.into_iter().map(|ListedImage { name, digest, bytes, complete, updated }| Shown {
        name,
        digest,
        bytes,
        complete,
        update_time: human::moment(updated),
    });
    let list = ShownList { images: shown.collect() };
    if !output.is_table() {
        return output.value(&list);
    }
    if list.images.is_empty() {
        return output::text("No images. Pull one with `sandkeeper agent image pull IMAGE`.");
    }
    let rows = list.images.iter().map(|image| {
        let digest = image.digest.trim_start_matches("sha256:");
        let size = if image.complete { human::bytes(image.bytes) } else { "incomplete".to_owned() };
        vec![image.name.clone(), human::short(digest), size, image.update_time.clone()]
    });
    output::text(&output::table(&["IMAGE", "DIGEST", "SIZE", "UPDATED"], rows))
}

async fn pull(images: &Images, names: &[String], changes: &mut Changes) -> Result<(), CliError> {
    for name in names {
        let progress = Progress::default();
        let pulled = with_steps(step(name, "pulling", &progress), images.pull(name, &progress)).await;
        changes.report_added(&*pulled.map_err(failed)?)?;
    }
    Ok(())
}

async fn import(
    images: &Images,
    file: &Path,
    name: Option<&str>,
    changes: &mut Changes,
) -> Result<(), CliError> {
    if file == Path::new("-") && io::stdin().is_terminal() {
        return Err(CliError::Usage(
            "standard input is a terminal; pipe an archive into it, or name a file".to_owned(),
        ));
    }
    let progress = Progress::default();
    let what = text_file::name(file);
    let step = step(&what, "reading", &progress);
    let imported = with_steps(step, Box::pin(images.import(file, name, &progress))).await.map_err(failed)?;
    imported.iter().try_for_each(|image| changes.report_added(image))
}

/// The current step and its progress.
fn step(what: &str, fetching: &str, progress: &Progress) -> impl Fn() -> Step + use<> {
    let fetching = format!("{fetching} {what}");
    let unpacking = format!("unpacking {what}");
    let stage = progress.subscribe();
    move || match *stage.borrow() {
        Stage::Resolving => Step { what: fetching.clone(), bytes: ByteCount::default() },
        Stage::Fetching { done, total } => Step { what: fetching.clone(), bytes: ByteCount { done, total } },
        Stage::Unpacking { done, layers } => {
            Step { what: format!("{unpacking}, layer {} of {layers}", done + 1), bytes: ByteCount::default() }
        }
    }
}

async fn remove(images: &Images, names: &[String], changes: &mut Changes) -> Result<(), CliError> {
    let mut missing = Vec::new();
    for name in names {
        match images.remove(name).await.map_err(failed)? {
            Some(name) => changes.report(name.to_string(), None)?,
            None => missing.push(name.as_str()),
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.join(", ");
    Err(anyhow!("there is no image {missing}; list the images with `sandkeeper agent image list`").into())
}
