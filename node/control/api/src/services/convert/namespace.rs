//! Pages of namespaces and of their usage.

use std::ops::Bound;

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Consumption, Label, Rejection, State, Timestamp, USAGE_DAY, USAGE_HOUR, USAGE_HOURLY_DAYS,
};

use super::paging::{Page, Paging};
use super::{Fields, invalid, quota};

const PAGE_NAMESPACES: usize = 1_000;
/// Well below gRPC's default limit of 4 MiB.
const PAGE_RECORDS: usize = 10_000;

fn paging(fields: &mut Fields, namespace: &str, token: &str) -> Paging<Label> {
    Paging::decode(fields, namespace, PAGE_NAMESPACES, token, |token| token.parse().ok())
}

/// A page of all namespaces, or only a caller's `own`.
pub(crate) fn list(
    state: &State,
    own: Option<&Label>,
    token: &str,
) -> Result<Page<v1::Namespace>, Rejection> {
    let mut fields = Fields::default();
    let paging = paging(&mut fields, "", token);
    fields.done()?;
    let mut all = own.map_or_else(|| state.namespaces(), |own| [own.clone()].into());
    if own.is_none() {
        all.extend(state.quotas().map(|(namespace, _)| namespace.clone()));
    }
    let found =
        all.range((paging.start(|namespace, _| namespace), Bound::Unbounded)).map(|name| v1::Namespace {
            name: name.to_string(),
            quota: Some(quota::quota(state, Some(name))),
            waiting: state.usage(name).waiting,
        });
    Ok(paging.cut(found, |last| last.name.clone()))
}

/// A page of usage, without its header.
pub(crate) fn usage(
    state: &State,
    wire: &v1::GetUsageRequest,
    now: Timestamp,
) -> Result<v1::GetUsageResponse, Rejection> {
    let mut fields = Fields::default();
    let mut paging = paging(&mut fields, &wire.namespace, &wire.page_token);
    let step = match fields.enum_value("step", wire.step) {
        Some(v1::UsageStep::Hour) => USAGE_HOUR,
        Some(v1::UsageStep::Day) => USAGE_DAY,
        Some(v1::UsageStep::Unspecified) | None => i64::MAX,
    };
    let until = if wire.until == 0 { i64::MAX } else { wire.until };
    fields.require(wire.since < until, "until", "must be later than since");
    fields.done()?;
    let hourly = state.hourly_usage_since(now);
    let since = if wire.since == 0 && step == USAGE_HOUR { hourly.0.min(until) } else { wire.since };
    let (since, until) = state.usage_period(Timestamp(since), Timestamp(until), now);
    if step == USAGE_HOUR && since < hourly {
        return Err(invalid(
            "step",
            format!("hours are kept for {USAGE_HOURLY_DAYS} days; use days, or a later start"),
        ));
    }
    // Each record ends on a whole step, or at the end of the period.
    let next =
        |time: &Timestamp| (*time < until).then(|| time.plus(step - time.0.rem_euclid(step)).min(until));
    let times: Vec<_> = std::iter::successors(Some(since), next).collect();
    paging.size = PAGE_RECORDS / times.len();
    let found = state.metered_namespaces(paging.start(|namespace, _| namespace));
    let page = paging.cut(found.take_while(|name| paging.includes(name)), ToString::to_string);
    let records = page
        .items
        .into_iter()
        .flat_map(|namespace| times.windows(2).filter_map(|ends| record(state, namespace, ends[0], ends[1])))
        .collect();
    Ok(v1::GetUsageResponse {
        header: None,
        since: since.0,
        until: until.0,
        records,
        next_page_token: page.next_token,
    })
}

fn record(state: &State, namespace: &Label, start: Timestamp, end: Timestamp) -> Option<v1::UsageRecord> {
    let used = state.consumption(namespace, start, end);
    (used != Consumption::default()).then(|| v1::UsageRecord {
        namespace: namespace.to_string(),
        start_time: start.0,
        end_time: end.0,
        sandbox_seconds: used.sandboxes as f64 / 1e9,
        cpu_seconds: used.cpu_millis as f64 / 1e12,
        memory_byte_seconds: used.memory_bytes as f64 / 1e9,
        storage_byte_seconds: used.storage_bytes as f64 / 1e9,
    })
}
