//! Dependencies between crates run one way, as `docs/develop/architecture.md` shows:
//!
//! ```text
//! sandkeeper -> commands, setup, daemons, load
//! commands   -> problems, cli-base, mcp, dockerfile, image-format, registry, templates, syntax, archive
//! setup      -> daemons -> control, agent, gateway, cli-base
//! problems   -> cli-base -> client
//! control    -> statemachine, store, proto
//! agent      -> archive, containerd-api, supervisor, volumes, store, proto
//! supervisor -> archive, proto
//! volumes    -> store, proto
//! gateway    -> client
//! mcp        -> client
//! load       -> client -> proto -> redaction, transport
//! ```
//!
//! A new arrow is a design decision: add it to [`ARROWS`] and to that page.

use std::collections::BTreeSet;

use cargo_metadata::{DependencyKind, Package};

use crate::workspace::{directory, is_test_crate, package, packages, read, root};

/// Every product crate but the state machine may use these. They have no dependency in the workspace.
const FOUNDATIONS: [&str; 2] = ["system", "vocabulary"];

/// Each product crate, and the other product crates that it may depend on. Names omit the prefix `sandkeeper-`.
const ARROWS: [(&str, &[&str]); 42] = [
    (
        "agent",
        &[
            "archive",
            "async",
            "builder",
            "containerd-api",
            "dockerfile",
            "egress",
            "enrolment",
            "failpoints",
            "image-format",
            "ioctls",
            "proto",
            "redaction",
            "registry",
            "store",
            "supervisor",
            "telemetry",
            "transport",
            "vm",
            "volumes",
        ],
    ),
    ("archive", &[]),
    ("async", &[]),
    ("builder", &["archive", "dockerfile", "proto"]),
    ("cli-base", &["async", "client", "egress-rules", "oidc", "proto", "transport"]),
    ("client", &["pki", "proto", "redaction", "transport"]),
    // Only its tests use the state machine.
    (
        "commands",
        &[
            "archive",
            "async",
            "cli-base",
            "client",
            "dockerfile",
            "egress-rules",
            "image-format",
            "mcp",
            "oidc",
            "pki",
            "problems",
            "proto",
            "registry",
            "statemachine",
            "syntax",
            "templates",
        ],
    ),
    ("containerd-api", &[]),
    (
        "control",
        &[
            "async",
            "egress-rules",
            "failpoints",
            "macros",
            "oidc",
            "pki",
            "proto",
            "redaction",
            "statemachine",
            "store",
            "syntax",
            "telemetry",
            "transport",
        ],
    ),
    (
        "daemons",
        &[
            "agent",
            "async",
            "cli-base",
            "client",
            "control",
            "enrolment",
            "failpoints",
            "gateway",
            "pki",
            "store",
            "telemetry",
            "transport",
        ],
    ),
    ("dockerfile", &["archive", "proto"]),
    ("egress", &["egress-rules", "proto", "transport"]),
    ("egress-rules", &["proto"]),
    ("enrolment", &["async", "pki", "proto", "transport"]),
    ("failpoints", &[]),
    (
        "gateway",
        &[
            "async",
            "client",
            "egress-rules",
            "oidc",
            "pki",
            "proto",
            "redaction",
            "syntax",
            "telemetry",
            "templates",
            "transport",
        ],
    ),
    ("guest", &["supervisor"]),
    ("image-format", &["archive", "proto"]),
    ("ioctls", &[]),
    ("load", &["client"]),
    ("macros", &[]),
    ("mcp", &["client", "egress-rules", "redaction"]),
    ("oidc", &["proto", "redaction"]),
    ("pki", &[]),
    ("problems", &["cli-base", "client"]),
    ("proto", &["reasons", "redaction", "transport"]),
    ("reasons", &[]),
    ("redaction", &[]),
    ("registry", &["async", "image-format", "proto", "transport"]),
    (
        "sandkeeper",
        &[
            "agent",
            // The small supervisor links only this part of the agent.
            "agent-shim",
            "async",
            "cli-base",
            "client",
            "commands",
            "control",
            "daemons",
            "gateway",
            "load",
            "macros",
            "pki",
            "proto",
            "redaction",
            "setup",
            "store",
            "telemetry",
            "transport",
        ],
    ),
    (
        "setup",
        &[
            "agent",
            "agent-shim",
            "async",
            "cli-base",
            "client",
            "control",
            "daemons",
            "enrolment",
            "pki",
            "proto",
            "store",
            "transport",
        ],
    ),
    ("statemachine", &["failpoints", "reasons", "vocabulary"]),
    ("store", &["async", "failpoints", "transport"]),
    ("supervisor", &["archive", "proto"]),
    ("syntax", &[]),
    ("system", &[]),
    ("telemetry", &["proto", "redaction", "transport"]),
    ("templates", &["proto"]),
    ("transport", &["pki", "reasons"]),
    ("vm", &["ioctls", "proto", "supervisor"]),
    ("vocabulary", &[]),
    ("volumes", &["async", "failpoints", "proto", "store"]),
];

/// The crates that consist of parts, lowest part first. A part may depend on lower parts, and on what its crate may.
const PARTS: [(&str, &[&str]); 2] = [
    (
        "agent",
        &[
            "agent-base",
            "agent-shim",
            "agent-shared-shim",
            "agent-images",
            "agent-network",
            "agent-devices",
            "agent-settings",
            "agent-runtimes",
            "agent-jobs",
            "agent-activity",
            "agent-tasks",
            "agent-core",
        ],
    ),
    (
        "control",
        &[
            "control-settings",
            "control-wire",
            "control-log",
            "control-ingress",
            "control-consensus",
            "control-metrics",
            "control-leader",
            "control-api",
            "control-maintenance",
        ],
    ),
];

/// Each test crate, and the product crates that it may depend on. The cluster tests see the product only from outside.
/// They use the state machine's types to forge a forwarded command.
const TEST_ARROWS: [(&str, &[&str]); 12] = [
    (
        "cluster-tests",
        &[
            "agent-base",
            "agent-core",
            "agent-jobs",
            "agent-runtimes",
            "agent-settings",
            "agent-shim",
            "async",
            "client",
            "control",
            "control-log",
            "failpoints",
            "load",
            "pki",
            "proto",
            "statemachine",
            "store",
            "transport",
            "volumes",
        ],
    ),
    ("test-containerd", &[]),
    ("test-disks", &[]),
    ("test-examples", &[]),
    ("test-features", &[]),
    ("test-fuzz", &[]),
    ("test-interpose", &[]),
    ("test-lives", &["statemachine"]),
    ("test-minio", &[]),
    ("test-networks", &[]),
    ("test-ports", &[]),
    ("test-wait", &[]),
];

/// All that the program has on macOS and Windows. None of them is a server, or a part of one.
const CLIENT_CRATES: [&str; 22] = [
    "archive",
    "async",
    "cli-base",
    "client",
    "commands",
    "dockerfile",
    "egress-rules",
    "image-format",
    "macros",
    "mcp",
    "oidc",
    "pki",
    "problems",
    "proto",
    "reasons",
    "redaction",
    "registry",
    "syntax",
    "system",
    "templates",
    "transport",
    "vocabulary",
];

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

/// The product crates that a crate may depend on.
fn allowed(name: &str) -> Vec<&'static str> {
    let family = PARTS.into_iter().find(|(whole, parts)| *whole == name || parts.contains(&name));
    let (whole, parts) = family.unwrap_or((name, &[]));
    let arrows = ARROWS.iter().chain(&TEST_ARROWS).find(|(from, _)| *from == whole);
    let (_, others) = arrows.unwrap_or_else(|| panic!("add {name} to ARROWS, PARTS or TEST_ARROWS"));
    let is_product = ARROWS.iter().any(|(from, _)| *from == whole);
    let has_foundations = is_product && name != "statemachine" && !FOUNDATIONS.contains(&name);
    let foundations = FOUNDATIONS.iter().filter(|_| has_foundations);
    parts.iter().take_while(|part| **part != name).chain(*others).chain(foundations).copied().collect()
}

#[test]
fn crates_depend_only_along_the_arrows() {
    for from in packages() {
        let allowed = allowed(short_name(from));
        // The binary's tests name the public items of every crate.
        let used = if from.name == "sandkeeper" { non_dev_dependencies(from) } else { dependencies(from) };
        for to in packages().filter(|to| !is_test_crate(to) && used.contains(to.name.as_str())) {
            assert!(allowed.contains(&short_name(to)), "{} must not depend on {}", from.name, to.name);
        }
    }
    let parts = PARTS.iter().flat_map(|(_, parts)| *parts).count();
    assert_eq!(
        packages().count(),
        parts + ARROWS.len() + TEST_ARROWS.len(),
        "the tables list a crate that is gone"
    );
}

#[test]
fn the_commands_of_clients_depend_on_no_server() {
    let is_client =
        |name: &str| name.strip_prefix("sandkeeper-").is_none_or(|name| CLIENT_CRATES.contains(&name));
    for name in CLIENT_CRATES {
        for used in non_dev_dependencies(package(&format!("sandkeeper-{name}"))) {
            assert!(is_client(used), "{name} is part of the clients, so it must not depend on {used}");
        }
    }
    let program = package("sandkeeper").dependencies.iter();
    for used in program.filter(|used| used.kind == DependencyKind::Normal && used.target.is_none()) {
        assert!(is_client(&used.name), "the program may depend on {} only on Linux", used.name);
    }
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
fn only_the_lowest_parts_of_control_know_consensus_and_storage() {
    let users = |library| -> BTreeSet<_> {
        let coded = packages().filter(|package| package.name != "test-features");
        coded.filter(|package| non_dev_dependencies(package).contains(library)).map(short_name).collect()
    };
    assert_eq!(users("sled"), ["control-log"].into());
    // Restores and recoveries write a log.
    assert_eq!(users("openraft"), ["control-consensus", "control-log", "control-maintenance"].into());
}

#[test]
fn parts_say_that_they_are_internal() {
    let others = [
        "cli-base",
        "commands",
        "daemons",
        "dockerfile",
        "image-format",
        "problems",
        "registry",
        "setup",
        "syntax",
        "system",
        "templates",
        "vocabulary",
    ];
    for part in PARTS.iter().flat_map(|(_, parts)| *parts).chain(&others) {
        let package = package(&format!("sandkeeper-{part}"));
        let texts =
            [package.description.clone().unwrap_or_default(), read(&directory(package).join("src/lib.rs"))];
        assert!(texts.iter().all(|text| text.contains("Internal to Sandkeeper")), "{part}");
    }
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
