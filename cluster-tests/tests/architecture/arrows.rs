//! Dependencies between crates run one way, as `docs/develop/architecture.md` shows:
//!
//! ```text
//! sandkeeper -> control, agent, gateway, mcp, client, load, archive, proto
//! control    -> statemachine, store, proto
//! agent      -> archive, containerd-api, supervisor, volumes, store, proto
//! supervisor -> archive, proto
//! volumes    -> store, proto
//! gateway    -> client
//! mcp        -> client
//! load       -> client -> proto -> transport
//! ```
//!
//! A new arrow is a design decision: add it to [`ARROWS`] and to that page.

use std::collections::BTreeSet;

use cargo_metadata::{DependencyKind, Package};

use crate::workspace::{directory, is_test_crate, package, packages, read, root, sources};

/// Each product crate, and the product crates that it may depend on. Names omit the prefix `sandkeeper-`.
const ARROWS: [(&str, &[&str]); 25] = [
    (
        "sandkeeper",
        &[
            "agent",
            "archive",
            "builder",
            "client",
            "control",
            "egress",
            "enrolment",
            "failpoints",
            "gateway",
            "supervisor",
            "load",
            "mcp",
            "pki",
            "proto",
            "store",
            "telemetry",
            "transport",
        ],
    ),
    (
        "agent",
        &[
            "archive",
            "builder",
            "containerd-api",
            "egress",
            "enrolment",
            "failpoints",
            "supervisor",
            "ioctls",
            "proto",
            "store",
            "telemetry",
            "transport",
            "vm",
            "volumes",
        ],
    ),
    ("archive", &[]),
    ("builder", &["proto"]),
    ("client", &["pki", "proto", "transport"]),
    ("containerd-api", &[]),
    (
        "control",
        &[
            "egress",
            "failpoints",
            "macros",
            "pki",
            "proto",
            "statemachine",
            "store",
            "telemetry",
            "transport",
        ],
    ),
    ("egress", &["proto", "transport"]),
    ("enrolment", &["pki", "proto", "transport"]),
    ("failpoints", &[]),
    ("gateway", &["client", "egress", "proto", "telemetry", "transport"]),
    ("supervisor", &["archive", "proto"]),
    ("guest", &["supervisor"]),
    ("ioctls", &[]),
    ("load", &["client"]),
    ("macros", &[]),
    ("mcp", &["client", "egress"]),
    ("pki", &[]),
    ("proto", &["transport"]),
    ("statemachine", &["failpoints"]),
    ("store", &["failpoints"]),
    ("telemetry", &["proto", "transport"]),
    ("transport", &["pki"]),
    ("vm", &["supervisor", "ioctls", "proto"]),
    ("volumes", &["failpoints", "proto", "store"]),
];

/// Each test crate, and the product crates that it may depend on. The cluster tests see the product only from outside.
/// They use the state machine's types to forge a forwarded command.
const TEST_ARROWS: [(&str, &[&str]); 8] = [
    (
        "cluster-tests",
        &["client", "failpoints", "load", "pki", "proto", "statemachine", "store", "transport"],
    ),
    ("test-containerd", &[]),
    ("test-disks", &[]),
    ("test-fuzz", &[]),
    ("test-lives", &["statemachine"]),
    ("test-minio", &[]),
    ("test-networks", &[]),
    ("test-ports", &[]),
];

/// The consensus and storage libraries.
const CONTROL_ONLY: [&str; 2] = ["openraft", "sled"];

/// Crates that would give the state machine a runtime, a clock, randomness or I/O.
const NONDETERMINISTIC: [&str; 10] =
    ["tokio", "futures", "rand", "getrandom", "jiff", "nix", "tonic", "prost", "tempfile", "tracing"];

fn short_name(package: &Package) -> &str {
    package.name.strip_prefix("sandkeeper-").unwrap_or(&package.name)
}

/// The names of a package's dependencies of every kind.
fn dependencies(package: &Package) -> BTreeSet<&str> {
    package.dependencies.iter().map(|dependency| dependency.name.as_str()).collect()
}

/// The names of a package's normal and build dependencies.
fn non_dev_dependencies(package: &Package) -> BTreeSet<&str> {
    let needed = package.dependencies.iter().filter(|found| found.kind != DependencyKind::Development);
    needed.map(|dependency| dependency.name.as_str()).collect()
}

#[test]
fn crates_depend_only_along_the_arrows() {
    for from in packages() {
        let arrows = ARROWS.iter().chain(&TEST_ARROWS).find(|(name, _)| *name == short_name(from));
        let (_, allowed) = arrows.unwrap_or_else(|| panic!("add {} to ARROWS or TEST_ARROWS", from.name));
        // The binary's tests name the public items of every crate.
        let used = if from.name == "sandkeeper" { non_dev_dependencies(from) } else { dependencies(from) };
        for to in packages().filter(|to| !is_test_crate(to) && used.contains(to.name.as_str())) {
            assert!(allowed.contains(&short_name(to)), "{} must not depend on {}", from.name, to.name);
        }
    }
    assert_eq!(packages().count(), ARROWS.len() + TEST_ARROWS.len(), "the tables list a crate that is gone");
}

#[test]
fn product_crates_use_test_crates_only_as_dev_dependencies() {
    assert!(is_test_crate(package("test-ports")) && !is_test_crate(package("sandkeeper")));
    for product in packages().filter(|package| !is_test_crate(package)) {
        for test in packages().filter(|package| is_test_crate(package)) {
            let needed = non_dev_dependencies(product).contains(test.name.as_str());
            assert!(!needed, "{} may use {} only as a dev-dependency", product.name, test.name);
        }
    }
}

#[test]
fn only_control_depends_on_consensus_and_storage() {
    for library in CONTROL_ONLY {
        let users = packages().filter(|package| dependencies(package).contains(library));
        assert_eq!(users.map(short_name).collect::<Vec<_>>(), ["control"], "users of {library}");
    }
}

#[test]
fn only_storage_uses_sled() {
    let control = directory(package("sandkeeper-control")).join("src");
    let users = sources(&control).into_iter().filter(|file| read(file).contains("sled::"));
    let (storage, others): (Vec<_>, Vec<_>) =
        users.partition(|file| file.starts_with(control.join("storage")));
    assert!(others.is_empty(), "only control/src/storage may use sled: {others:?}");
    assert!(!storage.is_empty(), "no use of sled was found, so this test checks nothing");
}

#[test]
fn the_state_machine_has_no_clock_randomness_or_io() {
    let core = package("sandkeeper-statemachine");
    for name in NONDETERMINISTIC {
        assert!(!non_dev_dependencies(core).contains(name), "statemachine must not depend on {name}");
    }

    let bans = read(&directory(core).join("clippy.toml"));
    let banned =
        ["HashMap", "HashSet", "std::time::SystemTime", "std::time::Instant", "std::fs::", "std::net::"];
    for item in banned {
        let lines: Vec<_> = bans.lines().filter(|line| line.contains(item)).collect();
        assert!(!lines.is_empty(), "statemachine/clippy.toml must ban {item}");
        assert!(lines.iter().all(|line| line.contains("reason = ")), "the ban of {item} needs a reason");
    }
    // Clippy reads only the nearest file, so the root's settings must be repeated.
    for line in read(&root().join("clippy.toml")).lines().filter(|line| line.contains('=')) {
        assert!(bans.lines().any(|other| other == line), "statemachine/clippy.toml must repeat {line:?}");
    }
}
