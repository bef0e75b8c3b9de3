//! Judge0's API.

mod callbacks;
mod client;
mod front_ends;
mod requests;
mod results;

use std::io::{Cursor, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cluster_tests::ClusterOptions;
use serde_json::{Value, json};
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::harness::{Containers, Http, IMAGE};

const SUBMISSIONS: &str = "/judge0/submissions";
const BATCH: &str = "/judge0/submissions/batch";

/// Starts two gateways in front of a cluster whose template `judge` has only Bash.
async fn start() -> Containers {
    let containers =
        Containers::start_with(ClusterOptions { nodes: 1, slots: 8, ..ClusterOptions::default() }, 2).await;
    containers.cluster.cli(&format!("template create judge --image {IMAGE} -- exec sleep 86400")).await;
    containers
}

/// A submission in Bash, with further attributes.
fn bash(script: &str, mut attributes: Value) -> Value {
    let given = attributes.as_object_mut().unwrap();
    given.entry("language_id").or_insert(json!(46));
    given.entry("source_code").or_insert(json!(script));
    attributes
}

/// Returns the token.
async fn submit(http: &Http, submission: &Value) -> String {
    http.post(SUBMISSIONS, submission).await.json(201)["token"].as_str().unwrap().to_owned()
}

/// An archive in base64. A content that begins with `->` makes a symbolic link.
fn zip(files: &[(&str, &str)]) -> String {
    let (mut writer, options) = (ZipWriter::new(Cursor::new(Vec::new())), SimpleFileOptions::default());
    for (path, content) in files {
        if let Some(target) = content.strip_prefix("->") {
            writer.add_symlink(*path, target, options).unwrap();
        } else {
            writer.start_file(*path, options).unwrap();
            writer.write_all(content.as_bytes()).unwrap();
        }
    }
    STANDARD.encode(writer.finish().unwrap().into_inner())
}
