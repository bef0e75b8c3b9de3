//! The flags of `docker build` that have no counterpart. Those that cannot change the image are accepted, and the others
//! are refused with the alternative.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_cli_base::parse;

enum Handling {
    /// A build does this anyway.
    Accept,
    Warn(&'static str),
    Refuse(&'static str),
}

const CACHE: Handling = Handling::Warn("each agent keeps its own cache");
const ATTESTATION: Handling = Handling::Refuse("builds create no attestations");
const CPU: Handling = Handling::Refuse("limit the build with --cpu");
const SANDBOX: Handling =
    Handling::Refuse("steps run in an ordinary sandbox; see --network and --runtime-class");

/// Each name, whether it needs a value, and what happens unless that value is false.
const FLAGS: &[(&str, bool, Handling)] = &[
    ("load", false, Handling::Accept),
    ("rm", false, Handling::Accept),
    ("force-rm", false, Handling::Accept),
    ("compress", false, Handling::Accept),
    ("cache-from", true, CACHE),
    ("cache-to", true, CACHE),
    ("provenance", false, ATTESTATION),
    ("sbom", false, ATTESTATION),
    ("attest", true, ATTESTATION),
    ("push", false, Handling::Refuse("the image is stored in the cluster; copy it with `image export`")),
    ("ssh", true, Handling::Refuse("pass a key with --secret")),
    ("squash", false, Handling::Refuse("copy the files into a last stage that is FROM scratch")),
    ("builder", true, Handling::Refuse("select an agent with --pool or --agent-label")),
    ("memory-swap", true, Handling::Refuse("limit the build with --memory")),
    ("cpu-shares", true, CPU),
    ("cpu-quota", true, CPU),
    ("cpu-period", true, CPU),
    ("cpuset-cpus", true, CPU),
    ("allow", true, SANDBOX),
    ("cgroup-parent", true, SANDBOX),
    ("isolation", true, SANDBOX),
    ("security-opt", true, SANDBOX),
];

/// The names of the flags that were given.
#[derive(Debug)]
pub struct DockerFlags(Vec<&'static str>);

impl DockerFlags {
    pub fn check(&self) -> Result<(), CliError> {
        for (name, _, handling) in FLAGS.iter().filter(|(name, ..)| self.0.contains(name)) {
            match handling {
                Handling::Accept => {}
                Handling::Warn(why) => warning(&format!("--{name} has no effect: {why}")),
                Handling::Refuse(why) => {
                    return Err(CliError::Usage(format!("--{name} is not supported: {why}")));
                }
            }
        }
        Ok(())
    }
}

impl Args for DockerFlags {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.iter().map(|&(name, needs_value, _)| {
            let arg = Arg::new(name)
                .long(name)
                .help("A flag of `docker build`")
                .hide(true)
                .action(ArgAction::Append);
            if needs_value {
                arg
            } else {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true")
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for DockerFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_on = |name: &&str| {
            matches
                .get_many::<String>(name)
                .into_iter()
                .flatten()
                .any(|value| parse::boolean(value) != Ok(false))
        };
        Ok(Self(FLAGS.iter().map(|(name, ..)| *name).filter(is_on).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}
