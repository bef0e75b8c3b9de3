//! Decodes sandbox requests other than create.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{check_grace, check_update};
use sandkeeper_statemachine::{
    Actor, CallerId, Command, EgressChange, EnvChange, Fork, ImageChange, NewTtl, Rejection, Request,
    Resources, SandboxRef, SandboxUpdate, StartMode, Timestamp, TtlMode,
};

use super::create::{self, DEFAULT_CAPACITY_TIMEOUT_NANOS, failure_policy, recovery_timeout};
use super::target::{sandbox_ref, target};
use super::{options, phases};
use crate::services::convert::durations;
use crate::services::convert::egress::{allow, deny, headers};
use crate::services::convert::{Fields, Retention, invalid};

/// Decodes an update.
///
/// # Errors
/// Every violation.
pub(crate) fn update(
    wire: v1::UpdateSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    fields.size(&wire);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let mut update = SandboxUpdate::default();
    let paths = wire.update_mask.unwrap_or_default().paths;
    let known = "ttl, expire_time, labels, failure_policy, recovery_timeout_seconds, envs, secret_envs, on_expiry, egress, \
                 egress_deny, egress_headers, resources, image, keep_files";
    fields.require(
        !paths.is_empty(),
        "update_mask",
        format!("must list the fields to change: any of {known}"),
    );
    let mut labels = Some(wire.labels.into());
    let is_masked = |field: &str| paths.iter().any(|path| path == field);
    let mut env_change = EnvChange::default();
    if is_masked("secret_envs") {
        env_change.secrets = create::sealed(&mut fields, wire.secret_envs);
    }
    if is_masked("envs") {
        env_change.set = wire.envs.into();
        env_change.unset = wire.unset_envs.into_iter().map(Into::into).collect();
    }
    let mut envs = Some(Box::new(env_change));
    let new_options = wire.options.unwrap_or_default();
    if ["egress", "egress_deny", "egress_headers"].into_iter().any(is_masked) {
        update.egress = Some(Box::new(EgressChange {
            allow: is_masked("egress").then(|| allow(&mut fields, wire.egress.as_ref())),
            deny: is_masked("egress_deny").then(|| deny(&mut fields, &new_options.egress_deny)),
            headers: is_masked("egress_headers").then(|| headers(&mut fields, &new_options.egress_headers)),
        }));
    }
    for path in &paths {
        match path.as_str() {
            "egress" | "egress_deny" | "egress_headers" => {}
            "expire_time" => update.expire_time = Some(new_expire_time(&mut fields, wire.expire_time)),
            "ttl" => update.ttl = new_ttl(&mut fields, &wire.ttl.unwrap_or_default(), wire.ttl_mode),
            // A repeated path has no further effect.
            "labels" => update.labels = labels.take().or(update.labels),
            "envs" | "secret_envs" => update.envs = envs.take().or(update.envs),
            "on_expiry" => {
                update.on_expiry = Some(options::expiry_policy(&mut fields, &new_options, None));
            }
            "resources" => {
                update.resources = Some(new_resources(&mut fields, wire.resources.unwrap_or_default()))
            }
            "image" => {
                update.image = Some(Box::new(ImageChange::new(wire.image.clone(), wire.discard_files)))
            }
            "keep_files" => {
                fields.require(
                    new_options.keep_files,
                    "options.keep_files",
                    "cannot be removed; reset the sandbox to erase its files",
                );
                update.keep_files = Some(());
            }
            "failure_policy" => {
                update.failure_policy = Some(failure_policy(&mut fields, wire.failure_policy));
            }
            "recovery_timeout_seconds" => {
                update.recovery_timeout_seconds = Some(recovery_timeout(wire.recovery_timeout_seconds));
            }
            other => fields.refuse(
                "update_mask",
                format!("{other:?} cannot be changed; the mutable fields are {known}"),
            ),
        }
    }
    fields.check(check_update(&update));
    finish(fields, actor, caller, target.map(|target| Command::UpdateSandbox { target, update }))
}

fn new_resources(fields: &mut Fields, wire: v1::Resources) -> Resources {
    fields.require(wire != v1::Resources::default(), "resources", "must set cpu_millis or memory_bytes");
    let mut amount = |field, amount: Option<i64>| {
        fields.require(amount.is_none_or(|amount| amount > 0), field, "must be more than 0");
        amount.map_or(0, i64::unsigned_abs)
    };
    Resources {
        cpu_millis: amount("resources.cpu_millis", wire.cpu_millis),
        memory_bytes: amount("resources.memory_bytes", wire.memory_bytes),
    }
}

fn new_ttl(fields: &mut Fields, ttl: &prost_types::Duration, mode: i32) -> Option<NewTtl> {
    let mode = match fields.enum_value("ttl_mode", mode)? {
        v1::TtlMode::Unspecified => TtlMode::Exact,
        v1::TtlMode::Capped => TtlMode::Capped,
        v1::TtlMode::Extend => TtlMode::Extend,
    };
    Some(NewTtl::new(durations::positive(fields, "ttl", ttl)?, mode))
}

fn new_expire_time(fields: &mut Fields, time: i64) -> Option<Timestamp> {
    fields.require(time >= 0, "expire_time", "must be in the future, or 0 for no expiry");
    (time != 0).then_some(Timestamp(time))
}

/// Decodes a reset.
///
/// # Errors
/// Every violation.
pub(crate) fn reset(
    wire: &v1::ResetSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    finish(fields, actor, caller, target.map(Command::ResetSandbox))
}

/// Decodes a terminate.
///
/// # Errors
/// Every violation.
pub(crate) fn terminate(
    wire: &v1::TerminateSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let grace = grace(&mut fields, wire.termination_grace);
    let terminate = |target| {
        if wire.only_without_volumes {
            Command::TerminateWithoutVolumes { target, grace }
        } else {
            Command::TerminateSandbox { target, grace }
        }
    };
    finish(fields, actor, caller, target.map(terminate))
}

fn grace(fields: &mut Fields, wire: Option<prost_types::Duration>) -> Option<i64> {
    let grace = wire.and_then(|grace| durations::non_negative(fields, "termination_grace", &grace));
    fields.check(check_grace(grace));
    grace
}

/// Decodes a stop.
pub(crate) fn stop(
    wire: &v1::StopSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let grace = grace(&mut fields, wire.termination_grace);
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let stop = target.map(|target| {
        if wire.keep_files {
            Command::StopKeepingFiles { target, grace }
        } else {
            Command::StopSandbox { target, grace }
        }
    });
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    finish(fields, actor, caller, stop)
}

/// Decodes a start.
pub(crate) fn start(
    wire: &v1::StartSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let start = target.map(|target| Command::StartSandbox {
        target,
        mode: wire.cold.then_some(StartMode::Cold),
        wait: wire.wait_for_capacity,
        queue: create::queue_timeout(&mut fields, wire.queue_timeout, wire.wait_for_capacity),
    });
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    finish(fields, actor, caller, start)
}

/// Decodes a suspend.
pub(crate) fn suspend(
    wire: &v1::SuspendSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    finish(fields, actor, caller, target.map(Command::SuspendSandbox))
}

/// Decodes a resume.
pub(crate) fn resume(
    wire: &v1::ResumeSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let target = target(&mut fields, wire.r#ref.as_ref(), wire.expected_revision);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let queue = create::queue_timeout(&mut fields, wire.queue_timeout, wire.wait_for_capacity);
    let resume = target.map(|target| {
        if wire.wait_for_capacity || queue.is_some() {
            Command::StartSandbox {
                target,
                mode: Some(StartMode::Resume),
                wait: wire.wait_for_capacity,
                queue,
            }
        } else {
            Command::ResumeSandbox(target)
        }
    });
    finish(fields, actor, caller, resume)
}

/// Decodes a fork.
pub(crate) fn fork(
    wire: &v1::ForkSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    fields.size(wire);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let target = target(&mut fields, wire.r#ref.as_ref(), 0);
    let fork = Box::new(Fork {
        name: fields.label("name", &wire.name),
        request_id: caller.id.clone(),
        memory: None,
        files_only: wire.files_only.then_some(()),
        image: None,
        stopped: wire.stopped.then_some(()),
        envs: (!wire.envs.is_empty()).then(|| wire.envs.clone().into()),
        ttl: wire.ttl.and_then(|ttl| durations::positive(&mut fields, "ttl", &ttl)),
        wait: wire.wait_for_capacity.then_some(DEFAULT_CAPACITY_TIMEOUT_NANOS),
        queue: create::queue_timeout(&mut fields, wire.queue_timeout, wire.wait_for_capacity),
    });
    finish(fields, actor, caller, target.map(|target| Command::ForkSandbox { target, fork }))
}

fn finish(
    fields: Fields,
    actor: Actor,
    id: CallerId,
    command: Option<Command>,
) -> Result<Request, Rejection> {
    fields.done()?;
    // A missing target was already recorded as a violation.
    let command = command.ok_or_else(|| invalid("ref", "must name a sandbox"))?;
    Ok(Request { actor, id: Some(id), command })
}

/// A decoded `WaitSandboxRequest`.
pub(crate) struct Wait {
    pub sandbox: SandboxRef,
    pub phases: Vec<v1::Phase>,
}

/// Decodes a wait.
///
/// # Errors
/// Every violation.
pub(crate) fn wait(wire: &v1::WaitSandboxRequest) -> Result<Wait, Rejection> {
    let mut fields = Fields::default();
    let wanted = sandbox_ref(&mut fields, wire.r#ref.as_ref());
    let phases = phases(&mut fields, &wire.phases);
    fields.require(!wire.phases.is_empty(), "phases", "must name at least one phase");
    fields.done()?;
    let wanted = wanted.ok_or_else(|| invalid("ref", "must name a sandbox"))?;
    Ok(Wait { sandbox: wanted, phases })
}
