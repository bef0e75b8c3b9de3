//! Combines a create with its template.

use crate::command::CreateSandbox;
use crate::event::EnvChange;
use crate::spec::SandboxSpec;
use crate::spec::lifecycle::Lifecycle;
use crate::spec::named_template::FromTemplate;
use crate::spec::network::{Network, NetworkMode};
use crate::spec::options::SandboxOptions;
use crate::spec::shared_spec::SharedSpec;
use crate::values::resources::Resources;
use crate::values::text_map::TextMap;
use crate::volume::{OwnedVolume, VolumeRequests};

/// `base`, which has a template's settings, with everything that `create` sets.
pub(super) fn merged(base: &CreateSandbox, create: &CreateSandbox, from: &FromTemplate) -> CreateSandbox {
    let own = &create.spec.lifecycle;
    let inherited = &base.spec.lifecycle;
    let spec = SandboxSpec {
        name: create.spec.name.clone(),
        template: merged_template(&base.spec.template, &create.spec.template, from).into(),
        mode: base.spec.mode,
        request_id: create.spec.request_id.clone(),
        lifecycle: Lifecycle {
            readiness: own_or(&own.readiness, &inherited.readiness),
            start_timeout: own.start_timeout.or(inherited.start_timeout),
            termination_grace: own.termination_grace.or(inherited.termination_grace),
        },
        read_only_root: create.spec.read_only_root || base.spec.read_only_root,
    };
    let volumes = match (&create.volumes, &base.volumes) {
        (Some(own), Some(inherited)) => Some(Box::new(VolumeRequests {
            mounts: own.mounts.clone(),
            home: merged_volume(own.home.as_ref(), inherited.home.as_ref()),
            disk: merged_volume(own.disk.as_ref(), inherited.disk.as_ref()),
        })),
        (own, inherited) => own_or(own, inherited),
    };
    CreateSandbox {
        spec,
        volumes,
        from_template: None,
        labels: overlaid(&base.labels, &create.labels),
        expiry: create.expiry.or(base.expiry),
        failure_policy: if from.sets_failure_policy { create } else { base }.failure_policy,
        recovery_timeout_seconds: if from.sets_recovery_timeout { create } else { base }
            .recovery_timeout_seconds,
        wait: create.wait,
        queue: create.queue,
    }
}

/// Whether an instance that was started as `base` can become `merged` without a restart. With `other_egress`,
/// it may also get other egress rules, if it happens to be on the bridge network.
pub(super) fn can_take_on(base: &CreateSandbox, merged: &CreateSandbox, other_egress: bool) -> bool {
    let fixed_options = |options: &SandboxOptions| {
        let mut fixed = SandboxOptions { idle: None, on_expiry: None, ..options.clone() };
        if other_egress {
            fixed.egress = None;
            fixed.egress_options = None;
            // Programs read their trusted authorities when they start.
            fixed.edit_egress(|egress| egress.intercept = options.egress_options().intercept);
        }
        fixed.stored()
    };
    let default_mode = other_egress.then_some(NetworkMode::Bridge);
    let fixed = |template: &SharedSpec| SharedSpec {
        envs: TextMap::new(),
        secrets: None,
        isolation: None,
        job: None,
        job_needs: None,
        options: fixed_options(template.options()),
        network: Network { mode: template.network.mode.or(default_mode), ..template.network.clone() },
        ..template.clone()
    };
    // A job's command gets the environment that its sandbox was started with.
    let variables = |template: &SharedSpec| (template.envs.clone(), template.secrets.clone());
    (!merged.spec.template.is_job() || variables(&base.spec.template) == variables(&merged.spec.template))
        && base.volumes == merged.volumes
        && base.spec.lifecycle == merged.spec.lifecycle
        && base.spec.read_only_root == merged.spec.read_only_root
        && fixed(&base.spec.template) == fixed(&merged.spec.template)
}

fn merged_template(base: &SharedSpec, own: &SharedSpec, from: &FromTemplate) -> SharedSpec {
    let variables = EnvChange { secrets: own.secrets.clone(), set: own.envs.clone(), unset: Vec::new() };
    let SharedSpec { envs, secrets, .. } = variables.applied_to(base);
    let mut options = own.options().over(base.options());
    // A job may have to wait in its sandbox for the leader.
    if own.is_job() {
        options.idle = None;
        options.on_expiry = own.options().on_expiry;
        options.keep_files = None;
    }
    let mode = own.network.mode.or(base.network.mode);
    let mode = mode.or(options.controls_egress().then_some(NetworkMode::Bridge));
    // Host ports belong to the exposed ports beside them, and arguments to their command.
    let with_ports = if own.ports.is_empty() { base } else { own };
    SharedSpec {
        image: own_or(&own.image, &base.image),
        command: own_or(&own.command, &base.command),
        args: if own.command.is_empty() { own_or(&own.args, &base.args) } else { own.args.clone() },
        envs,
        working_dir: own_or(&own.working_dir, &base.working_dir),
        ports: with_ports.ports.clone(),
        network: Network { mode, host_ports: with_ports.network.host_ports.clone() },
        resources: Resources {
            cpu_millis: own_or(&own.resources.cpu_millis, &base.resources.cpu_millis),
            memory_bytes: own_or(&own.resources.memory_bytes, &base.resources.memory_bytes),
        },
        pool: if from.sets_pool { own } else { base }.pool.clone(),
        runtime_class: own_or(&own.runtime_class, &base.runtime_class),
        volumes: None,
        isolation: base.isolation,
        secrets,
        options: options.stored(),
        origin: None,
        job: own.job,
        job_needs: own.job_needs,
        cluster_image: base.cluster_image.clone(),
        build: None,
        lifetime_end: None,
        run_limit: None,
        kept_files: None,
        layer: None,
        lost_files: None,
        owner: None,
        agent_selector: overlaid(&base.agent_selector, &own.agent_selector),
    }
}

fn merged_volume(own: Option<&OwnedVolume>, inherited: Option<&OwnedVolume>) -> Option<OwnedVolume> {
    let both = own.zip(inherited).map(|(own, inherited)| OwnedVolume {
        size_bytes: own.size_bytes.or(inherited.size_bytes),
        from: own_or(&own.from, &inherited.from),
    });
    both.or_else(|| own.or(inherited).cloned())
}

/// `own`, unless it is the default.
fn own_or<T: Clone + Default + PartialEq>(own: &T, inherited: &T) -> T {
    if *own == T::default() { inherited } else { own }.clone()
}

/// The pairs of both maps. Those of `own` win.
fn overlaid(base: &TextMap, own: &TextMap) -> TextMap {
    base.iter().filter(|(key, _)| own.get(key).is_none()).chain(own.iter()).collect()
}
