//! `sandkeeper quota`.

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_cli_base::{output, parse};
use sandkeeper_client::v1;
use sandkeeper_vocabulary::fields::if_set;

use super::view;

const RULES: &str = "Rules for each sandbox";
const OVERCOMMIT: &str = "Overcommit";
const SDKS: &str = "Defaults for E2B's SDKs";

/// Set, show and delete the quotas of namespaces
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper quota set -n builds --sandboxes 100 --memory 64GiB\n  \
    sandkeeper quota get -A")]
pub struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Change the quota of a namespace, or the default quota
    ///
    /// Each limit also accepts `unlimited`, which removes it. So does `none` for the rules for each sandbox. Limits that
    /// you do not name keep their values, and a namespace's first quota begins as a copy of the default quota. A limit
    /// below the current usage terminates nothing, but rejects requests for more. The rules apply to new sandboxes.
    ///
    /// With an overcommit ratio, a sandbox reserves only its limit divided by that ratio, so more sandboxes fit on an
    /// agent that has enough slots. A new ratio applies when a sandbox is next placed, resized or claimed. The totals of
    /// a quota still count limits. Jobs, builds and the memory of virtual machines always reserve in full.
    #[command(after_help = "Examples:\n  \
        sandkeeper quota set -n builds --sandboxes 100 --cpu 32 --memory 64GiB --storage 1TiB\n  \
        sandkeeper quota set --default --sandboxes 20 --default-memory 512MiB --max-memory 4GiB --max-ttl 24h\n  \
        sandkeeper quota set -n agents --cpu-overcommit 20 --memory-overcommit 4\n  \
        sandkeeper quota set -n ml --devices 8\n  \
        sandkeeper quota set -n agents --template-warm-min 2 --public-traffic\n  \
        sandkeeper quota set -n builds --cpu unlimited --runtime-class none")]
    Set {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        limits: Box<Limits>,
    },
    /// Show the quota and the usage of a namespace
    #[command(
        after_help = "Examples:\n  sandkeeper quota get -n builds\n  sandkeeper quota get --default\n  \
        sandkeeper quota get -A -o json"
    )]
    Get {
        #[command(flatten)]
        which: Which,
        /// Show every namespace that has a quota, and the default quota
        #[arg(short = 'A', long, conflicts_with = "default")]
        all_namespaces: bool,
    },
    /// Delete the quota of a namespace, or the default quota
    ///
    /// The namespace then inherits the default quota. Without one, it is unlimited.
    #[command(visible_alias = "rm")]
    #[command(
        after_help = "Examples:\n  sandkeeper quota delete -n builds\n  sandkeeper quota delete --default"
    )]
    Delete(Which),
}

#[derive(Args, Debug)]
struct Which {
    /// Select the default quota, which applies to each namespace without a quota of its own
    #[arg(long)]
    default: bool,
}

impl Which {
    /// The namespace of the quota, which is empty for the default quota.
    fn namespace(&self, context: &Context) -> Result<String, CliError> {
        if self.default && context.globals().namespace_is_flag {
            return Err(CliError::Usage(
                "the default quota has no namespace; omit -n or --default".to_owned(),
            ));
        }
        Ok(if self.default { String::new() } else { context.namespace() })
    }
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
struct Limits {
    /// Maximum number of sandboxes, in any phase
    #[arg(long, value_name = "N", value_parser = limit(parse::number))]
    sandboxes: Option<Limit>,
    /// Maximum total CPU of the sandboxes that are not stopped or failed, such as 500m or 32
    #[arg(long, value_name = "CPUS", value_parser = limit(parse::cpu))]
    cpu: Option<Limit>,
    /// Maximum total memory of the sandboxes that are not stopped or failed
    #[arg(long, value_name = "SIZE", value_parser = limit(parse::size))]
    memory: Option<Limit>,
    /// Maximum total size of volumes and volume snapshots
    #[arg(long, value_name = "SIZE", value_parser = limit(parse::size))]
    storage: Option<Limit>,
    /// Maximum number of devices, of all kinds together, of the sandboxes that are not stopped or failed
    #[arg(long, value_name = "N", value_parser = limit(parse::number))]
    devices: Option<Limit>,
    /// A sandbox reserves its CPU limit divided by this ratio, from 1 to 1000; `none` removes it [default: 1]
    #[arg(long, value_name = "RATIO", value_parser = ratio, help_heading = OVERCOMMIT)]
    cpu_overcommit: Option<Ratio>,
    /// A sandbox reserves its memory limit divided by this ratio, and may be evicted while it uses more [default: 1]
    #[arg(long, value_name = "RATIO", value_parser = ratio, help_heading = OVERCOMMIT)]
    memory_overcommit: Option<Ratio>,
    /// CPU limit of a sandbox that sets none [default: --max-cpu]
    #[arg(long, value_name = "CPUS", value_parser = rule(parse::cpu), help_heading = RULES)]
    default_cpu: Option<Limit>,
    /// Memory limit of a sandbox that sets none [default: --max-memory]
    #[arg(long, value_name = "SIZE", value_parser = rule(parse::size), help_heading = RULES)]
    default_memory: Option<Limit>,
    /// Disk of a sandbox that has an image and sets none; needs a volume store [default: --max-disk]
    #[arg(long, value_name = "SIZE", value_parser = rule(parse::size), help_heading = RULES)]
    default_disk: Option<Limit>,
    /// Lifetime of a sandbox that sets none [default: --max-ttl]
    #[arg(long, value_name = "DURATION", value_parser = rule(seconds), help_heading = RULES)]
    default_ttl: Option<Limit>,
    /// Largest CPU limit
    #[arg(long, value_name = "CPUS", value_parser = rule(parse::cpu), help_heading = RULES)]
    max_cpu: Option<Limit>,
    /// Largest memory limit
    #[arg(long, value_name = "SIZE", value_parser = rule(parse::size), help_heading = RULES)]
    max_memory: Option<Limit>,
    /// Largest disk
    #[arg(long, value_name = "SIZE", value_parser = rule(parse::size), help_heading = RULES)]
    max_disk: Option<Limit>,
    /// Most disk space that a build may use on its agent
    #[arg(long, value_name = "SIZE", value_parser = rule(parse::size), help_heading = RULES)]
    max_build_disk: Option<Limit>,
    /// Longest lifetime, including all extensions
    #[arg(long, value_name = "DURATION", value_parser = rule(seconds), help_heading = RULES)]
    max_ttl: Option<Limit>,
    /// What --default-ttl and --max-ttl do to a sandbox that has a home or a disk [default: terminate]
    #[arg(long, value_name = "ACTION", help_heading = RULES)]
    on_expiry: Option<OnExpiry>,
    /// Runtime class that every sandbox gets; another one is rejected
    #[arg(long, value_name = "CLASS", value_parser = NonEmptyStringValueParser::new(), help_heading = RULES)]
    runtime_class: Option<String>,
    /// Warm instances of each new template that an SDK builds [default: 0]
    #[arg(long, value_name = "N", help_heading = SDKS)]
    template_warm_min: Option<u32>,
    /// Give such templates --save-memory, so that a pause frees their capacity
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = SDKS)]
    template_save_memory: Option<bool>,
    /// Runtime class of such templates, such as gvisor
    #[arg(long, value_name = "CLASS", value_parser = NonEmptyStringValueParser::new(), help_heading = SDKS)]
    template_runtime_class: Option<String>,
    /// Make all ports of the sandboxes that an SDK creates public, as on E2B
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = SDKS)]
    public_traffic: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OnExpiry {
    /// Delete it with its files
    Terminate,
    /// Keep its files, and begin a new lifetime at each start; also for existing sandboxes
    Stop,
}

#[derive(Clone, Copy, Debug)]
enum Limit {
    Unlimited,
    AtMost(u64),
}

fn limit(amount: fn(&str) -> Result<u64, ParseError>) -> impl Fn(&str) -> Result<Limit, ParseError> + Clone {
    move |text| if text == "unlimited" { Ok(Limit::Unlimited) } else { amount(text).map(Limit::AtMost) }
}

#[derive(Clone, Copy, Debug)]
enum Ratio {
    Removed,
    Thousandths(u32),
}

/// A ratio does not accept `unlimited`, because its removal has the opposite effect.
fn ratio(text: &str) -> Result<Ratio, ParseError> {
    if text == "none" { Ok(Ratio::Removed) } else { parse::ratio(text).map(Ratio::Thousandths) }
}

/// A total does not accept `none`, which could also mean 0 there.
fn removes_rule(text: &str) -> bool {
    matches!(text, "unlimited" | "none")
}

fn rule(amount: fn(&str) -> Result<u64, ParseError>) -> impl Fn(&str) -> Result<Limit, ParseError> + Clone {
    move |text| match (!removes_rule(text)).then(|| amount(text)).transpose()? {
        None => Ok(Limit::Unlimited),
        Some(0) => Err("it must be more than 0; `none` removes the rule".into()),
        Some(amount) => Ok(Limit::AtMost(amount)),
    }
}

fn seconds(text: &str) -> Result<u64, ParseError> {
    let duration = parse::duration(text)?;
    let whole = (duration.subsec_nanos() == 0).then_some(duration.as_secs());
    whole.ok_or_else(|| format!("`{text}` is not a whole number of seconds").into())
}

/// Runs the subcommand.
pub async fn run(args: QuotaArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        QuotaCommand::Set { which, limits } => {
            let namespace = which.namespace(context)?;
            let set = context.client.set_quota(request(&limits, namespace.clone())).await?;
            if set.namespace_unused {
                output::warning(&format!(
                    "nothing uses the namespace {namespace} yet; if it is misspelt, run `sandkeeper quota delete -n \
                     {namespace}`"
                ));
            }
            let rules = set.quota.as_ref().and_then(|quota| quota.rules.as_ref());
            if limits.on_expiry.is_none() && !rules.is_some_and(v1::SandboxRules::stop_on_expiry) {
                output::warning(lifetime_warning(&limits));
            }
            context.output.response(&set, |set| view::quotas(&set.quota))
        }
        QuotaCommand::Get { which, .. } if which.default => {
            if context.is_confined() {
                let why = "credentials with a namespace cannot read the default quota";
                return Err(anyhow!("{why}; `sandkeeper quota get` shows what applies to you").into());
            }
            let mut found = context.client.get_quota(which.namespace(context)?, context.read()).await?;
            found.quotas.clear();
            context.output.response(&found, |found| match &found.default_quota {
                Some(quota) => view::quotas([quota]),
                None => "No default quota.".to_owned(),
            })
        }
        QuotaCommand::Get { all_namespaces, .. } => {
            let namespace = if all_namespaces { String::new() } else { context.namespace() };
            let found = context.client.get_quota(namespace, context.read()).await?;
            let default = found.default_quota.iter().filter(|_| all_namespaces);
            context.output.response(&found, |_| view::quotas(default.chain(&found.quotas)))
        }
        QuotaCommand::Delete(which) => {
            let namespace = which.namespace(context)?;
            let default_quota = which.default;
            let request =
                v1::SetQuotaRequest { namespace, default_quota, delete: true, ..Default::default() };
            context.output.response(&context.client.set_quota(request).await?, |deleted| {
                if default_quota {
                    "Deleted the default quota.".to_owned()
                } else {
                    view::quotas(&deleted.quota)
                }
            })
        }
    }
}

/// What a change of a quota that terminates sandboxes means for their files. Empty if it leaves the lifetimes alone.
fn lifetime_warning(limits: &Limits) -> &'static str {
    match (limits.default_ttl, limits.max_ttl) {
        (None, None) => "",
        (Some(Limit::AtMost(_)), _) | (_, Some(Limit::AtMost(_))) => {
            "this lifetime deletes each new sandbox with its home and disk, including SSH boxes; use --on-expiry stop to \
             keep their files"
        }
        _ => {
            "existing sandboxes keep their lifetimes, and are then deleted; use --on-expiry stop to keep their files"
        }
    }
}

fn request(limits: &Limits, namespace: String) -> v1::SetQuotaRequest {
    let mut unset = Vec::new();
    let mut field = |name: &str, limit: Option<Limit>| match limit? {
        Limit::AtMost(amount) => Some(amount),
        Limit::Unlimited => {
            unset.push(name.to_owned());
            None
        }
    };
    let totals = v1::QuotaLimits {
        sandboxes: field("sandboxes", limits.sandboxes),
        cpu_millis: field("cpu_millis", limits.cpu),
        memory_bytes: field("memory_bytes", limits.memory),
        storage_bytes: field("storage_bytes", limits.storage),
        devices: field("devices", limits.devices),
    };
    let mut amounts = |group: &str, [cpu, memory, disk, ttl]: [Option<Limit>; 4]| {
        if_set(v1::SandboxAmounts {
            cpu_millis: field(&format!("{group}.cpu_millis"), cpu),
            memory_bytes: field(&format!("{group}.memory_bytes"), memory),
            disk_bytes: field(&format!("{group}.disk_bytes"), disk),
            ttl_seconds: field(&format!("{group}.ttl_seconds"), ttl),
        })
    };
    let defaults = amounts(
        "defaults",
        [limits.default_cpu, limits.default_memory, limits.default_disk, limits.default_ttl],
    );
    let max = amounts("max", [limits.max_cpu, limits.max_memory, limits.max_disk, limits.max_ttl]);
    let max_build_disk_bytes = field("max_build_disk_bytes", limits.max_build_disk);
    let mut class = |name: &str, given: Option<&str>| match given {
        Some(text) if removes_rule(text) => {
            unset.push(name.to_owned());
            String::new()
        }
        given => given.unwrap_or_default().to_owned(),
    };
    let runtime_class = class("runtime_class", limits.runtime_class.as_deref());
    let templates = if_set(v1::TemplateDefaults {
        warm_min: limits.template_warm_min,
        save_memory: limits.template_save_memory,
        runtime_class: class("templates.runtime_class", limits.template_runtime_class.as_deref()),
    });
    let mut thousandths = |name: &str, ratio: Option<Ratio>| match ratio? {
        Ratio::Thousandths(millis) => Some(millis),
        Ratio::Removed => {
            unset.push(name.to_owned());
            None
        }
    };
    let stop_on_expiry = limits.on_expiry.map(|action| action == OnExpiry::Stop);
    let rules = if_set(v1::SandboxRules {
        defaults,
        max,
        runtime_class,
        stop_on_expiry,
        max_build_disk_bytes,
        templates,
        public_traffic: limits.public_traffic,
        cpu_overcommit_millis: thousandths("cpu_overcommit_millis", limits.cpu_overcommit),
        memory_overcommit_millis: thousandths("memory_overcommit_millis", limits.memory_overcommit),
    });
    let default_quota = namespace.is_empty();
    v1::SetQuotaRequest { namespace, limits: Some(totals), unset, rules, default_quota, delete: false }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::test_line::{Cli, Command};

    fn set(flags: &str) -> Option<v1::SetQuotaRequest> {
        let cli = Cli::try_parse_from(format!("sandkeeper quota set {flags}").split_whitespace()).ok()?;
        let Command::Quota(QuotaArgs { command: QuotaCommand::Set { limits, .. } }) = cli.command else {
            return None;
        };
        Some(request(&limits, "team".to_owned()))
    }

    #[test]
    fn a_limit_is_set_removed_or_kept() {
        let request = set("--sandboxes 0 --cpu 1.5 --memory unlimited").unwrap();
        let limits = v1::QuotaLimits { sandboxes: Some(0), cpu_millis: Some(1_500), ..Default::default() };
        assert_eq!((request.limits, request.unset), (Some(limits), vec!["memory_bytes".to_owned()]));
        assert_eq!(request.rules, None);
        for bad in [
            "",
            "--sandboxes many",
            "--memory 64",
            "--storage none",
            "--default",
            "--max-cpu 0",
            "--max-ttl 1.5s",
        ] {
            assert_eq!(set(bad), None, "{bad}");
        }
    }

    #[test]
    fn ratios_and_devices_are_set_or_removed() {
        let request = set("--cpu-overcommit 1.5 --memory-overcommit none --devices 0").unwrap();
        let rules = v1::SandboxRules { cpu_overcommit_millis: Some(1500), ..Default::default() };
        assert_eq!(request.rules, Some(rules));
        assert_eq!(request.limits.unwrap().devices, Some(0));
        assert_eq!(request.unset, ["memory_overcommit_millis"]);
        let request = set("--cpu-overcommit none --memory-overcommit 4 --devices unlimited").unwrap();
        assert_eq!(request.rules.unwrap().memory_overcommit_millis, Some(4000));
        assert_eq!(request.unset, ["devices", "cpu_overcommit_millis"]);
        for bad in ["--cpu-overcommit 0.5", "--memory-overcommit unlimited", "--devices none"] {
            assert_eq!(set(bad), None, "{bad}");
        }
    }
}
