//! `sandkeeper get`.

use std::mem::take;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use crate::target::Target;
use crate::volume::transfers;

/// Show a sandbox's details
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper get web\n  sandkeeper get --id e4b85f2f7d8fb1918a47168a87c62761 -o json\n  \
    sandkeeper get web -o json | jq -r .sandbox.endpoints[0]"
)]
pub struct GetArgs {
    #[command(flatten)]
    target: Target,
}

/// Reads and prints the sandbox.
pub async fn run(args: &GetArgs, context: &Context) -> Result<(), CliError> {
    let response = context.client.get(args.target.resolve(context).await?, context.read()).await?;
    let sandbox = response.sandbox.clone().unwrap_or_default();
    let mut volumes = Vec::new();
    if context.output.is_table() {
        for volume in transfers::refs(&sandbox, |_| true) {
            // The volume may have been deleted with its sandbox meanwhile. Its mount is shown regardless.
            volumes.extend(
                context.client.get_volume(volume, context.read()).await.ok().and_then(|found| found.volume),
            );
        }
    }
    context.output.response(&response, |_| details(&sandbox, &volumes))
}

/// The fields of a sandbox that are set, one per line.
fn details(sandbox: &v1::Sandbox, volumes: &[v1::Volume]) -> String {
    let now = unix_time::now_nanos();
    let moment = |nanos: i64| match nanos {
        0 => String::new(),
        nanos => human::moment_and_age(nanos, now),
    };
    let deadline = |nanos: i64, unset: &str| match nanos {
        0 => unset.to_owned(),
        nanos => format!("{} ({})", human::moment(nanos), human::until(nanos, now)),
    };
    let origin = match (sandbox.template.as_str(), sandbox.warm, sandbox.claimed) {
        ("", ..) => String::new(),
        (template, ..) if sandbox.golden => {
            format!("{template} (golden instance; the others start from its memory)")
        }
        (template, true, _) => format!("{template} (warm instance, not claimed)"),
        (template, _, true) => format!("{template} (claimed warm)"),
        (template, ..) => format!("{template} (started cold)"),
    };
    let mut rows = vec![
        ("name", sandbox.name.clone()),
        ("namespace", sandbox.namespace.clone()),
        ("sandbox id", sandbox.sandbox_id.clone()),
        ("owner", human::owner_in_full(sandbox.owner.as_ref())),
        ("phase", human::phase(sandbox)),
        ("suspension", suspension(sandbox).to_owned()),
        ("saved on machine", sandbox.saved_on_machine.clone()),
        ("kept files", if sandbox.has_kept_files { "yes" } else { "" }.to_owned()),
        ("reason", sandbox.reason.clone()),
        ("exit code", sandbox.exit_code.map_or_else(String::new, |code| code.to_string())),
        ("agent", sandbox.agent_id.clone()),
        ("generation", sandbox.generation.to_string()),
        (
            "restarts",
            if sandbox.restart_count == 0 { String::new() } else { sandbox.restart_count.to_string() },
        ),
        ("reservation", sandbox.reservation.map_or_else(String::new, human::resources)),
        ("assigned devices", sandbox.assigned_devices.join(", ")),
        ("endpoints", sandbox.endpoints.join(", ")),
        ("template", origin),
    ];
    rows.extend(specification(sandbox, volumes));
    rows.extend([
        ("created", moment(sandbox.create_timestamp)),
        ("running since", moment(sandbox.running_timestamp)),
        ("expires", deadline(sandbox.expire_time, "never")),
        ("stops", deadline(sandbox.stop_time, "")),
        ("lifetime ends", deadline(sandbox.lifetime_end, "")),
        ("revision", sandbox.revision.to_string()),
        ("request id", sandbox.request_id.clone()),
    ]);
    fields_that_are_set(rows)
}

/// The rows that have a value, as a list.
pub(crate) fn fields_that_are_set(rows: Vec<(&'static str, String)>) -> String {
    output::fields(rows.into_iter().filter(|(_, value)| !value.is_empty() && value != human::NONE))
}

/// The rows of a sandbox's specification.
pub(crate) fn specification(sandbox: &v1::Sandbox, volumes: &[v1::Volume]) -> Vec<(&'static str, String)> {
    let resources = sandbox.resources.unwrap_or_default();
    let published = |port: &i32| match sandbox.host_ports.get(port) {
        Some(host_port) if host_port != port => format!("{port} (host {host_port})"),
        _ => port.to_string(),
    };
    let ports: Vec<_> = sandbox.exposed_ports.iter().map(published).collect();
    let time = |time: Option<prost_types::Duration>| {
        time.and_then(|time| Duration::try_from(time).ok()).map_or_else(String::new, human::duration)
    };
    let enumerated = |name: &str, prefix: &str| name.trim_start_matches(prefix).replace("UNSPECIFIED", "");
    let amount = |value: Option<i64>, show: fn(u64) -> String| {
        value.and_then(|value| u64::try_from(value).ok()).map_or_else(String::new, show)
    };
    let idle = |idle: v1::IdlePolicy| {
        let action = if idle.action() == v1::IdleAction::Stop { "stop" } else { "suspend" };
        format!("{action} after {}", time(idle.timeout))
    };
    // The egress options and the devices have rows of their own.
    let mut options = sandbox.options.as_deref().cloned().unwrap_or_default();
    let deny = take(&mut options.egress_deny);
    let headers = take(&mut options.egress_headers);
    let intercepts = take(&mut options.egress_intercept);
    let devices = take(&mut options.devices);
    vec![
        ("image", sandbox.image.clone()),
        ("image digest", sandbox.image_digest.clone()),
        ("runtime class", sandbox.runtime_class.clone()),
        ("command", command(&sandbox.command, &sandbox.args)),
        ("env", environment(sandbox)),
        ("secret env", sandbox.secret_env_names.join(", ")),
        ("working dir", sandbox.working_dir.clone()),
        ("network", network(sandbox.network()).to_owned()),
        ("ports", ports.join(", ")),
        ("egress", sandbox.egress.as_ref().map_or_else(String::new, egress)),
        ("egress denied", deny.join(", ")),
        ("egress headers", headers.join("\n")),
        ("egress intercept", if intercepts { "enabled".to_owned() } else { String::new() }),
        ("ready when", sandbox.readiness.as_ref().map_or_else(String::new, readiness)),
        ("start timeout", time(sandbox.start_timeout)),
        ("grace", time(sandbox.termination_grace)),
        ("when idle", sandbox.idle.map_or_else(String::new, idle)),
        ("init", if sandbox.no_init { "none (the command is process 1)".to_owned() } else { String::new() }),
        ("setuid", if sandbox.allow_setuid { "allowed".to_owned() } else { String::new() }),
        ("options", sandkeeper_cli_base::json::set_fields(&options)),
        ("root", if sandbox.read_only_root { "read-only".to_owned() } else { String::new() }),
        ("volumes", sandbox.volumes.iter().map(|one| mount(one, volumes)).collect::<Vec<_>>().join("\n")),
        ("cpu", amount(resources.cpu_millis, human::cpu)),
        ("memory", amount(resources.memory_bytes, human::bytes)),
        ("devices", devices.join(", ")),
        ("pool", sandbox.pool_ref.clone()),
        ("labels", human::pairs(&sandbox.labels)),
        ("agent labels", human::pairs(&sandbox.agent_selector)),
        ("mode", enumerated(sandbox.mode().as_str_name(), "MODE_")),
        ("failure policy", enumerated(sandbox.failure_policy().as_str_name(), "FAILURE_POLICY_")),
    ]
}

fn egress(egress: &v1::Egress) -> String {
    if egress.allow.is_empty() { "none".to_owned() } else { format!("only to {}", egress.allow.join(", ")) }
}

fn suspension(sandbox: &v1::Sandbox) -> &'static str {
    match sandbox.suspension() {
        v1::Suspension::Unspecified => "",
        v1::Suspension::Frozen => "frozen on its agent; it keeps its memory and its allocation",
        v1::Suspension::Saving => "paused while its agent saves its memory",
        v1::Suspension::Saved => "its memory is saved with its volumes; it has no allocation",
    }
}

fn environment(sandbox: &v1::Sandbox) -> String {
    if sandbox.envs_redacted {
        let names: Vec<_> = sandbox.envs.keys().map(String::as_str).collect();
        return format!("{} (values are hidden from viewers)", names.join(", "));
    }
    human::pairs(&sandbox.envs)
}

/// `data at /data (read-only, 20MiB of 5GiB used, pinned to agent-1)`
fn mount(mount: &v1::VolumeMount, volumes: &[v1::Volume]) -> String {
    let place = match mount.path.as_str() {
        _ if mount.kind() == v1::VolumeKind::Machine => "for the saved memory".to_owned(),
        "" => "as the writable layer".to_owned(),
        path => format!("at {path}"),
    };
    let mut facts = Vec::from_iter(mount.read_only.then(|| "read-only".to_owned()));
    if let Some(volume) = volumes.iter().find(|volume| volume.volume_id == mount.volume_id) {
        facts.push(format!(
            "{} of {} used",
            human::bytes(volume.used_bytes),
            human::bytes(volume.size_bytes)
        ));
        facts.push(if volume.pinned {
            format!("pinned to {}", volume.agent_id)
        } else {
            "not pinned".to_owned()
        });
    }
    let facts = if facts.is_empty() { String::new() } else { format!(" ({})", facts.join(", ")) };
    format!("{} {place}{facts}", mount.volume)
}

fn network(network: v1::NetworkMode) -> &'static str {
    match network {
        v1::NetworkMode::Unspecified => "",
        v1::NetworkMode::None => "none",
        v1::NetworkMode::Host => "host",
        v1::NetworkMode::Bridge => "bridge",
    }
}

fn readiness(probe: &v1::Probe) -> String {
    use v1::probe::Check;
    match &probe.check {
        Some(Check::Command(check)) => format!("{} exits with 0", command(&check.command, &[])),
        Some(Check::Tcp(check)) => format!("port {} accepts a connection", check.port),
        Some(Check::Http(check)) => format!("GET :{}{} returns 200 to 399", check.port, check.path),
        None => String::new(),
    }
}

/// The command as it would be typed.
fn command(command: &[String], args: &[String]) -> String {
    let plain = |word: &str| {
        !word.is_empty() && word.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(&c))
    };
    let quoted =
        |word: &String| if plain(word) { word.clone() } else { format!("'{}'", word.replace('\'', r"'\''")) };
    command.iter().chain(args).map(quoted).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_shows_its_usage_and_its_pin() {
        let data = v1::VolumeMount {
            volume: "data".into(),
            path: "/data".into(),
            read_only: true,
            ..Default::default()
        };
        let volume =
            v1::Volume { size_bytes: 1 << 30, pinned: true, agent_id: "a1".into(), ..Default::default() };
        assert_eq!(mount(&data, &[volume]), "data at /data (read-only, 0B of 1GiB used, pinned to a1)");
        let disk = v1::VolumeMount { volume: "web.disk".into(), ..Default::default() };
        assert_eq!(mount(&disk, &[]), "web.disk as the writable layer");
    }

    #[test]
    fn the_allocation_is_shown_beside_the_request() {
        let options = v1::SandboxOptions { devices: vec!["gpu=2".into()], ..Default::default() };
        let sandbox = v1::Sandbox {
            options: Some(Box::new(options)),
            reservation: Some(v1::Resources { cpu_millis: Some(50), memory_bytes: Some(512 << 20) }),
            assigned_devices: vec!["a.test/gpu=0".into(), "a.test/gpu=1".into()],
            ..Default::default()
        };
        let shown = details(&sandbox, &[]);
        for row in [
            "\nreservation        0.05 CPU, 512MiB\n",
            "\nassigned devices   a.test/gpu=0, a.test/gpu=1\n",
            "\ndevices            gpu=2\n",
        ] {
            assert!(shown.contains(row), "{shown}");
        }
        assert!(!shown.contains("options"), "{shown}");
    }

    #[test]
    fn only_what_is_set_is_shown() {
        let sandbox = v1::Sandbox {
            name: "web".into(),
            namespace: "default".into(),
            sandbox_id: "abc".into(),
            phase: v1::Phase::Failed.into(),
            reason: "it exited".into(),
            exit_code: Some(3),
            generation: 1,
            restart_count: 2,
            runtime_class: "gvisor".into(),
            network: v1::NetworkMode::Bridge.into(),
            exposed_ports: vec![80, 81],
            host_ports: [(80, 20_005)].into(),
            start_timeout: Some(prost_types::Duration { seconds: 90, nanos: 0 }),
            command: vec!["sh".into(), "-c".into(), "echo it's; exit 3".into()],
            resources: Some(v1::Resources { cpu_millis: Some(500), memory_bytes: Some(64 << 20) }),
            mode: v1::Mode::Fast.into(),
            failure_policy: v1::FailurePolicy::Manual.into(),
            revision: 7,
            ..Default::default()
        };
        insta::assert_snapshot!(details(&sandbox, &[]), @r"
        name             web
        namespace        default
        sandbox id       abc
        phase            EXITED(3)
        reason           it exited
        exit code        3
        generation       1
        restarts         2
        runtime class    gvisor
        command          sh -c 'echo it'\''s; exit 3'
        network          bridge
        ports            80 (host 20005), 81
        start timeout    1m30s
        cpu              0.5
        memory           64MiB
        mode             FAST
        failure policy   MANUAL
        expires          never
        revision         7
        ");
    }
}
