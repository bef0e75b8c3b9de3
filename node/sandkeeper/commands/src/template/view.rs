//! Templates as tables.

use std::time::Duration;

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1::{self, create_sandbox_request::Expiry};

use crate::sandbox::get;

/// A table of templates as one namespace names them, or else with their namespaces.
pub fn rows(templates: &[v1::Template], namespace: Option<&str>, now: i64) -> String {
    let header =
        ["NAMESPACE", "NAME", "STATUS", "READY", "MIN", "MAX", "HITS", "MISSES", "AGE", "IMAGE", "SHARED"];
    let is_any_shared = templates.iter().any(|template| template.shared);
    let columns = usize::from(namespace.is_some())..header.len() - usize::from(!is_any_shared);
    let row = |template: &v1::Template| {
        let pool = template.pool.clone().unwrap_or_default();
        let cells = [
            template.namespace.clone(),
            if namespace.is_some_and(|own| own != template.namespace) {
                format!("{}/{}", template.namespace, template.name)
            } else {
                template.name.clone()
            },
            status(&pool).to_owned(),
            format!("{}/{}", pool.ready, pool.target),
            template.warm_min.to_string(),
            template.warm_max.to_string(),
            pool.hits.to_string(),
            pool.misses.to_string(),
            human::age(template.create_timestamp, now),
            human::or_none(template.spec.as_ref().map_or("", |spec| &spec.image)),
            if template.shared { "yes" } else { "no" }.to_owned(),
        ];
        cells[columns.clone()].to_vec()
    };
    output::table(&header[columns.clone()], templates.iter().map(row))
}

fn status(pool: &v1::WarmPoolStatus) -> &'static str {
    if pool.ready >= pool.target {
        if pool.ready == 0 { "COLD" } else { "WARM" }
    } else if pool.problem.is_empty() {
        "FILLING"
    } else {
        "BACKOFF"
    }
}

/// The fields of a template that are set, one per line.
pub fn details(template: &v1::Template, now: i64) -> String {
    let pool = template.pool.clone().unwrap_or_default();
    let spec = template.spec.clone().unwrap_or_default();
    let ttl = match spec.expiry {
        Some(Expiry::Ttl(ttl)) => Duration::try_from(ttl).map_or_else(|_| String::new(), human::duration),
        _ => String::new(),
    };
    let mut rows = vec![
        ("name", template.name.clone()),
        ("namespace", template.namespace.clone()),
        ("shared", if template.shared { "with all namespaces".to_owned() } else { String::new() }),
        ("status", status(&pool).to_owned()),
        ("instances", format!("{} ready, {} starting, {} wanted", pool.ready, pool.starting, pool.target)),
        (
            "memory snapshot",
            if spec.no_memory_snapshot { "disabled".to_owned() } else { pool.memory_snapshot },
        ),
        ("problem", pool.problem),
        ("failures", human::number_or_none(pool.failures.into())),
        ("next try", if pool.retry_time > now { human::until(pool.retry_time, now) } else { String::new() }),
        ("warm min", template.warm_min.to_string()),
        ("warm max", template.warm_max.to_string()),
        ("creates", format!("{} warm, {} cold", pool.hits, pool.misses)),
        ("home", owned_volume(spec.home.as_ref())),
        ("disk", owned_volume(spec.disk.as_ref())),
    ];
    rows.extend(get::specification(&as_sandbox(template, spec), &[]));
    rows.extend([
        ("ttl", ttl),
        ("created", human::moment_and_age(template.create_timestamp, now)),
        ("revision", template.revision.to_string()),
    ]);
    get::fields_that_are_set(rows)
}

fn owned_volume(volume: Option<&v1::OwnedVolume>) -> String {
    let Some(volume) = volume else { return String::new() };
    let size =
        if volume.size_bytes == 0 { "default size".to_owned() } else { human::bytes(volume.size_bytes) };
    match volume.from_snapshot.as_str() {
        "" => size,
        snapshot => format!("{size}, from snapshot {snapshot}"),
    }
}

/// A sandbox with the template's specification, so that both are shown in the same way.
fn as_sandbox(template: &v1::Template, spec: v1::CreateSandboxRequest) -> v1::Sandbox {
    v1::Sandbox {
        owner: None,
        image: spec.image,
        image_digest: template.image_digest.clone(),
        runtime_class: spec.runtime_class,
        command: spec.command,
        args: spec.args,
        envs: spec.envs,
        envs_redacted: template.envs_redacted,
        secret_env_names: template.secret_env_names.clone(),
        working_dir: spec.working_dir,
        network: spec.network,
        exposed_ports: spec.exposed_ports,
        host_ports: spec.host_ports,
        egress: spec.egress,
        readiness: spec.readiness,
        start_timeout: spec.start_timeout,
        termination_grace: spec.termination_grace,
        idle: spec.idle,
        read_only_root: spec.read_only_root,
        no_init: spec.no_init,
        allow_setuid: spec.allow_setuid,
        resources: spec.resources,
        pool_ref: spec.pool_ref,
        labels: spec.labels,
        agent_selector: spec.agent_selector,
        failure_policy: spec.failure_policy,
        options: spec.options,
        sandbox_id: String::new(),
        namespace: String::new(),
        name: String::new(),
        phase: 0,
        agent_id: String::new(),
        generation: 0,
        endpoints: Vec::new(),
        create_timestamp: 0,
        mode: 0,
        expire_time: 0,
        recovery_timeout_seconds: 0,
        revision: 0,
        reason: String::new(),
        exit_code: None,
        running_timestamp: 0,
        request_id: String::new(),
        restart_count: 0,
        volumes: Vec::new(),
        template: String::new(),
        lifetime_end: 0,
        stop_time: 0,
        warm: false,
        claimed: false,
        suspension: 0,
        idle_timed_out: false,
        cause: 0,
        has_kept_files: false,
        saved_on_machine: String::new(),
        golden: false,
        no_memory_snapshot: false,
        provisional: false,
        reservation: None,
        assigned_devices: Vec::new(),
    }
}
