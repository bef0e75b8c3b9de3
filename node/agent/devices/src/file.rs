//! Reads and validates one CDI file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::document;
use crate::error::{Defect, InvalidKind};

/// The largest file. NVIDIA's for eight partitioned GPUs has a tenth of this.
const MAX_FILE_BYTES: u64 = 2 << 20;
/// The most names in a file, including aliases.
const MAX_NAMES: usize = 1_024;
/// The longest kind, and the longest name of a device within its kind.
const MAX_NAME_BYTES: usize = 127;
/// The released versions of the specification.
const VERSIONS: [&str; 10] =
    ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "1.0.0", "1.1.0"];

/// A CDI file. An unknown key is an error, because it may be an edit without which a device does not work.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    #[serde(rename = "cdiVersion")]
    _version: IgnoredAny,
    pub(crate) kind: String,
    #[serde(default, rename = "annotations")]
    _annotations: IgnoredAny,
    pub(crate) devices: Vec<Device>,
    /// The edits that a container with any of the devices gets, once.
    #[serde(default)]
    pub(crate) container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Device {
    pub(crate) name: String,
    #[serde(default, rename = "annotations")]
    _annotations: IgnoredAny,
    pub(crate) container_edits: ContainerEdits,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ContainerEdits {
    pub(crate) env: Vec<String>,
    pub(crate) device_nodes: Vec<DeviceNode>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) hooks: Vec<Hook>,
    pub(crate) additional_gids: Vec<Number>,
    pub(crate) net_devices: Vec<IgnoredAny>,
    pub(crate) intel_rdt: Option<IgnoredAny>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct DeviceNode {
    pub(crate) path: String,
    pub(crate) host_path: String,
    pub(crate) r#type: String,
    pub(crate) major: Number,
    pub(crate) minor: Number,
    pub(crate) file_mode: Option<Number>,
    pub(crate) permissions: String,
    pub(crate) uid: Option<Number>,
    pub(crate) gid: Option<Number>,
}

/// A mount that a device needs, such as a library of its driver.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Mount {
    /// The source.
    pub host_path: PathBuf,
    /// The destination.
    pub container_path: PathBuf,
    /// The options, as in an OCI spec.
    #[serde(default)]
    pub options: Vec<String>,
    /// The type of file system. In [`crate::Edits`], it is `bind` for every bind mount.
    #[serde(default)]
    pub r#type: String,
}

/// A program that runs at a stage of a container's life.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    /// When it runs.
    #[serde(rename = "hookName")]
    pub stage: Stage,
    /// The program.
    pub path: PathBuf,
    /// Its arguments, starting with its name.
    #[serde(default)]
    pub args: Vec<String>,
    /// Its variables, each as `NAME=VALUE`.
    #[serde(default)]
    pub env: Vec<String>,
    timeout: Option<Number>,
}

impl Hook {
    /// How long it may take, if the file says so.
    pub fn timeout_seconds(&self) -> Option<u32> {
        self.timeout.map(|Number(seconds)| seconds).filter(|seconds| *seconds > 0)
    }
}

/// The hooks of the OCI runtime specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// The earlier name of [`Self::CreateRuntime`].
    Prestart,
    /// On the host, once the namespaces exist.
    CreateRuntime,
    /// In the container's namespaces, with the host's files.
    CreateContainer,
    /// In the container, before its first process.
    StartContainer,
    /// On the host, after the start.
    Poststart,
    /// On the host, after the container has ended.
    Poststop,
}

impl Stage {
    /// Its key in an OCI spec.
    pub fn name(self) -> &'static str {
        match self {
            Self::Prestart => "prestart",
            Self::CreateRuntime => "createRuntime",
            Self::CreateContainer => "createContainer",
            Self::StartContainer => "startContainer",
            Self::Poststart => "poststart",
            Self::Poststop => "poststop",
        }
    }
}

/// An integer. A leading zero makes it octal, as in YAML 1.1, which the tools of CDI use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Number(pub(crate) u32);

impl TryFrom<String> for Number {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let prefixed = [("0x", 16), ("0o", 8), ("0", 8)]
            .into_iter()
            .find_map(|(prefix, radix)| u32::from_str_radix(text.strip_prefix(prefix)?, radix).ok());
        let number = prefixed.or_else(|| text.parse().ok());
        number.map(Self).ok_or_else(|| format!("{text:?} is not an integer from 0 to {}", u32::MAX))
    }
}

/// Checks that a text is `VENDOR/CLASS`.
pub fn check_kind(kind: &str) -> Result<(), InvalidKind> {
    let is_part = |part: &str| part.starts_with(|c: char| c.is_ascii_alphabetic()) && is_name(part, "_-.");
    match kind.split_once('/') {
        Some((vendor, class)) if is_part(vendor) && is_part(class) && kind.len() <= MAX_NAME_BYTES => Ok(()),
        _ => Err(InvalidKind(kind.to_owned())),
    }
}

/// Whether a text has letters and digits, with only `punctuation` between them.
fn is_name(text: &str, punctuation: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || punctuation.contains(c))
}

/// Reads a file. `None`: its kind is not among `kinds`, so the rest of it does not matter.
pub(crate) fn read(path: &Path, kinds: &[String]) -> Result<Option<Spec>, Defect> {
    let document = document::parse(&read_text(path)?)?;
    let kind = document["kind"].as_str().unwrap_or_default();
    if check_kind(kind).is_ok() && kinds.iter().all(|wanted| wanted != kind) {
        return Ok(None);
    }
    // This comes first, because a newer version explains an unknown key.
    let version = document["cdiVersion"].as_str().unwrap_or_default();
    if !VERSIONS.contains(&version.trim_start_matches('v')) {
        let [oldest, .., newest] = VERSIONS;
        return Err(Defect::Invalid(format!(
            "cdiVersion is {version:?}, and must be from {oldest} to {newest}"
        )));
    }
    let spec: Spec =
        serde_path_to_error::deserialize(document).map_err(|error| Defect::Invalid(error.to_string()))?;
    spec.check().map_err(Defect::Invalid)?;
    Ok(Some(spec))
}

fn read_text(path: &Path) -> io::Result<String> {
    // Opening a FIFO would block otherwise.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    if !found.is_file() || found.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "it must be a regular file of at most {} MiB",
            MAX_FILE_BYTES >> 20
        )));
    }
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    Ok(text)
}

impl Spec {
    fn check(&self) -> Result<(), String> {
        check_kind(&self.kind).map_err(|error| error.to_string())?;
        if !(1..=MAX_NAMES).contains(&self.devices.len()) {
            return Err(format!("it must have 1 to {MAX_NAMES} devices"));
        }
        let mut names = BTreeSet::new();
        for Device { name, container_edits, .. } in &self.devices {
            if !is_name(name, "_-.:") {
                return Err(format!("{name:?} is not a valid name of a device"));
            }
            if !names.insert(name) {
                return Err(format!("device {name} occurs twice"));
            }
            if *container_edits == ContainerEdits::default() {
                return Err(format!("device {name} has no edits"));
            }
            container_edits.check().map_err(|why| format!("device {name}: {why}"))?;
        }
        self.container_edits.check()
    }
}

impl ContainerEdits {
    fn check(&self) -> Result<(), String> {
        for variable in self.env.iter().chain(self.hooks.iter().flat_map(|hook| &hook.env)) {
            if variable.split_once('=').is_none_or(|(name, _)| name.is_empty()) {
                return Err(format!("the variable {variable:?} is not NAME=VALUE"));
            }
        }
        for DeviceNode { path, r#type, permissions, .. } in &self.device_nodes {
            if !matches!(r#type.as_str(), "" | "b" | "c" | "u" | "p") {
                return Err(format!("the type of {path} must be b, c, u or p"));
            }
            if permissions != "none" && !permissions.chars().all(|c| "rwm".contains(c)) {
                return Err(format!("the permissions of {path} must be none, or consist of r, w and m"));
            }
        }
        let nodes = self.device_nodes.iter().map(|node| Path::new(&node.path));
        let mounts = self.mounts.iter().map(|mount| &*mount.container_path);
        let hooks = self.hooks.iter().map(|hook| &*hook.path);
        match nodes.chain(mounts).chain(hooks).find(|path| !path.is_absolute()) {
            Some(path) => Err(format!("the path \"{}\" must be absolute", path.display())),
            None => Ok(()),
        }
    }
}
