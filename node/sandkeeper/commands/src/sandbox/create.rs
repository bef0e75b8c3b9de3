//! `sandkeeper create`.

use std::path::PathBuf;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::lifetime::home_deletion_time;
use sandkeeper_client::v1;

use super::{create_batch, create_stream, fit};
use crate::spec::egress::EgressArgs;
use crate::spec::lifecycle::LifecycleArgs;
use crate::spec::mounts::{MountArgs, create_when_released};
use crate::spec::secret_env::SecretArgs;
use crate::spec::{Mode, STRONG_DEADLINE, SpecArgs, given, origin, request};
use crate::target;
use crate::volume::transfers;

/// Create one or more sandboxes
///
/// A FAST create (the default) returns once the sandbox is durably assigned to an agent. A STRONG create returns once
/// the sandbox is running, or has failed and been rolled back.
///
/// To create many sandboxes, describe them in a file. Its keys are the names of these flags, or the fields of the API's
/// CreateSandbox request. The JSON or YAML output of `get` and `list` is also accepted. --batch creates all sandboxes
/// or none, atomically. --stream creates them independently, as fast as the cluster allows, and exits with 1 if any is
/// refused.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper create web -- sh -c 'echo hello; sleep 600'\n  \
    sandkeeper create api --image registry/api:1 --port 8080 --cpu 500m --memory 64MiB -e LEVEL=debug\n  \
    sandkeeper create job --mode strong --ttl 10m --label team=a --request-id job-17 -- /srv/judge 17\n  \
    sandkeeper create site --image registry/site:1 --port 80:8080 --ready-http 8080/healthz --start-timeout 1m\n  \
    sandkeeper create session-17 --template python --ttl 1h --idle-timeout 10m\n  \
    sandkeeper create dev --home --volume data:/data:ro -- :pause\n  \
    sandkeeper create bot --secret-env API_KEY --secret-env-file bot.env -- /srv/bot\n  \
    sandkeeper create coder --image python:3 --egress-allow pypi.org,files.pythonhosted.org -- :pause\n  \
    sandkeeper create trainer --image pytorch/pytorch --gpus 2 -- :pause\n  \
    sandkeeper create late --wait-for-capacity --capacity-timeout 10m -- sleep 60\n  \
    sandkeeper create --batch fleet.yaml --request-id release-17\n  \
    printf '{\"name\": \"job-%d\", \"command\": [\"/srv/judge\"]}\\n' 1 2 3 | sandkeeper create --stream -")]
pub struct CreateArgs {
    /// Sandbox name, unique among the live sandboxes in the namespace: up to 63 characters from a-z, 0-9 and -
    #[arg(
        required_unless_present_any = ["batch", "stream"],
        conflicts_with = "many",
        default_value = "",
        hide_default_value = true
    )]
    name: String,
    /// When the command returns [default: fast, or strong with --template]
    #[arg(long, value_enum, conflicts_with = "many")]
    mode: Option<Mode>,
    #[command(flatten)]
    spec: SpecArgs,
    // Not inside `SpecArgs`: clap leaves a struct's group empty if another struct is flattened into it.
    #[command(flatten)]
    life: LifecycleArgs,
    #[command(flatten)]
    egress: EgressArgs,
    #[command(flatten)]
    mounts: MountArgs,
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    many: ManyArgs,
    /// Do not wait for capacity if the pool has agents, and none of them could run the sandbox even when empty
    #[arg(long, conflicts_with = "stream")]
    require_fit: bool,
    /// Idempotency key: repeating a request with the same ID returns the same sandbox [default: generated]
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    request_id: String,
}

/// The flags that create sandboxes from a file.
#[derive(Args, Debug)]
#[group(id = "many", multiple = false, conflicts_with_all = ["one", "life", "egress", "mounts", "secrets"])]
struct ManyArgs {
    /// Create all sandboxes in FILE, or none. FILE is YAML (a list, or several documents) or JSON (a list, or
    /// consecutive objects); - reads standard input
    #[arg(long, value_name = "FILE")]
    batch: Option<PathBuf>,
    /// Create the sandboxes in FILE one at a time, as they are read. Each line is a JSON object; - reads standard
    /// input
    #[arg(long, value_name = "FILE", conflicts_with = "request_id")]
    stream: Option<PathBuf>,
}

/// Creates the sandbox and prints it.
pub async fn run(args: CreateArgs, context: &Context) -> Result<(), CliError> {
    let CreateArgs { name, mode, spec, life, egress, mounts, secrets, many, require_fit, request_id } = args;
    match many {
        ManyArgs { batch: Some(file), .. } => {
            return create_batch::run(&file, request_id, require_fit, context).await;
        }
        ManyArgs { stream: Some(file), .. } => return create_stream::run(&file, context).await,
        ManyArgs { batch: None, stream: None } => {}
    }
    let mode = match (mode, spec.has_template()) {
        (Some(Mode::Fast), true) => {
            return Err(CliError::Usage(
                "a create from a template is always strong; remove --mode".to_owned(),
            ));
        }
        (_, true) => Mode::Strong,
        (mode, false) => mode.unwrap_or_default(),
    };
    let client = match mode {
        Mode::Fast => context.client.clone(),
        Mode::Strong => context.client_with_deadline(STRONG_DEADLINE + spec.capacity_wait()),
    };
    let mut request =
        request(name, mode, given(spec, life, &egress, mounts)?, request_id, context.namespace());
    request.secret_envs = secrets.read().await?;
    let chose_expiry = request.expiry.is_some();
    let doing = format!("creating {}", request.name);
    let named =
        v1::SandboxRef { namespace: context.namespace(), name: request.name.clone(), ..Default::default() };
    let at_once = require_fit.then(|| fit::without_wait(&request));
    let create = Box::pin(fit::send(&client, request.resources, at_once, request, |request| {
        create_when_released(&client, request)
    }));
    let response = transfers::of_sandbox(&doing, &context.client, &named, create).await?;
    if response.duplicate {
        note("This request ID was already processed; showing the original response.");
    }
    if let Some(sandbox) = response.sandbox.as_ref().filter(|sandbox| !sandbox.template.is_empty()) {
        note(origin(sandbox));
    }
    if let Some(time) = response.sandbox.as_ref().filter(|_| !chose_expiry).and_then(home_deletion_time) {
        note(format!(
            "warning: the sandbox and its home will be deleted at {}, because its quota or template sets a lifetime",
            sandkeeper_cli_base::human::moment(time)
        ));
    }
    context.output.response(&response, |response| target::row_or_none(response.sandbox.as_ref()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::test_line::{Cli, Command};

    fn parsed(line: &[&str]) -> v1::CreateSandboxRequest {
        let cli = Cli::try_parse_from([&["sandkeeper", "create"], line].concat()).unwrap();
        let Command::Create(args) = cli.command else { panic!("not a create") };
        let secret_envs = tokio::runtime::Runtime::new().unwrap().block_on(args.secrets.read()).unwrap();
        let plain = request(
            args.name,
            args.mode.unwrap_or_default(),
            given(args.spec, args.life, &args.egress, args.mounts).unwrap(),
            args.request_id,
            "default".into(),
        );
        v1::CreateSandboxRequest { secret_envs, ..plain }
    }

    #[test]
    fn everything_reaches_the_request() {
        let request = parsed(&[
            "web",
            "--image",
            "i:1",
            "--runtime-class",
            "gvisor",
            "--mode",
            "strong",
            "--env",
            "A=1",
            "-e",
            "B=x=y",
            "--port",
            "80",
            "--port",
            "8081:81",
            "--network",
            "bridge",
            "--read-only",
            "--ready-http",
            "80/healthz",
            "--ready-delay",
            "1s",
            "--ready-failures",
            "3",
            "--start-timeout",
            "1m",
            "--grace",
            "0s",
            "--cpu",
            "500m",
            "--memory",
            "64MiB",
            "--ttl",
            "10m",
            "--label",
            "team=a",
            "--pool",
            "gpu",
            "--agent-label",
            "zone=b",
            "--failure-policy",
            "auto-recreate",
            "--recovery-timeout",
            "5s",
            "--wait-for-capacity",
            "--capacity-timeout",
            "1500ms",
            "--request-id",
            "r1",
            "--",
            "sh",
            "-c",
            "sleep 600",
        ]);
        insta::assert_debug_snapshot!(request);
    }

    #[test]
    fn every_flag_is_a_key_of_a_sandbox_file_with_the_same_meaning() {
        let common = "image=i:1 runtime-class=gvisor env=A=b=c cpu=0.5 memory=512Mi ttl=10m label=a=1.10 pool=gpu \
            agent-label=zone=b working-dir=/srv failure-policy=auto-recreate recovery-timeout=2m wait-for-capacity \
            capacity-timeout=1500ms mode=strong port=8081:81 network=bridge read-only ready-delay=1s ready-period=2s \
            ready-timeout=3s ready-failures=4 start-timeout=1h grace=0s volume=data:/data:ro home home-size=1GiB \
            home-from=base secret-env=S=t disk=2GB request-id=r1 namespace=default template=shared/t no-init allow-setuid \
            idle-timeout=5m idle-action=stop on-expiry=suspend paused-retention=1h resume-ttl=2m auto-resume \
            public-port=81 preview-host=localhost preview-origin=https://app.example.com egress-deny=A.test,10.0.0.1 egress-intercept \
            egress-header=a.test=Accept:a,${secret:B} always-pull no-activity keep-files nesting show-limits save-memory idle-cpu=0.1 \
            mount-image=data:1:/mnt mount-host=data/sub:/work:ro device=example.com/fpga=2 gpus=1";
        let mut covered = vec!["batch", "stream", "secret-env-file", "env-from", "require-fit"];
        for probe in [
            "ready-tcp=80 no-egress",
            "ready-http=80/healthz egress-allow=10.0.0.1,a.test:22",
            "ready-command=true",
        ] {
            let mut line = vec!["web".to_owned()];
            let mut file = vec!["name: web".to_owned()];
            for flag in common.split(' ').chain(probe.split(' ')) {
                let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
                line.push(format!("--{flag}"));
                file.push(format!("{key}: {value}"));
                covered.push(key);
            }
            let from_flags = parsed(&line.iter().map(String::as_str).collect::<Vec<_>>());
            assert_eq!(crate::input::batch(&file.join("\n")).unwrap()[0].create, from_flags);
        }
        let command = CreateArgs::augment_args(clap::Command::new("create"));
        for flag in command.get_arguments().filter_map(clap::Arg::get_long) {
            assert!(
                covered.contains(&flag),
                "add --{flag} to this test, and to input/keys.rs if it is not a field"
            );
        }
    }

    #[test]
    fn single_and_bulk_create_are_mutually_exclusive() {
        let create = |line: &[&str]| Cli::try_parse_from([&["sandkeeper", "create"], line].concat());
        for good in [&["web"][..], &["--batch", "f", "--request-id", "r1"], &["--stream", "-"]] {
            assert!(create(good).is_ok(), "{good:?}");
        }
        let both: [&[&str]; 12] = [
            &[],
            &["web", "--batch", "f"],
            &["--batch", "f", "--image", "i"],
            &["--batch", "f", "--home"],
            &["--batch", "f", "--egress-deny", "a.test"],
            &["--stream", "f", "--volume", "data:/data"],
            &["--batch", "f", "--runtime-class", "gvisor"],
            &["web", "--runtime-class", ""],
            &["--stream", "f", "--", "sleep"],
            &["--stream", "f", "--mode", "strong"],
            &["--batch", "f", "--stream", "f"],
            &["--stream", "f", "--request-id", "r1"],
        ];
        for wrong in both {
            assert!(create(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn volume_flags_reach_the_request() {
        let owned = |size_bytes, from: &str| Some(v1::OwnedVolume { size_bytes, from_snapshot: from.into() });
        assert_eq!(parsed(&["web"]).home, None);
        assert_eq!(parsed(&["web", "--home"]).home, owned(0, ""));
        assert_eq!(parsed(&["web", "--home-size", "1GiB"]).home, owned(1 << 30, ""));
        assert_eq!(parsed(&["web", "--home-from", "base"]).home, owned(0, "base"));
        let request = parsed(&["web", "--disk", "2GiB", "--volume", "a:/a", "--volume", "b:/b:ro"]);
        assert_eq!((request.home, request.disk), (None, owned(2 << 30, "")));
        assert_eq!(request.volumes.iter().map(|mount| mount.read_only).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn gpus_are_added_to_the_other_devices() {
        let request = parsed(&["web", "--gpus", "2", "--device", "a.test/fpga", "--device", "b.test/nic=3"]);
        assert_eq!(request.options.unwrap().devices, ["a.test/fpga", "b.test/nic=3", "gpu=2"]);
    }

    #[test]
    fn only_the_name_is_required() {
        let request = parsed(&["web"]);
        assert_eq!((request.mode(), request.failure_policy()), (v1::Mode::Fast, v1::FailurePolicy::Manual));
        assert!(request.command.is_empty() && request.expiry.is_none() && request.capacity_timeout.is_none());
    }

    #[test]
    fn a_create_from_a_template_sets_only_what_is_given() {
        let expected = v1::CreateSandboxRequest {
            namespace: "default".into(),
            name: "web".into(),
            template: "t".into(),
            mode: v1::Mode::Strong.into(),
            ..Default::default()
        };
        assert_eq!(parsed(&["web", "--template", "t"]), expected);
        let shared = v1::CreateSandboxRequest { template_namespace: "shared".into(), ..expected };
        assert_eq!(parsed(&["web", "--template", "shared/t"]), shared);
    }

    #[test]
    fn egress_is_never_left_open_by_mistake() {
        let file = |keys: &str| crate::input::batch(keys).map(|mut entries| entries.remove(0).create.egress);
        let allow = vec!["10.0.0.0/8".to_owned(), "192.0.2.1/32".to_owned()];
        assert_eq!(file("egress-allow: [10.0.0.0/8, 192.0.2.1]").unwrap(), Some(v1::Egress { allow }));
        assert_eq!(file("no-egress: true").unwrap(), Some(v1::Egress::default()));
        assert_eq!(file("no-egress: false").unwrap(), None);
        for wrong in ["egress-allow:", "egress-allow: '*.com'", "no-egress: true\negress-allow: 10.0.0.0/8"] {
            assert!(file(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_invalid_header_in_a_file_is_not_quoted() {
        for keys in [
            "egress-header: 'a.test=Host: hunter2'",
            "options: {egress_headers: hunter2}",
            "egress-header: 'a.test=A: ***'",
        ] {
            let error = crate::input::batch(keys).unwrap_err().to_string();
            assert!(error.contains("header") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn flags_after_the_dashes_belong_to_the_workload() {
        assert_eq!(parsed(&["web", "--", "ls", "--image", "-n"]).command, ["ls", "--image", "-n"]);
    }
}
