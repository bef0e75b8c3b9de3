//! The command tree. Each subcommand defines its own arguments in its own file.

mod help;
pub mod summary;

use std::env;
use std::ffi::OsStr;
use std::sync::LazyLock;

use clap::{Args, CommandFactory, Parser, Subcommand};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_commands::{ClientCommand, cluster, workload};

use crate::{servers, shell};

/// A control plane for sandboxes: control nodes replicate state with Raft, and agents run the workloads.
#[derive(Debug, Parser)]
#[command(name = "sandkeeper", version, max_term_width = 110)]
#[command(after_help = "Run `sandkeeper dev` to start a local cluster.\n\n\
    Exit codes: 0 success, 1 refused or failed, 2 usage error, 3 cluster unreachable.")]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub globals: Globals,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// Global options that a subcommand ignores, and hides from its help. One that ignores `deadline` is not a client, and
/// also ignores the client's credentials, except for `gateway`, and contexts.
const IGNORED_GLOBALS: [(&str, &[&str]); 10] = [
    ("context", &["servers", "namespace", "consistency", "deadline"]),
    ("dev", &["servers", "namespace", "output", "consistency", "deadline"]),
    ("setup", &["servers", "namespace", "output", "consistency", "deadline"]),
    ("server", &["servers", "namespace", "output", "consistency", "deadline"]),
    ("agent", &["namespace", "output", "consistency", "deadline"]),
    ("gateway", &["namespace", "output", "consistency", "deadline", "jwt_file"]),
    ("inspect", &["servers", "consistency", "deadline"]),
    ("bench", &["consistency"]),
    ("completion", &["servers", "namespace", "output", "consistency", "deadline"]),
    ("man", &["servers", "namespace", "output", "consistency", "deadline"]),
];

/// Variables that count as set even when they are empty. An empty name, host or server list is an error, because its
/// default is unlikely to be what a script meant. An empty list overrides the settings file.
const MEANINGFUL_WHEN_EMPTY: [&str; 6] = [
    "SANDKEEPER_SERVERS",
    "SANDKEEPER_NAME",
    "SANDKEEPER_AGENT_ID",
    "SANDKEEPER_HOST",
    "SANDKEEPER_JOIN",
    "SANDKEEPER_PLAIN_HTTP",
];

/// What `--version` prints. `-V` prints only the product's version.
static LONG_VERSION: LazyLock<String> = LazyLock::new(shell::version::long);

/// The command tree, with ignored global options hidden.
pub fn command() -> clap::Command {
    let mut root = Cli::command().long_version(LONG_VERSION.as_str());
    let template = help::template(&root);
    root = root.help_template(template);
    let globals: Vec<_> = root.get_arguments().filter(|arg| arg.is_global_set()).cloned().collect();
    for (name, ignored) in IGNORED_GLOBALS {
        let is_client = name == "gateway" || !ignored.contains(&"deadline");
        let credentials: &[&str] = if is_client { &[] } else { &Credentials::OPTIONS };
        let contexts: &[&str] = if ignored.contains(&"deadline") { &["context_name"] } else { &[] };
        let ignored = [ignored, credentials, contexts].concat();
        let hidden = globals.iter().filter(|arg| ignored.contains(&arg.get_id().as_str()));
        // A subcommand's own copy of a global option overrides the inherited one.
        let hidden: Vec<_> = hidden.map(|arg| arg.clone().hide(true)).collect();
        root = root.mut_subcommand(name, |subcommand| subcommand.args(hidden));
    }
    if !cfg!(target_os = "linux") {
        return root;
    }
    // Unlike `agent`, `agent image` prints results.
    let output = globals.into_iter().filter(|arg| arg.get_id() == "output");
    root.mut_subcommand("agent", |agent| agent.mut_subcommand("image", |image| image.args(output)))
}

/// Makes empty environment variables count as unset. Compose files and systemd units often define them that way.
pub fn ignore_empty_variables(command: clap::Command) -> clap::Command {
    let is_ignored = |name: &OsStr| {
        env::var_os(name).is_some_and(|value| value.is_empty())
            && !MEANINGFUL_WHEN_EMPTY.iter().any(|kept| name == *kept)
    };
    command
        .mut_args(|arg| if arg.get_env().is_some_and(is_ignored) { arg.env(None) } else { arg })
        .mut_subcommands(ignore_empty_variables)
}

/// Parses a valid `run` or `exec` without the other subcommands, whose definitions take milliseconds to build. `None`:
/// the line needs [`command`], also for its help or its error.
pub fn parse_frequent() -> Option<clap::ArgMatches> {
    let subcommand = match env::args_os().find(|word| word == "run" || word == "exec")?.to_str()? {
        "run" => workload::run::RunArgs::augment_args(clap::Command::new("run")),
        _ => workload::exec::ExecArgs::augment_args(clap::Command::new("exec")),
    };
    let root = Globals::augment_args(clap::Command::new("sandkeeper")).subcommand_required(true);
    ignore_empty_variables(root.subcommand(subcommand)).try_get_matches().ok()
}

/// A hint to print after clap's error about the command line `line`.
pub fn hint(error: &clap::Error, line: &[String]) -> Option<String> {
    let runs = line.get(1).filter(|word| ["create", "exec", "run"].contains(&word.as_str()))?;
    let unexpected =
        error.kind() == clap::error::ErrorKind::UnknownArgument && !line.iter().any(|word| word == "--");
    unexpected
        .then(|| format!("Put the command to run after --, for example: sandkeeper {runs} web -- sleep 60"))
}

/// The subcommands.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub enum Command {
    #[command(flatten)]
    Server(servers::Command),
    #[command(flatten)]
    Client(ClientCommand),
    Cluster(ClusterArgs),
    Completion(shell::completion::CompletionArgs),
    Man(shell::man::ManArgs),
    Version(shell::version::VersionArgs),
}

/// Inspect and manage the control nodes
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper cluster status\n  sandkeeper cluster add 10.0.0.4:7601\n  \
    sandkeeper cluster transfer-leader node-2\n  sandkeeper cluster verify")]
pub struct ClusterArgs {
    #[command(subcommand)]
    pub command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    #[command(flatten)]
    Client(cluster::ClusterCommand),
    #[command(flatten)]
    Server(servers::ClusterCommand),
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use sandkeeper_cli_base::output::Format;

    #[test]
    fn the_libraries_report_the_version_of_the_binary() {
        assert_eq!(sandkeeper_proto::PRODUCT_VERSION, env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn help_lists_every_command_under_one_heading() {
        let help = command().render_help().to_string();
        for subcommand in command().get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            let name = subcommand.get_name();
            assert_eq!(
                help.matches(&format!("\n  {name} ")).count(),
                1,
                "add {name} to a group in cli/help.rs"
            );
        }
    }

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn a_missing_double_dash_gets_a_hint() {
        let said = |line: &[&str]| {
            let line = [&["sandkeeper"], line].concat();
            let error = command().try_get_matches_from(&line).unwrap_err();
            hint(&error, &line.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        assert!(said(&["exec", "web", "ls"]).unwrap().ends_with("sandkeeper exec web -- sleep 60"));
        assert!(said(&["create", "web", "sleep", "60"]).is_some());
        assert_eq!(said(&["create", "web", "--mount", "/tmp", "--", "env"]), None);
        assert_eq!(said(&["list", "web"]), None);
        assert_eq!(said(&["create", "web", "--cpu", "much"]), None);
    }

    #[test]
    fn help_hides_ignored_global_options() {
        let mut root = command();
        root.build();
        for (name, ignored) in IGNORED_GLOBALS {
            let help = root.find_subcommand(name).unwrap().clone().render_long_help().to_string();
            for option in ignored {
                assert!(!help.contains(&format!("--{option} <")), "{name} --{option}");
            }
        }
        let agent = ["sandkeeper", "agent", "--servers", "a:1", "--data-dir", "d"];
        let matches = command().try_get_matches_from(agent).unwrap();
        assert_eq!(Cli::from_arg_matches(&matches).unwrap().globals.servers(), ["a:1"]);
    }

    #[test]
    fn global_options_are_accepted_anywhere() {
        for line in [
            ["sandkeeper", "-n", "prod", "list", "--servers", "a:1,b:2", "-o", "json"],
            ["sandkeeper", "--servers", "a:1,b:2", "-o", "json", "list", "-n", "prod"],
        ] {
            let globals = Cli::try_parse_from(line).unwrap().globals;
            assert_eq!(globals.servers(), ["a:1", "b:2"]);
            assert_eq!((globals.namespace.as_deref(), globals.output), (Some("prod"), Format::Json));
        }
        assert_eq!(
            Cli::try_parse_from(["sandkeeper", "list"]).unwrap().globals.servers(),
            ["127.0.0.1:7600"]
        );
    }
}
