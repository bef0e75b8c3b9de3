//! Log filters. `EnvFilter` reads any unknown word as a module name, so a misspelled level would turn logging off.

use anyhow::{Result, anyhow, bail};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

/// openraft's messages are meant for its developers. This program logs what operators need.
pub const DEFAULT: &str = "info,openraft=error";

const EXPECTED: &str = "expected off, error, warn, info, debug or trace, or levels per module, such as \
    info,sandkeeper_control=debug";

/// The crates in this program that log and whose names are plain words.
const CRATES: [&str; 13] = [
    "sandkeeper",
    "axum",
    "h2",
    "hyper",
    "mio",
    "openraft",
    "reqwest",
    "rtnetlink",
    "rustls",
    "sled",
    "tokio",
    "tonic",
    "tower",
];

/// The crates that consist of parts. A part logs as `CRATE_PART::module`.
const PARTS: [(&str, &[&str]); 2] = [
    ("sandkeeper_agent", &["base", "core", "images", "runtimes", "shim"]),
    ("sandkeeper_control", &["api", "consensus", "ingress", "leader", "log", "maintenance"]),
];

/// The modules that have moved since a release, with their current paths. Filters may name either.
const MOVED: [(&str, &str); 25] = [
    ("sandkeeper::cmd::daemon::dev", "sandkeeper::linux::dev"),
    ("sandkeeper::cmd::daemon::gateway", "sandkeeper_daemons::gateway"),
    ("sandkeeper::cmd::daemon::reload", "sandkeeper_daemons::reload"),
    ("sandkeeper::cmd::daemon::service", "sandkeeper_daemons::service"),
    ("sandkeeper::cmd::dev", "sandkeeper::linux::dev"),
    ("sandkeeper::cmd::workload", "sandkeeper_commands::workload"),
    ("sandkeeper::failpoints", "sandkeeper_daemons::failpoints"),
    ("sandkeeper::logging", "sandkeeper_daemons::logging"),
    ("sandkeeper::token_file", "sandkeeper_cli_base::token_file"),
    ("sandkeeper_agent_images::images", "sandkeeper_agent_images"),
    ("sandkeeper_agent_runtimes::activity", "sandkeeper_agent_activity"),
    ("sandkeeper_agent_runtimes::job", "sandkeeper_agent_jobs"),
    ("sandkeeper_agent_runtimes::network", "sandkeeper_agent_network"),
    ("sandkeeper_agent_runtimes::shared_shim", "sandkeeper_agent_shared_shim"),
    ("sandkeeper_agent_runtimes::tunnel", "sandkeeper_agent_tasks"),
    ("sandkeeper_agent_runtimes::tunnel_connections", "sandkeeper_agent_tasks::connections"),
    ("sandkeeper_agent_shim::delegation", "sandkeeper_agent_shim::cgroup::delegation"),
    ("sandkeeper_agent_shim::shim", "sandkeeper_agent_shim"),
    ("sandkeeper_agent_shim::shim::delegation", "sandkeeper_agent_shim::cgroup::delegation"),
    ("sandkeeper_client::attempts", "sandkeeper_client::retry::attempts"),
    ("sandkeeper_client::logs", "sandkeeper_client::streams::logs"),
    ("sandkeeper_client::multiplex", "sandkeeper_client::transport::multiplex"),
    ("sandkeeper_control_api::api", "sandkeeper_control_api::services"),
    (
        "sandkeeper_control_consensus::raft::corruption",
        "sandkeeper_control_consensus::raft::state_machine::corruption",
    ),
    ("sandkeeper_control_ingress::ingress", "sandkeeper_control_ingress::bounds"),
];

/// Whether `text` has no directive, and so counts as unset.
pub fn is_blank(text: &str) -> bool {
    directives(text).next().is_none()
}

/// Parses a filter in `RUST_LOG` syntax. A blank one is the default. `source` names the setting in errors.
pub fn parse(text: &str, source: &str) -> Result<EnvFilter> {
    let directives: Vec<_> = directives(if is_blank(text) { DEFAULT } else { text }).collect();
    // Beside a level, an unknown word turns nothing off. It may be another program's module in a shared RUST_LOG.
    let has_level = directives.iter().any(|directive| directive.parse::<LevelFilter>().is_ok());
    if !has_level && let Some(word) = directives.iter().find(|directive| !names_module(directive)) {
        bail!("{source}: `{word}` is not a log level; {EXPECTED}");
    }
    let is_misspelled =
        |directive: &&&str| directive.starts_with("sandkeeper-") || directive.starts_with("level=");
    if !has_level && let Some(directive) = directives.iter().find(is_misspelled) {
        bail!("{source}: `{directive}` names no module, so nothing would be logged; {EXPECTED}");
    }
    let directives: Vec<_> = directives.into_iter().flat_map(with_parts).collect();
    // Of two directives for one module, the later counts.
    let mut broadest_first: Vec<_> = directives.iter().map(|directive| split_target(directive)).collect();
    broadest_first.sort_by_key(|(target, _)| target.len());
    let moved: Vec<_> = broadest_first.into_iter().flat_map(for_moved).collect();
    EnvFilter::try_new([moved, directives].concat().join(","))
        .map_err(|_| anyhow!("{source}: `{text}` is not a log filter; {EXPECTED}"))
}

fn directives(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|directive| !directive.is_empty())
}

/// Makes a directive for `CRATE::module` apply in whichever part has the module. A plain `CRATE` matches as a prefix.
fn with_parts(directive: &str) -> Vec<String> {
    let mut all = vec![directive.to_owned()];
    for (whole, parts) in PARTS {
        if let Some(module) = directive.strip_prefix(whole).filter(|rest| rest.starts_with("::")) {
            all.extend(parts.iter().map(|part| format!("{whole}_{part}{module}")));
        }
    }
    all
}

fn split_target(directive: &str) -> (&str, &str) {
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

/// Repeats a directive for the current path of each module that it selected before that module moved.
fn for_moved((target, rest): (&str, &str)) -> Vec<String> {
    let current = |(old, new): (&str, &str)| {
        let has_left = old.starts_with(target) && !new.starts_with(target);
        let below = if has_left { "" } else { target.strip_prefix(old)? };
        (below.is_empty() || below.starts_with("::")).then(|| format!("{new}{below}{rest}"))
    };
    MOVED.into_iter().filter_map(current).collect()
}

fn names_module(directive: &str) -> bool {
    directive.contains(['=', '[', ':', '_']) || CRATES.contains(&directive)
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn parsed(text: &str) -> String {
        parse(text, "RUST_LOG").unwrap().to_string()
    }

    #[test]
    fn real_filters_keep_their_meaning() {
        for text in [
            "off",
            "WARN",
            "4",
            "info,openraft=error",
            "sandkeeper",
            "sandkeeper_control",
            "sandkeeper_gateway::rest,h2",
            "openraft::core",
            "sandkeeper_agent=debug",
            "[request]=debug",
            "info,otherprogram",
        ] {
            assert_eq!(parsed(text), EnvFilter::try_new(text).unwrap().to_string());
        }
    }

    #[test]
    fn a_module_of_control_or_agent_is_found_in_its_part() {
        let filter = parse("warn,sandkeeper_control::raft=debug,sandkeeper_agent=debug", "RUST_LOG").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(enabled!(target: "sandkeeper_control_consensus::raft::node", Level::DEBUG));
            assert!(enabled!(target: "sandkeeper_agent_core::session", Level::DEBUG));
            assert!(!enabled!(target: "sandkeeper_control_consensus::history", Level::DEBUG));
        });
    }

    #[test]
    fn a_module_that_has_moved_keeps_its_released_paths() {
        let text = "warn,sandkeeper_agent_runtimes=info,sandkeeper_agent::network::nat=debug,\
                    sandkeeper_control_api::api=debug";
        let filter = parse(text, "RUST_LOG").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(enabled!(target: "sandkeeper_agent_network::nat", Level::DEBUG));
            assert!(!enabled!(target: "sandkeeper_agent_network::hub", Level::DEBUG));
            assert!(enabled!(target: "sandkeeper_agent_jobs::shim", Level::INFO));
            assert!(enabled!(target: "sandkeeper_control_api::services::runner", Level::DEBUG));
            assert!(!enabled!(target: "sandkeeper_control_api::agents", Level::INFO));
        });
    }

    #[test]
    fn the_narrowest_former_parent_sets_the_level_of_a_moved_module() {
        let text =
            "error,sandkeeper::cmd::daemon::reload=warn,sandkeeper::cmd::daemon=debug,sandkeeper::cmd=off";
        let filter = parse(text, "RUST_LOG").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(enabled!(target: "sandkeeper_daemons::gateway::rotation", Level::DEBUG));
            assert!(enabled!(target: "sandkeeper_daemons::reload", Level::WARN));
            assert!(!enabled!(target: "sandkeeper_daemons::reload", Level::INFO));
            assert!(!enabled!(target: "sandkeeper_daemons::logging", Level::WARN));
        });
    }

    #[test]
    fn blanks_are_ignored_and_an_empty_filter_is_the_default() {
        for text in ["", " ", ",", " info , openraft=error\n"] {
            assert_eq!(parsed(text), parsed(DEFAULT), "{text:?}");
        }
    }

    #[test]
    fn a_misspelled_level_is_rejected_with_the_valid_ones() {
        for text in [
            "warning",
            "verbose",
            "degub,openraft=error",
            "info,openraft=warning",
            "info debug",
            "6",
            "sandkeeper-control=debug",
            "level=debug",
        ] {
            let error = parse(text, "RUST_LOG").unwrap_err().to_string();
            assert!(error.starts_with("RUST_LOG: `") && error.contains(EXPECTED), "{error}");
        }
    }
}
