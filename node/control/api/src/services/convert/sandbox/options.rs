//! The optional behaviour of a sandbox: init, setuid, egress, idle policy and expiry policy.

use sandkeeper_control_wire::duration;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    DeviceRequest, EgressChange, ExpiryPolicy, HostMount, IdleAction, IdlePolicy, ImageMount, SandboxOptions,
};
use sandkeeper_vocabulary::nanos::SECOND;

use crate::services::convert::durations::{self, nanos_of};
use crate::services::convert::{Fields, egress};

/// The `resume_ttl` of a request that has no `ttl` either.
const DEFAULT_RESUME_TTL: i64 = 300 * SECOND;

/// Decodes the options of a create.
pub(in crate::services::convert) fn from_create(
    fields: &mut Fields,
    wire: &v1::CreateSandboxRequest,
) -> SandboxOptions {
    let mut options = SandboxOptions::default();
    options.no_init = wire.no_init;
    options.allow_setuid = wire.allow_setuid;
    options.no_memory_snapshot = wire.no_memory_snapshot.then_some(());
    let newer = wire.options.as_deref();
    options.change_egress(&EgressChange {
        allow: Some(egress::allow(fields, wire.egress.as_ref())),
        deny: newer.map(|wire| egress::deny(fields, &wire.egress_deny)),
        headers: newer.map(|wire| egress::headers(fields, &wire.egress_headers)),
    });
    options.edit_egress(|egress| egress.intercept |= newer.is_some_and(|wire| wire.egress_intercept));
    options.always_pull = newer.filter(|wire| wire.always_pull).map(drop);
    options.nesting = newer.filter(|wire| wire.nesting).map(drop);
    options.show_limits = newer.filter(|wire| wire.show_limits).map(drop);
    options.save_memory = newer.filter(|wire| wire.save_memory).map(drop);
    options.no_activity = newer.filter(|wire| wire.no_activity).map(drop);
    options.keep_files = newer.filter(|wire| wire.keep_files).map(drop);
    options.idle_cpu_millis = newer.map(|wire| wire.idle_cpu_millis).filter(|millis| *millis > 0);
    if let Some(wire) = newer {
        options.image_mounts = list(fields, "options.mount_images", &wire.mount_images, ImageMount::parse);
        options.host_mounts = list(fields, "options.mount_hosts", &wire.mount_hosts, HostMount::parse);
        options.devices = list(fields, "options.devices", &wire.devices, str::parse::<DeviceRequest>);
    }
    options.idle = wire.idle.and_then(|idle| idle_policy(fields, idle));
    let ttl = match &wire.expiry {
        Some(v1::create_sandbox_request::Expiry::Ttl(ttl)) => nanos_of(ttl).filter(|ttl| *ttl > 0),
        _ => None,
    };
    options.on_expiry = newer.and_then(|wire| expiry_policy(fields, wire, ttl));
    options
}

/// Decodes an expiry policy. `ttl` is that of the same request.
pub(in crate::services::convert) fn expiry_policy(
    fields: &mut Fields,
    wire: &v1::SandboxOptions,
    ttl: Option<i64>,
) -> Option<ExpiryPolicy> {
    // This does not compile if it omits a field.
    let v1::SandboxOptions {
        on_expiry,
        paused_retention,
        resume_ttl,
        auto_resume,
        egress_deny: _,
        egress_headers: _,
        egress_intercept: _,
        always_pull: _,
        nesting: _,
        show_limits: _,
        save_memory: _,
        idle_cpu_millis: _,
        mount_images: _,
        no_activity: _,
        mount_hosts: _,
        keep_files: _,
        devices: _,
    } = *wire;
    let action = match fields.enum_value("options.on_expiry", on_expiry)? {
        v1::ExpiryAction::Suspend => IdleAction::Suspend,
        v1::ExpiryAction::Stop => IdleAction::Stop,
        v1::ExpiryAction::Unspecified => {
            let is_unused = paused_retention.is_none() && resume_ttl.is_none() && !auto_resume;
            fields.require(
                is_unused,
                "options.on_expiry",
                "is required by paused_retention, resume_ttl and auto_resume",
            );
            return None;
        }
    };
    let resume_ttl = resume_ttl.and_then(|wire| durations::non_negative(fields, "options.resume_ttl", &wire));
    let mut policy = ExpiryPolicy::new(action, resume_ttl.or(ttl).unwrap_or(DEFAULT_RESUME_TTL));
    policy.paused_retention =
        paused_retention.and_then(|wire| durations::non_negative(fields, "options.paused_retention", &wire));
    policy.auto_resume = auto_resume;
    Some(policy)
}

/// Decodes a list of mounts or devices. None: it is empty.
fn list<M, E: ToString>(
    fields: &mut Fields,
    field: &str,
    wire: &[String],
    parse: fn(&str) -> Result<M, E>,
) -> Option<Vec<M>> {
    let parse = |text: &String| parse(text).map_err(|why| fields.refuse(field, why.to_string())).ok();
    Some(wire.iter().filter_map(parse).collect::<Vec<_>>()).filter(|all| !all.is_empty())
}

fn idle_policy(fields: &mut Fields, wire: v1::IdlePolicy) -> Option<IdlePolicy> {
    let action = match fields.enum_value("idle.action", wire.action)? {
        v1::IdleAction::Unspecified | v1::IdleAction::Suspend => IdleAction::Suspend,
        v1::IdleAction::Stop => IdleAction::Stop,
    };
    let timeout = durations::non_negative(fields, "idle.timeout", &wire.timeout.unwrap_or_default())?;
    Some(IdlePolicy { timeout, action })
}

/// Encodes an idle policy.
pub(in crate::services::convert) fn idle(policy: IdlePolicy) -> v1::IdlePolicy {
    let action =
        if policy.action == IdleAction::Stop { v1::IdleAction::Stop } else { v1::IdleAction::Suspend };
    v1::IdlePolicy { timeout: Some(duration(policy.timeout)), action: action.into() }
}
