//! The optional behaviour of a sandbox: init, setuid, egress, idle policy and expiry policy.

use ipnet::IpNet;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::MAX_EGRESS_NETWORKS;
use sandkeeper_statemachine::{ExpiryPolicy, IdleAction, IdlePolicy, SandboxOptions};
use smol_str::{SmolStr, ToSmolStr};

use super::Fields;
use super::lifecycle::{nanos_of, time};
use crate::wire::{NANOS_PER_SECOND, duration};

/// The `resume_ttl` of a request that has no `ttl` either.
const DEFAULT_RESUME_TTL: i64 = 300 * NANOS_PER_SECOND;

/// Decodes the options of a create.
pub(super) fn of_create(fields: &mut Fields, wire: &v1::CreateSandboxRequest) -> SandboxOptions {
    let mut options = SandboxOptions::default();
    (options.no_init, options.allow_setuid) = (wire.no_init, wire.allow_setuid);
    options.no_memory_snapshot = wire.no_memory_snapshot.then_some(());
    options.egress = wire.egress.as_ref().map(|egress| networks(fields, &egress.allow));
    options.idle = wire.idle.and_then(|idle| idle_policy(fields, idle));
    let ttl = match &wire.expiry {
        Some(v1::create_sandbox_request::Expiry::Ttl(ttl)) => nanos_of(ttl).filter(|ttl| *ttl > 0),
        _ => None,
    };
    options.on_expiry = wire.options.as_deref().and_then(|wire| expiry_policy(fields, wire, ttl));
    options
}

/// Decodes an expiry policy. `ttl` is that of the same request.
pub(super) fn expiry_policy(
    fields: &mut Fields,
    wire: &v1::SandboxOptions,
    ttl: Option<i64>,
) -> Option<ExpiryPolicy> {
    // This does not compile if it omits a field.
    let v1::SandboxOptions { on_expiry, paused_retention, resume_ttl, auto_resume } = *wire;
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
    let resume_ttl = resume_ttl.and_then(|wire| time(fields, "options.resume_ttl", &wire));
    let mut policy = ExpiryPolicy::new(action, resume_ttl.or(ttl).unwrap_or(DEFAULT_RESUME_TTL));
    policy.paused_retention =
        paused_retention.and_then(|wire| time(fields, "options.paused_retention", &wire));
    policy.auto_resume = auto_resume;
    Some(policy)
}

/// Normalizes the networks, so that equal rules are equal text.
fn networks(fields: &mut Fields, wire: &[String]) -> Vec<SmolStr> {
    let parse = |(index, text): (usize, &String)| {
        let network =
            text.parse::<IpNet>().or_else(|_| text.parse::<std::net::IpAddr>().map(IpNet::from)).ok();
        let rule = "must be an IP address, or a network such as 192.0.2.0/24";
        fields.require(network.is_some(), &format!("egress.allow[{index}]"), rule);
        network.map(|network| network.trunc().to_smolstr())
    };
    let mut networks: Vec<_> = wire.iter().take(MAX_EGRESS_NETWORKS).enumerate().filter_map(parse).collect();
    let rule = format!("must have at most {MAX_EGRESS_NETWORKS} networks, has {}", wire.len());
    fields.require(wire.len() <= MAX_EGRESS_NETWORKS, "egress.allow", rule);
    networks.sort_unstable();
    networks.dedup();
    networks
}

fn idle_policy(fields: &mut Fields, wire: v1::IdlePolicy) -> Option<IdlePolicy> {
    let action = match fields.enum_value("idle.action", wire.action)? {
        v1::IdleAction::Unspecified | v1::IdleAction::Suspend => IdleAction::Suspend,
        v1::IdleAction::Stop => IdleAction::Stop,
    };
    let timeout = time(fields, "idle.timeout", &wire.timeout.unwrap_or_default())?;
    Some(IdlePolicy { timeout, action })
}

/// Encodes an idle policy.
pub(super) fn idle(policy: IdlePolicy) -> v1::IdlePolicy {
    let action =
        if policy.action == IdleAction::Stop { v1::IdleAction::Stop } else { v1::IdleAction::Suspend };
    v1::IdlePolicy { timeout: Some(duration(policy.timeout)), action: action.into() }
}
