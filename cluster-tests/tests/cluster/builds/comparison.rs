//! Builds each file in `dockerfiles/`, and compares the image with BuildKit's, which `buildkit.txt` there describes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::run_command;
use test_containerd::Archive;
use test_networks::alone;

use super::harness::{BASE, options, start};
use crate::conformance::network::{ALLOWED, World};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/builds/dockerfiles");
/// The variable from which the Dockerfiles take their secrets.
const TOKEN: (&str, &str) = ("TOKEN", "sesame");

/// Runs a script of `dockerfiles/` in `work`, and returns its output.
fn script(work: &Path, name: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(Path::new(CASES).join(name));
    let output = command.args(arguments).current_dir(work).envs([TOKEN]).output().unwrap();
    assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A world that also serves the repositories of `reference.sh`.
pub fn world_with_repositories() -> World {
    let world = World::start();
    script(world.pages(), "reference.sh", &["pages", "."]);
    world
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, git, Python, bzip2, xz, zstd and setcap"]
fn images_equal_those_of_buildkit() {
    alone(async || {
        let (_world, work, mut options) =
            (world_with_repositories(), tempfile::tempdir().unwrap(), options(1, 1));
        let (work, recorded) = (work.path(), Path::new(CASES).join("buildkit.txt"));
        Archive::busybox().named(BASE).write(&work.join("base.tar"));
        script(work, "reference.sh", &["context"]);
        if std::env::var_os("UPDATE_BUILDKIT_RESULTS").is_some() {
            fs::write(&recorded, script(work, "reference.sh", &["record", "base.tar"])).unwrap();
        }
        options.agent_flags.extend(World::agent_flags());
        let (cluster, mut ours) = (start(options).await, BTreeSet::new());
        for entry in fs::read_dir(CASES).unwrap() {
            let file = entry.unwrap().file_name().into_string().unwrap();
            let Some(name) = file.strip_suffix(".Dockerfile") else { continue };
            let text = fs::read_to_string(Path::new(CASES).join(&file)).unwrap();
            let flags = text.lines().find_map(|line| line.strip_prefix("# flags:")).unwrap_or_default();
            let mut command = cluster.admin_command(&format!(
                "image build -t {name} -f {CASES}/{file} --egress-allow {ALLOWED}/32 {flags} context"
            ));
            command.current_dir(work).envs([TOKEN]);
            let ended = run_command(command).await;
            if ended.code != Some(0) {
                ours.insert(format!("{name}: {}", ended.stderr));
                continue;
            }
            cluster.cli(&format!("image export {name} {}/{name}.tar", work.display())).await;
            let facts = script(work, "describe.py", &["base.tar", &format!("{name}.tar")]);
            ours.extend(facts.lines().map(|fact| format!("{name}: {fact}")));
        }
        let theirs: BTreeSet<_> = fs::read_to_string(recorded).unwrap().lines().map(str::to_owned).collect();
        let side = |fact: &String| if ours.contains(fact) { "Sandkeeper" } else { "BuildKit" };
        let differences: Vec<_> =
            ours.symmetric_difference(&theirs).map(|fact| format!("{fact} (only {})", side(fact))).collect();
        assert!(differences.is_empty() && !theirs.is_empty(), "{}", differences.join("\n"));
    });
}
