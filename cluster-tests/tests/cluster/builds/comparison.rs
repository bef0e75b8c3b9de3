//! Builds each file in `dockerfiles/` here and with buildah, and compares the images.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::run_command;
use serde_json::{Value, json};
use test_containerd::Archive;
use test_networks::alone;

use super::harness::{BASE, options, start};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/builds/dockerfiles");
/// buildah leaves the mount points of `RUN` in its images.
const MOUNT_POINTS: [&str; 9] = [
    "./dev",
    "./etc",
    "./etc/hostname",
    "./etc/hosts",
    "./etc/resolv.conf",
    "./proc",
    "./run",
    "./run/.containerenv",
    "./sys",
];
const SETTINGS: [&str; 11] = [
    "User",
    "Env",
    "Cmd",
    "Entrypoint",
    "WorkingDir",
    "Labels",
    "ExposedPorts",
    "Volumes",
    "StopSignal",
    "Shell",
    "Healthcheck",
];

async fn buildah(work: &Path, arguments: &str) {
    let mut command = Command::new(Path::new(CASES).join("buildah.sh"));
    command.args(arguments.split_whitespace()).current_dir(work);
    let ended = run_command(command).await;
    assert_eq!(ended.code, Some(0), "{arguments}: {ended:#?}");
}

/// One line for each fact about an image's files and configuration.
fn facts(work: &Path, image: &str) -> BTreeSet<String> {
    let read = |extension| fs::read_to_string(work.join(image).with_extension(extension)).unwrap();
    let mut document: Value = serde_json::from_str(&read("json")).unwrap();
    document["config"]["Env"].as_array_mut().unwrap().sort_by_key(Value::to_string);
    let settings = SETTINGS
        .iter()
        .map(|name| (name, &document["config"][name]))
        .chain([(&"author", &document["author"])]);
    let settings =
        settings.filter(|(_, value)| ![json!(null), json!(""), json!([]), json!({})].contains(value));
    let files = read("files");
    assert!(files.contains("busybox"), "{files}");
    settings.map(|(name, value)| format!("{name} {value}")).chain(files.lines().map(str::to_owned)).collect()
}

#[test]
#[ignore = "needs root, crun, busybox, buildah, bzip2, xz and setcap"]
fn images_equal_those_of_buildah() {
    alone(async || {
        let (cluster, work) = (start(options(1, 1)).await, tempfile::tempdir().unwrap());
        let (work, mut differences, mut count) = (work.path(), Vec::new(), 0);
        Archive::busybox().named(BASE).write(&work.join("base.tar"));
        buildah(work, &format!("prepare base.tar {BASE}")).await;
        for entry in fs::read_dir(CASES).unwrap() {
            let file = entry.unwrap().file_name().into_string().unwrap();
            let Some(name) = file.strip_suffix(".Dockerfile") else { continue };
            let text = fs::read_to_string(Path::new(CASES).join(&file)).unwrap();
            let flags = text.lines().find_map(|line| line.strip_prefix("# flags:")).unwrap_or_default();
            let flags = format!("-f {CASES}/{file} {flags}");
            cluster.cli(&format!("image build -t {name} {flags} {}/context", work.display())).await;
            cluster.cli(&format!("image export {name} {}/{name}.tar", work.display())).await;
            buildah(work, &format!("compare {name}.tar {flags}")).await;
            let (ours, theirs) = (facts(work, "ours"), facts(work, "theirs"));
            let missing = theirs
                .difference(&ours)
                .filter(|fact| !fact.split(' ').any(|word| MOUNT_POINTS.contains(&word)));
            differences.extend(missing.map(|fact| format!("{name}: only buildah has {fact}")));
            differences
                .extend(ours.difference(&theirs).map(|fact| format!("{name}: only Sandkeeper has {fact}")));
            count += 1;
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
        assert!(count >= 20, "only {count} Dockerfiles");
    });
}
