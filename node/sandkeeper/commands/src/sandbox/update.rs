//! `sandkeeper update`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, ValueEnum};
use jiff::Timestamp;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::whole_seconds;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_cli_base::parse;
use sandkeeper_client::v1;
use sandkeeper_vocabulary::labels::{PREVIEW_HOST, PREVIEW_ORIGINS, PUBLIC_PORTS, PUBLIC_TRAFFIC};
use sandkeeper_vocabulary::limits::MAX_DURATION_NANOS;

use super::wait;
use crate::spec::FailurePolicy;
use crate::spec::egress::{CONFIRMATION_DEADLINE, EgressArgs};
use crate::spec::secret_env::SecretArgs;
use crate::target::{ChangeArgs, Target};
use crate::{preview_origins, previews};

/// Change a sandbox's image, size, expiry, labels, ports, failure policy, environment or egress rules
///
/// A running container is resized in place, within its agent's free capacity and not below the memory that it uses. A
/// stopped sandbox gets its new size at its next start.
///
/// A change of the environment restarts a running sandbox as its next generation. The sandbox keeps its volumes, and
/// files outside them are lost. A stopped sandbox gets the new environment at its next start.
///
/// A change of the image does the same. An agent pulls the image first, and a failed pull changes nothing. Kept files,
/// saved memory and a disk belong to the old image, so a sandbox that has them needs --discard-files.
///
/// A change of egress rules restarts nothing. Each egress flag replaces its whole list. The command returns when the
/// agent enforces the rules and has closed the connections that they forbid, and fails if the agent does not confirm
/// that. A header can be added only to a sandbox that was created with --egress-intercept or --egress-header.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper update web --ttl 1h\n  sandkeeper update web --no-expiry\n  \
    sandkeeper update web --env LEVEL=debug --unset-env TRACE --wait\n  \
    sandkeeper update web --image python:3.14 --wait\n  \
    sandkeeper update web --cpu 2 --memory 4GiB\n  \
    sandkeeper update web --label team=b --label tier=1\n  \
    sandkeeper update web --public-port 3000\n  \
    sandkeeper update web --egress-allow 'pypi.org,*.github.com' --unset-egress deny\n  \
    sandkeeper update web --failure-policy auto-recreate --recovery-timeout 30s --expected-revision 17"
)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["ttl", "expire_time", "no_expiry", "labels", "no_labels", "failure_policy", "recovery_timeout", "envs", "unset_envs",
        "secret_envs", "secret_env_files", "public_ports", "no_public_ports", "preview_origins", "no_preview_origins",
        "preview_host", "no_preview_host",
        "no-egress", "egress-allow", "egress-deny", "egress-header", "egress-intercept", "unset_egress", "cpu", "memory", "image"]))]
#[command(group = ArgGroup::new("restart").multiple(true).args(["image", "envs", "unset_envs", "secret_envs", "secret_env_files"]))]
#[command(group = ArgGroup::new("expiry").args(["ttl", "expire_time", "no_expiry"]))]
#[command(mut_arg("egress-intercept", |arg| arg.hide(true)))]
pub struct UpdateArgs {
    #[command(flatten)]
    target: Target,
    /// New image, or the same tag for its newest image; restarts the sandbox if it is running, and keeps its home
    #[arg(long, value_name = "IMAGE", value_parser = NonEmptyStringValueParser::new())]
    image: Option<String>,
    /// With --image: discard kept files, saved memory and all files on the disk
    #[arg(long, requires = "image")]
    discard_files: bool,
    /// New CPU limit, such as 2 or 500m
    #[arg(long, value_name = "CPUS", value_parser = parse::cpu)]
    cpu: Option<u64>,
    /// New memory limit, such as 4GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    memory: Option<u64>,
    /// Expire the sandbox this long from now
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Expire the sandbox at this time, such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    expire_time: Option<Timestamp>,
    /// Remove the expiry, so that the sandbox lives until it is terminated
    #[arg(long)]
    no_expiry: bool,
    /// Replace all labels with these, except the one that names the owner of a box; repeatable
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// With --label: keep the other labels, and with them the public ports
    #[arg(long, requires = "labels")]
    keep_labels: bool,
    /// Remove all labels
    #[arg(long, conflicts_with = "labels")]
    no_labels: bool,
    /// Make the previews of these ports public, and all others private; repeatable
    #[arg(long = "public-port", value_name = "PORT", value_parser = previews::public_port)]
    public_ports: Vec<u16>,
    /// Make all previews private
    #[arg(long, conflicts_with = "public_ports")]
    no_public_ports: bool,
    /// Let pages of these origins, and no others, embed and call the sandbox's previews; repeatable
    #[arg(long = "preview-origin", value_name = "ORIGIN", value_parser = preview_origins::origin)]
    preview_origins: Vec<String>,
    /// Let no other origin embed or call the sandbox's private previews
    #[arg(long, conflicts_with = "preview_origins")]
    no_preview_origins: bool,
    /// Make previews present this host to the sandbox's servers, such as `localhost` for Vite or JupyterLab
    #[arg(long, value_name = "HOST", value_parser = preview_origins::host)]
    preview_host: Option<String>,
    /// Make previews present their own host again
    #[arg(long, conflicts_with = "preview_host")]
    no_preview_host: bool,
    /// What to do when the sandbox fails or its agent is lost
    #[arg(long, value_enum)]
    failure_policy: Option<FailurePolicy>,
    /// With auto-recreate: time to wait before restarting the sandbox
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    recovery_timeout: Option<Duration>,
    /// Set an environment variable, and restart the sandbox if it is running; repeatable
    #[arg(long = "env", short = 'e', value_name = "KEY=VALUE", value_parser = parse::pair)]
    envs: Vec<(String, String)>,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Remove an environment variable or a secret, and restart the sandbox if it is running; repeatable
    #[arg(long = "unset-env", value_name = "KEY")]
    unset_envs: Vec<String>,
    /// With a change of the image or the environment: wait until the restarted sandbox is running
    #[arg(long, requires = "restart")]
    wait: bool,
    #[command(flatten)]
    guard: ChangeArgs,
    #[command(flatten)]
    egress: EgressArgs,
    /// Remove these lists of egress rules, before the other flags apply; comma-separated or repeated
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',', help_heading = "Egress")]
    unset_egress: Vec<EgressList>,
}

/// What `--unset-egress` removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EgressList {
    /// The allow list, so that everything is allowed that is not denied
    Allow,
    /// The deny list
    Deny,
    /// The header rules
    Headers,
    /// All three
    All,
}

impl UpdateArgs {
    fn unsets(&self, list: EgressList) -> bool {
        self.unset_egress.contains(&list) || self.unset_egress.contains(&EgressList::All)
    }

    /// The labels that flags of their own set or remove.
    fn preview_labels(&self) -> Vec<&'static str> {
        let ports = self.no_public_ports || !self.public_ports.is_empty();
        let origins = self.no_preview_origins || !self.preview_origins.is_empty();
        let host = self.no_preview_host || self.preview_host.is_some();
        ports
            .then_some([PUBLIC_PORTS, PUBLIC_TRAFFIC])
            .into_iter()
            .flatten()
            .chain(origins.then_some(PREVIEW_ORIGINS))
            .chain(host.then_some(PREVIEW_HOST))
            .collect()
    }
}

/// Updates and prints the sandbox.
pub async fn run(mut args: UpdateArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let wait = args.wait;
    let secrets = std::mem::take(&mut args.secrets).read().await?;
    let changes_egress = args.egress != EgressArgs::default() || !args.unset_egress.is_empty();
    let sets_secrets = !secrets.is_empty();
    let preview_labels = args.preview_labels();
    let keeps_other_labels =
        args.keep_labels || (!preview_labels.is_empty() && !args.no_labels && args.labels.is_empty());
    let replaces_labels = !args.keep_labels && !args.labels.is_empty();
    let mut request = request(args, secrets, context.namespace())?;
    request.r#ref = Some(target.clone());
    if keeps_other_labels {
        // The API replaces all labels. The revision keeps a concurrent change from being lost.
        let found = context.client.get(target.clone(), v1::ReadOptions::default()).await?;
        let v1::Sandbox { mut labels, revision, .. } = found.sandbox.unwrap_or_default();
        labels.retain(|key, _| !preview_labels.contains(&key.as_str()) && !request.labels.contains_key(key));
        request.labels.extend(labels);
        if request.expected_revision == 0 {
            request.expected_revision = revision;
        }
    }

    let image = request.image.clone();
    let may_restart =
        sets_secrets || !image.is_empty() || !request.envs.is_empty() || !request.unset_envs.is_empty();
    // The earlier state serves only the messages below, so an error is ignored.
    let before = if may_restart || replaces_labels {
        context.client.get(target, v1::ReadOptions::default()).await.ok().and_then(|found| found.sandbox)
    } else {
        None
    };
    let client = if changes_egress {
        context.client_with_deadline(CONFIRMATION_DEADLINE)
    } else {
        context.client.clone()
    };
    let updated = if image.is_empty() {
        client.update(request).await
    } else {
        let client =
            context.chosen_deadline().map_or(client.clone(), |limit| client.with_upload_deadline(limit));
        output::with_progress(&format!("pulling {image}"), Box::pin(client.update(request))).await
    };
    let v1::UpdateSandboxResponse { header, sandbox, warning } = updated?;
    output::warning(&warning);
    if let Some(before) = &before
        && let Some(after) = &sandbox
    {
        if replaces_labels {
            output::warning(&lost_preview_settings(before, after, &preview_labels).unwrap_or_default());
        }
        if !image.is_empty() {
            note(image_effect(before, after));
        } else if may_restart {
            note(effect(before, after, sets_secrets));
        }
    }
    let wait = wait && sandbox.as_ref().is_some_and(is_active);
    wait::print_started(header, sandbox, wait, context).await
}

/// Whether the sandbox is running, or will be without another command.
fn is_active(sandbox: &v1::Sandbox) -> bool {
    matches!(sandbox.phase(), v1::Phase::Pending | v1::Phase::Allocated | v1::Phase::Running)
}

/// A warning if new labels have removed settings of previews, other than the `intended` ones.
fn lost_preview_settings(before: &v1::Sandbox, after: &v1::Sandbox, intended: &[&str]) -> Option<String> {
    let settings = [PUBLIC_PORTS, PUBLIC_TRAFFIC, PREVIEW_ORIGINS, PREVIEW_HOST];
    let lost: Vec<_> = settings
        .into_iter()
        .filter(|key| !intended.contains(key) && !after.labels.contains_key(*key))
        .filter_map(|key| Some(format!("{key}={}", before.labels.get(key)?)))
        .collect();
    (!lost.is_empty()).then(|| {
        format!(
            "--label replaces all labels, so the previews of {} have lost {}; set that again, and use --keep-labels \
             to change single labels",
            after.name,
            lost.join(" and ")
        )
    })
}

/// What a change of the image did to the sandbox.
fn image_effect(before: &v1::Sandbox, after: &v1::Sandbox) -> String {
    let name = &after.name;
    let follows_tag = after.options.as_ref().is_some_and(|options| options.always_pull);
    if before.revision == after.revision && follows_tag {
        format!("{name} already follows that tag, and gets its newest image at its next start.")
    } else if before.revision == after.revision {
        format!("{name} already has that image.")
    } else if is_active(after) {
        format!("Starting {name} with {}; it keeps only its home and named volumes.", after.image)
    } else {
        format!("{name} gets {} at its next start; it keeps only its home and named volumes.", after.image)
    }
}

/// What a change of the environment did to the sandbox.
fn effect(before: &v1::Sandbox, after: &v1::Sandbox, sets_secrets: bool) -> String {
    let name = &after.name;
    // Only the revision shows that a secret has a new value.
    let same_secrets = before.secret_env_names == after.secret_env_names
        && (!sets_secrets || before.revision == after.revision);
    if before.envs == after.envs && same_secrets {
        format!("The environment of {name} is unchanged.")
    } else if is_active(after) && before.phase() != v1::Phase::Pending {
        let files = if super::discards::has_root_on_volume(after) || after.has_kept_files {
            "it keeps its files"
        } else {
            "files outside its volumes are lost"
        };
        format!("Restarting {name} with the new environment; {files}.")
    } else if !before.saved_on_machine.is_empty() {
        format!("{name} gets the new environment at its next start; its saved memory is discarded.")
    } else {
        format!("{name} gets the new environment at its next start.")
    }
}

fn request(
    args: UpdateArgs,
    secret_envs: BTreeMap<String, String>,
    namespace: String,
) -> Result<v1::UpdateSandboxRequest, CliError> {
    if args.egress.intercept {
        let problem = "--egress-intercept cannot be changed, because programs read their trusted authorities when they \
            start; create the sandbox with it";
        return Err(CliError::Usage(problem.to_owned()));
    }
    let v1::EgressRules { egress, deny: egress_deny } = args.egress.rules();
    let options =
        v1::SandboxOptions { egress_deny, egress_headers: args.egress.header_rules(), ..Default::default() };
    let mut paths = Vec::new();
    let mut changes = |path: &str, changed: bool| {
        if changed {
            paths.push(path.to_owned());
        }
    };
    changes("ttl", args.ttl.is_some());
    changes("expire_time", args.expire_time.is_some() || args.no_expiry);
    changes("labels", args.no_labels || !args.labels.is_empty() || !args.preview_labels().is_empty());
    changes("failure_policy", args.failure_policy.is_some());
    changes("recovery_timeout_seconds", args.recovery_timeout.is_some());
    changes("envs", !args.envs.is_empty() || !args.unset_envs.is_empty());
    changes("secret_envs", !secret_envs.is_empty());
    let sets_deny = !options.egress_deny.is_empty() || args.unsets(EgressList::Deny);
    let sets_headers = !options.egress_headers.is_empty() || args.unsets(EgressList::Headers);
    changes("egress", egress.is_some() || args.unsets(EgressList::Allow));
    changes("egress_deny", sets_deny);
    changes("egress_headers", sets_headers);
    let signed = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    let resources = v1::Resources { cpu_millis: args.cpu.map(signed), memory_bytes: args.memory.map(signed) };
    let resources = Some(resources).filter(|resources| *resources != v1::Resources::default());
    changes("resources", resources.is_some());
    changes("image", args.image.is_some());
    let too_late = || CliError::Usage("the expiry time is too far in the future".to_owned());
    // An older cluster is sent a time, and cannot apply its limit for a TTL.
    if args.ttl.is_some_and(|ttl| !matches!(i64::try_from(ttl.as_nanos()), Ok(1..=MAX_DURATION_NANOS))) {
        return Err(CliError::Usage("--ttl must be more than 0 and at most ten years".to_owned()));
    }
    let expire_time = match args.expire_time {
        // In the request, 0 means no expiry.
        Some(time) if time <= Timestamp::UNIX_EPOCH => {
            return Err(CliError::Usage("--expire-time must be in the future".to_owned()));
        }
        Some(time) => i64::try_from(time.as_nanosecond()).map_err(|_| too_late())?,
        None => 0,
    };
    Ok(v1::UpdateSandboxRequest {
        resources,
        image: args.image.unwrap_or_default(),
        discard_files: args.discard_files,
        options: (sets_deny || sets_headers).then_some(options),
        egress,
        request_id: args.guard.request_id,
        r#ref: Some(args.target.to_ref(namespace)),
        expected_revision: args.guard.expected_revision,
        update_mask: Some(prost_types::FieldMask { paths }),
        expire_time,
        ttl: args.ttl.and_then(|ttl| ttl.try_into().ok()),
        ttl_mode: v1::TtlMode::Unspecified.into(),
        labels: previews::add_labels(
            crate::labels::to_set("--label", &args.labels)?,
            &previews::options(args.public_ports, args.preview_origins, args.preview_host),
        )?,
        failure_policy: args.failure_policy.map_or(0, |policy| policy.to_wire().into()),
        recovery_timeout_seconds: whole_seconds("--recovery-timeout", args.recovery_timeout)?,
        envs: args.envs.into_iter().collect(),
        unset_envs: args.unset_envs,
        secret_envs,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::test_line::{Cli, Command};

    fn parsed(line: &[&str]) -> Result<v1::UpdateSandboxRequest, clap::Error> {
        let cli = Cli::try_parse_from([&["sandkeeper", "update", "web"], line].concat())?;
        let Command::Update(args) = cli.command else { panic!("not an update") };
        Ok(request(args, BTreeMap::new(), "default".into()).unwrap())
    }

    #[test]
    fn the_mask_names_what_was_given() {
        let paths = |line: &[&str]| parsed(line).unwrap().update_mask.unwrap().paths;
        assert_eq!(paths(&["--ttl", "1s"]), ["ttl"]);
        assert_eq!(
            paths(&["--no-labels", "--recovery-timeout", "5s"]),
            ["labels", "recovery_timeout_seconds"]
        );
        assert_eq!(paths(&["--failure-policy", "manual"]), ["failure_policy"]);
        assert_eq!(paths(&["--env", "A=1", "--wait"]), ["envs"]);
        assert_eq!(paths(&["--unset-env", "A"]), ["envs"]);
        assert!(parsed(&["--no-labels", "--wait"]).is_err());
    }

    #[test]
    fn each_egress_flag_replaces_only_its_list() {
        let changed = |line: &str| {
            let request = parsed(&line.split(' ').collect::<Vec<_>>()).unwrap();
            (
                request.update_mask.unwrap().paths.join(" "),
                request.egress.map(|egress| egress.allow.join(" ")),
            )
        };
        assert_eq!(changed("--no-egress"), ("egress".into(), Some(String::new())));
        assert_eq!(changed("--unset-egress allow"), ("egress".into(), None));
        assert_eq!(changed("--egress-deny a.test"), ("egress_deny".into(), None));
        assert_eq!(changed("--egress-header a.test=A:b,c"), ("egress_headers".into(), None));
        assert_eq!(
            changed("--unset-egress all --egress-allow a.test,b.test"),
            ("egress egress_deny egress_headers".into(), Some("a.test b.test".into()))
        );
    }

    #[test]
    fn public_ports_are_one_label() {
        let request =
            parsed(&["--public-port", "8080", "--public-port", "80", "--public-port", "80"]).unwrap();
        assert_eq!(request.labels, [(PUBLIC_PORTS.to_owned(), "80,8080".to_owned())].into());
        assert_eq!(parsed(&["--no-public-ports"]).unwrap().update_mask.unwrap().paths, ["labels"]);
        assert!(parsed(&["--public-port", "49983"]).is_err());
    }

    #[test]
    fn only_a_changed_environment_of_a_running_sandbox_reports_a_restart() {
        let sandbox = |phase: v1::Phase, value: &str| v1::Sandbox {
            phase: phase.into(),
            envs: [("A".into(), value.into())].into(),
            ..Default::default()
        };
        let running = sandbox(v1::Phase::Running, "1");
        let stopped = sandbox(v1::Phase::Stopped, "1");
        assert!(effect(&running, &running, false).contains("unchanged"));
        assert!(effect(&running, &sandbox(v1::Phase::Pending, "2"), false).starts_with("Restarting"));
        assert!(effect(&stopped, &sandbox(v1::Phase::Stopped, "2"), false).contains("next start"));
        assert!(
            effect(&stopped, &v1::Sandbox { revision: 9, ..stopped.clone() }, true).contains("next start")
        );
    }

    #[test]
    fn ttl_expire_time_and_no_expiry_set_the_expiry() {
        assert_eq!(parsed(&["--ttl", "1us"]).unwrap().ttl.unwrap().nanos, 1_000);
        assert_eq!(parsed(&["--expire-time", "1970-01-01T00:00:01Z"]).unwrap().expire_time, 1_000_000_000);
        assert_eq!(parsed(&["--no-expiry"]).unwrap().expire_time, 0);
        assert!(parsed(&["--no-expiry", "--ttl", "1s"]).is_err());
    }

    #[test]
    fn expiry_has_the_same_limits_as_in_a_create() {
        for line in [["--ttl", "0s"], ["--ttl", "3651days"], ["--expire-time", "1970-01-01T00:00:00Z"]] {
            let cli = Cli::try_parse_from([&["sandkeeper", "update", "web"], &line[..]].concat()).unwrap();
            let Command::Update(args) = cli.command else { panic!("not an update") };
            assert!(
                matches!(request(args, BTreeMap::new(), "default".into()), Err(CliError::Usage(_))),
                "{line:?}"
            );
        }
        assert_eq!(
            parsed(&["--ttl", "3650days"]).unwrap().ttl.unwrap().seconds,
            MAX_DURATION_NANOS / 1_000_000_000
        );
    }

    #[test]
    fn an_empty_update_is_a_usage_error() {
        assert!(parsed(&[]).is_err());
        assert!(parsed(&["--expected-revision", "7"]).is_err());
    }
}
