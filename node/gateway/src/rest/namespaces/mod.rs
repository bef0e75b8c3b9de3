//! Namespaces, with their quotas and their usage over time.

pub(super) mod quotas;
mod ratio;

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use self::quotas::Quota;
use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::json::values::{Time, convert_all};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Query};
use crate::rest::json::owner::Owner;

pub(super) fn routes() -> Vec<Operation> {
    operations![list_namespaces, get_usage]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct NamespaceStatus {
    name: String,
    quota: Quota,
    /// The sandboxes that wait for capacity.
    waiting: u64,
    /// Whether its users reach only what they own.
    private: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct NamespaceList {
    namespaces: Vec<NamespaceStatus>,
    /// Empty on the last page.
    next_page_token: String,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// The `next_page_token` of the previous page.
    page_token: String,
}

/// List the namespaces in use
///
/// A token with a namespace sees only that one.
#[cfg_attr(test, utoipa::path(get, path = "/v1/namespaces", tag = "namespaces", params(ListQuery),
    responses((status = 200, body = NamespaceList))))]
async fn list_namespaces(
    caller: Caller,
    Query(query): Query<ListQuery>,
) -> Result<Json<NamespaceList>, ApiError> {
    let request = v1::ListNamespacesRequest { page_token: query.page_token, read: None };
    let page = caller.client.list_namespaces_page(request).await?;
    let status = |v1::Namespace { name, quota, waiting, private }| NamespaceStatus {
        name,
        quota: quota.unwrap_or_default().into(),
        waiting,
        private,
    };
    let namespaces = page.namespaces.into_iter().map(status).collect();
    Ok(Json(NamespaceList { namespaces, next_page_token: page.next_page_token }))
}

#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum UsageStep {
    Hour,
    Day,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct UsageQuery {
    /// The start of the period. Defaults to the earliest that is kept.
    since: Option<Time>,
    /// The end of the period, which is not included. Defaults to now.
    until: Option<Time>,
    /// Returns a record for each hour or day, instead of one for each namespace. Hours are kept for 8 days.
    #[cfg_attr(test, param(inline))]
    step: Option<UsageStep>,
    /// Returns a record for each owner. What has no owner is left out.
    by_owner: bool,
    /// The `next_page_token` of the previous page.
    page_token: String,
}

/// The limits of a namespace's allocations and the size of its storage, multiplied by how long it held them.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UsageRecord {
    namespace: String,
    /// Set with `by_owner`.
    owner: Option<Owner>,
    start_time: Time,
    end_time: Time,
    sandbox_seconds: f64,
    cpu_seconds: f64,
    memory_byte_seconds: f64,
    storage_byte_seconds: f64,
}

impl From<v1::UsageRecord> for UsageRecord {
    fn from(wire: v1::UsageRecord) -> Self {
        Self {
            namespace: wire.namespace,
            owner: wire.owner.map(Into::into),
            start_time: Time(wire.start_time),
            end_time: Time(wire.end_time),
            sandbox_seconds: wire.sandbox_seconds,
            cpu_seconds: wire.cpu_seconds,
            memory_byte_seconds: wire.memory_byte_seconds,
            storage_byte_seconds: wire.storage_byte_seconds,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UsageReport {
    since: Time,
    until: Time,
    /// By namespace and time. Records without any usage are left out.
    records: Vec<UsageRecord>,
    /// Empty on the last page.
    next_page_token: String,
}

/// Get the usage of namespaces over time
///
/// The period is widened to whole hours or days, and cut to the time for which usage is known. The response has the
/// period that it covers.
#[cfg_attr(test, utoipa::path(get, path = "/v1/usage", tag = "namespaces", params(Namespace, UsageQuery),
    responses((status = 200, body = UsageReport))))]
async fn get_usage(call: Call<UsageQuery>) -> Result<Json<UsageReport>, ApiError> {
    let namespace = call.namespace_filter();
    let UsageQuery { since, until, step, by_owner, page_token } = call.query;
    let [since, until] = [since, until].map(|time| time.map_or(0, |Time(nanos)| nanos));
    let step = match step {
        None => v1::UsageStep::Unspecified,
        Some(UsageStep::Hour) => v1::UsageStep::Hour,
        Some(UsageStep::Day) => v1::UsageStep::Day,
    };
    let request =
        v1::GetUsageRequest { namespace, since, until, step: step.into(), by_owner, page_token, read: None };
    let v1::GetUsageResponse { since, until, records, next_page_token, .. } =
        call.caller.client.get_usage_page(request).await?;
    Ok(Json(UsageReport {
        since: Time(since),
        until: Time(until),
        records: convert_all(records),
        next_page_token,
    }))
}
