//! The lifecycle settings of sandboxes.

use prost_types::Duration as WireDuration;
use sandkeeper_proto::v1::probe::Check as WireCheck;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{Check, Lifecycle, Probe};
use sandkeeper_vocabulary::nanos::SECOND;

use crate::services::convert::Fields;
use crate::services::convert::durations;

/// The default interval and timeout of a probe, in nanoseconds. It matches the Kubernetes probe timeout.
const DEFAULT_PROBE_NANOS: i64 = SECOND;

/// Decodes the lifecycle settings of a create.
pub(in crate::services::convert) fn lifecycle(
    fields: &mut Fields,
    wire: &mut v1::CreateSandboxRequest,
) -> Lifecycle {
    let mut time = |field: &str, given: Option<WireDuration>| {
        given.and_then(|given| durations::non_negative(fields, field, &given))
    };
    let start_timeout = time("start_timeout", wire.start_timeout);
    let termination_grace = time("termination_grace", wire.termination_grace);
    let readiness = wire.readiness.take().and_then(|wire| probe(fields, wire)).map(Box::new);
    Lifecycle { readiness, start_timeout, termination_grace }
}

fn probe(fields: &mut Fields, wire: v1::Probe) -> Option<Probe> {
    let mut time_or = |field: &str, given: Option<WireDuration>, otherwise: i64| {
        given.map_or(Some(otherwise), |given| durations::non_negative(fields, field, &given))
    };
    let initial_delay = time_or("readiness.initial_delay", wire.initial_delay, 0);
    let period = time_or("readiness.period", wire.period, DEFAULT_PROBE_NANOS);
    let timeout = time_or("readiness.timeout", wire.timeout, DEFAULT_PROBE_NANOS);
    let check = match wire.check {
        Some(WireCheck::Command(check)) => Some(Check::Command(check.command)),
        Some(WireCheck::Tcp(check)) => fields.port("readiness.tcp.port", check.port).map(Check::Tcp),
        Some(WireCheck::Http(check)) => {
            let path = if check.path.is_empty() { "/".to_owned() } else { check.path };
            fields.port("readiness.http.port", check.port).map(|port| Check::Http { port, path })
        }
        None => {
            fields.refuse("readiness", "must specify a check: command, tcp or http");
            None
        }
    };
    Some(Probe {
        check: check?,
        initial_delay: initial_delay?,
        period: period?,
        timeout: timeout?,
        failure_threshold: wire.failure_threshold,
    })
}
