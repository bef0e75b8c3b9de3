//! The documents of an image. `oci-spec` lacks Docker's fields, such as `Shell`, and does not keep maps in order.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::references::Descriptor;

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
pub const GZIP_LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// The most layers of an image. An overlay's mount options must fit into one page.
pub const MAX_LAYERS: usize = 256;

/// The host's architecture, as images name it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The part of a configuration blob that instructions set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Metadata {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    #[serde(deserialize_with = "nullable")]
    pub config: Config,
    /// Replaces the times of the image and of its new history, in RFC 3339 format.
    #[serde(skip)]
    pub created: Option<String>,
}

/// How containers of the image run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Config {
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    #[serde(deserialize_with = "nullable")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_ports: BTreeMap<String, Value>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub healthcheck: Value,
}

impl Config {
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.env.iter().rev().find_map(|pair| value_of(pair, name))
    }

    pub fn set_variable(&mut self, name: &str, value: &str) {
        let new = format!("{name}={value}");
        match self.env.iter_mut().rfind(|pair| value_of(pair, name).is_some()) {
            Some(old) => *old = new,
            None => self.env.push(new),
        }
    }

    /// The arguments that run a command in shell form.
    pub fn in_shell(&self, command: &str) -> Vec<String> {
        let mut args =
            if self.shell.is_empty() { vec!["/bin/sh".into(), "-c".into()] } else { self.shell.clone() };
        args.push(command.to_owned());
        args
    }

    /// Resolves a path against the working directory, and removes `.` and `..`.
    pub fn absolute(&self, path: &str) -> String {
        let start = if path.starts_with('/') { "" } else { &self.working_dir };
        format!("/{}", clean_names(&format!("{start}/{path}")).join("/"))
    }
}

/// The names in a path, without `.` and `..`.
pub fn clean_names(path: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => _ = names.pop(),
            _ => names.push(name),
        }
    }
    names
}

fn value_of<'a>(pair: &'a str, name: &str) -> Option<&'a str> {
    pair.strip_prefix(name)?.strip_prefix('=')
}

/// The part of a configuration blob that describes the layers.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Lineage {
    pub created: Option<String>,
    architecture: Option<String>,
    pub rootfs: DiffIds,
    #[serde(deserialize_with = "nullable")]
    pub history: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct DiffIds {
    #[serde(default, deserialize_with = "nullable")]
    pub diff_ids: Vec<String>,
}

impl Lineage {
    /// That of the base image, whose programs the layers hold.
    pub fn architecture(&self) -> &str {
        self.architecture.as_deref().filter(|name| !name.is_empty()).unwrap_or(architecture())
    }

    /// The time of the latest layer. The clock would give an unchanged build a new digest.
    fn created(&self) -> &str {
        self.created.as_deref().unwrap_or("1970-01-01T00:00:00Z")
    }

    /// How many of the uppermost layers this instruction has created.
    pub fn layers_on_top(&self, instruction: &str) -> usize {
        let has_created = |entry: &&Value| entry["created_by"] == instruction && entry["empty_layer"] != true;
        self.history.iter().rev().take_while(has_created).count().min(self.rootfs.diff_ids.len())
    }

    /// Records an instruction, and its layer if it has one.
    pub fn push(&mut self, instruction: &str, diff_id: Option<String>) {
        // Tools expect an entry for each layer, but a base image need not have a history.
        if self.history.is_empty() {
            self.history = vec![json!({"created": self.created()}); self.rootfs.diff_ids.len()];
        }
        self.history.push(
            json!({"created": self.created(), "created_by": instruction, "empty_layer": diff_id.is_none()}),
        );
        self.rootfs.diff_ids.extend(diff_id);
    }
}

pub fn configuration(metadata: &Metadata, lineage: &Lineage) -> String {
    let mut document = json!(metadata);
    document["architecture"] = json!(lineage.architecture());
    document["os"] = json!("linux");
    document["created"] = json!(lineage.created());
    document["rootfs"] = json!({"type": "layers", "diff_ids": lineage.rootfs.diff_ids});
    document["history"] = json!(lineage.history);
    document.to_string()
}

pub fn manifest(
    config: &Descriptor,
    mut layers: Vec<Descriptor>,
    annotations: &BTreeMap<String, String>,
) -> String {
    for layer in &mut layers {
        if let Some(suffix) = layer.media_type.strip_prefix("application/vnd.docker.image.rootfs.diff.tar") {
            layer.media_type = format!("application/vnd.oci.image.layer.v1.tar{}", suffix.replace('.', "+"));
        }
    }
    let mut document =
        json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
    if !annotations.is_empty() {
        document["annotations"] = json!(annotations);
    }
    document.to_string()
}

/// Docker writes empty fields as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}
