//! Pages of namespaces and of their usage.

use std::fmt;
use std::ops::Bound;

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Account, Consumption, Label, Reach, Rejection, State, Timestamp, USAGE_DAY, USAGE_HOUR, USAGE_HOURLY_DAYS,
};

use super::paging::{Page, Paging};
use super::{Fields, access, invalid, quota};

const PAGE_NAMESPACES: usize = 1_000;
/// Well below gRPC's default limit of 4 MiB.
const PAGE_RECORDS: usize = 10_000;

/// A page of all namespaces, or only a caller's `own`.
pub(crate) fn list(
    state: &State,
    own: Option<&Label>,
    token: &str,
) -> Result<Page<v1::Namespace>, Rejection> {
    let mut fields = Fields::default();
    let paging = Paging::<Label>::decode(&mut fields, "", PAGE_NAMESPACES, token, |token| token.parse().ok());
    fields.done()?;
    let mut all = own.map_or_else(|| state.namespaces(), |own| [own.clone()].into());
    if own.is_none() {
        all.extend(state.quotas().map(|(namespace, _)| namespace.clone()));
        all.extend(state.private_namespaces().cloned());
    }
    let found =
        all.range((paging.start(|namespace, _| namespace), Bound::Unbounded)).map(|name| v1::Namespace {
            name: name.to_string(),
            quota: Some(quota::quota(state, Some(name))),
            waiting: state.usage(name).waiting,
            private: state.is_private(name),
        });
    Ok(paging.cut(found, |last| last.name.clone()))
}

/// A page of usage, without its header.
pub(crate) fn usage(
    state: &State,
    wire: &v1::GetUsageRequest,
    reach: &Reach,
    now: Timestamp,
) -> Result<v1::GetUsageResponse, Rejection> {
    let mut fields = Fields::default();
    let mut paging = Paging::decode(&mut fields, &wire.namespace, 0, &wire.page_token, parse_position);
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
    // A page may end among the owners of a namespace, so the next one begins at that namespace.
    let first = paging.start(|namespace, _| Position { namespace, owner: String::new() });
    let first = match first {
        Bound::Included(position) | Bound::Excluded(position) => Bound::Included(position.namespace),
        Bound::Unbounded => Bound::Unbounded,
    };
    let accounts: Vec<_> = state
        .accounts(first)
        .take_while(|account| paging.includes(&account.namespace))
        .filter(|account| account.owner.is_some() == wire.by_owner && reach.includes(account.owner.as_ref()))
        .skip_while(|account| paging.after.as_ref().is_some_and(|after| Position::of(account) <= *after))
        .collect();
    // An owner who was renamed has several accounts.
    let by_id = accounts.chunk_by(|one, other| Position::of(one) == Position::of(other));
    let page = paging.cut(by_id, |last| Position::of(last[0]).to_string());
    let records = page
        .items
        .into_iter()
        .flat_map(|accounts| times.windows(2).filter_map(|ends| record(state, accounts, ends[0], ends[1])))
        .collect();
    Ok(v1::GetUsageResponse {
        header: None,
        since: since.0,
        until: until.0,
        records,
        next_page_token: page.next_token,
    })
}

/// The usage of accounts that have the same position.
fn record(state: &State, accounts: &[&Account], start: Timestamp, end: Timestamp) -> Option<v1::UsageRecord> {
    let mut record = v1::UsageRecord { start_time: start.0, end_time: end.0, ..v1::UsageRecord::default() };
    for account in accounts {
        let used = state.consumption_of(account, start, end);
        if used != Consumption::default() {
            record.namespace = account.namespace.to_string();
            record.owner = account.owner.as_ref().map(access::owner);
            record.sandbox_seconds += used.sandboxes as f64 / 1e9;
            record.cpu_seconds += used.cpu_millis as f64 / 1e12;
            record.memory_byte_seconds += used.memory_bytes as f64 / 1e9;
            record.storage_byte_seconds += used.storage_bytes as f64 / 1e9;
        }
    }
    (!record.namespace.is_empty()).then_some(record)
}

/// A position in the list of usage.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    namespace: Label,
    /// The owner's id. Empty for a whole namespace.
    owner: String,
}

impl Position {
    fn of(account: &Account) -> Self {
        let owner = account.owner.as_ref().map_or_default(|owner| owner.id().to_owned());
        Self { namespace: account.namespace.clone(), owner }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.owner.as_str() {
            "" => write!(f, "{}", self.namespace),
            owner => write!(f, "{}/{owner}", self.namespace),
        }
    }
}

fn parse_position(token: &str) -> Option<Position> {
    let (namespace, owner) = token.split_once('/').unwrap_or((token, ""));
    Some(Position { namespace: namespace.parse().ok()?, owner: owner.to_owned() })
}
