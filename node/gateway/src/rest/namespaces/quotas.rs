//! The quota of a namespace, and the default quota.

#![expect(clippy::option_option, reason = "absent and null differ")]

use axum::http::StatusCode;
use sandkeeper_client::v1;
use sandkeeper_vocabulary::fields::if_set;
use serde::{Deserialize, Serialize};

use super::ratio::Ratio;
use crate::error::ApiError;
use crate::request::extract::Json;
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::json::values::present;
use crate::rest::operation::{Operation, operations};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![get_quota, update_quota, delete_quota]
}

/// A total of a namespace.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct QuotaTotal {
    used: u64,
    /// Null means unlimited.
    limit: Option<u64>,
}

/// Amounts for one sandbox. Null means that the quota sets none.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SandboxAmounts {
    cpu_millis: Option<u64>,
    memory_bytes: Option<u64>,
    disk_bytes: Option<u64>,
    /// The lifetime in seconds.
    ttl: Option<u64>,
}

impl From<Option<v1::SandboxAmounts>> for SandboxAmounts {
    fn from(wire: Option<v1::SandboxAmounts>) -> Self {
        let v1::SandboxAmounts { cpu_millis, memory_bytes, disk_bytes, ttl_seconds } =
            wire.unwrap_or_default();
        Self { cpu_millis, memory_bytes, disk_bytes, ttl: ttl_seconds }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Quota {
    /// The namespace has no quota of its own, and this is the default quota.
    inherited: bool,
    sandboxes: QuotaTotal,
    cpu_millis: QuotaTotal,
    memory_bytes: QuotaTotal,
    storage_bytes: QuotaTotal,
    /// The devices of all kinds together.
    devices: QuotaTotal,
    /// A new allocation reserves its CPU limit divided by this ratio. The totals count limits.
    cpu_overcommit: Ratio,
    /// The same for memory.
    memory_overcommit: Ratio,
    /// What a sandbox gets if it sets no amount. A default that is null is the maximum.
    defaults: SandboxAmounts,
    max: SandboxAmounts,
    /// The runtime class of every sandbox. Empty allows any.
    runtime_class: String,
    /// The lifetimes stop a sandbox that has a home or a disk, instead of terminating it.
    stop_on_expiry: bool,
    /// The most disk space that a build may use on its agent.
    max_build_disk_bytes: Option<u64>,
    templates: TemplateDefaults,
    /// All ports of a sandbox that E2B's SDKs create are public, unless the create says otherwise.
    public_traffic: bool,
}

/// What a new template gets when E2B's SDKs build it.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TemplateDefaults {
    warm_min: u32,
    save_memory: bool,
    /// Empty means the default class.
    runtime_class: String,
}

impl From<v1::Quota> for Quota {
    fn from(wire: v1::Quota) -> Self {
        let used = wire.used.unwrap_or_default();
        let limits = wire.limits.unwrap_or_default();
        let v1::SandboxRules {
            defaults,
            max,
            runtime_class,
            stop_on_expiry,
            max_build_disk_bytes,
            templates,
            public_traffic,
            cpu_overcommit_millis,
            memory_overcommit_millis,
        } = wire.rules.unwrap_or_default();
        let templates = templates.unwrap_or_default();
        Self {
            inherited: wire.inherited,
            sandboxes: QuotaTotal { used: used.sandboxes, limit: limits.sandboxes },
            cpu_millis: QuotaTotal { used: used.cpu_millis, limit: limits.cpu_millis },
            memory_bytes: QuotaTotal { used: used.memory_bytes, limit: limits.memory_bytes },
            storage_bytes: QuotaTotal { used: used.storage_bytes, limit: limits.storage_bytes },
            devices: QuotaTotal { used: used.devices, limit: limits.devices },
            cpu_overcommit: Ratio::from_millis(cpu_overcommit_millis),
            memory_overcommit: Ratio::from_millis(memory_overcommit_millis),
            defaults: defaults.into(),
            max: max.into(),
            runtime_class,
            stop_on_expiry: stop_on_expiry.unwrap_or_default(),
            max_build_disk_bytes,
            templates: TemplateDefaults {
                warm_min: templates.warm_min(),
                save_memory: templates.save_memory(),
                runtime_class: templates.runtime_class,
            },
            public_traffic: public_traffic.unwrap_or_default(),
        }
    }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct QuotaQuery {
    /// Selects the default quota, which applies to each namespace without a quota of its own.
    default: bool,
}

/// The request that selects the quota, and changes nothing yet.
fn selection(call: &Call<QuotaQuery>) -> Result<v1::SetQuotaRequest, ApiError> {
    if call.query.default && call.namespace != call.caller.namespace() {
        return Err(ApiError::invalid("namespace", "must be omitted for the default quota"));
    }
    let namespace = if call.query.default { String::new() } else { call.namespace.clone() };
    Ok(v1::SetQuotaRequest { namespace, default_quota: call.query.default, ..Default::default() })
}

/// Get a quota with its usage
#[cfg_attr(test, utoipa::path(get, path = "/v1/quota", tag = "namespaces", params(Namespace, QuotaQuery),
    responses((status = 200, body = Quota))))]
async fn get_quota(call: Call<QuotaQuery>) -> Result<Json<Quota>, ApiError> {
    let mut found = call.client().get_quota(selection(&call)?.namespace, v1::ReadOptions::default()).await?;
    let quota = if call.query.default { found.default_quota } else { found.quotas.pop() };
    let message = "there is no default quota, or the token's namespace does not let it read that";
    Ok(Json(quota.ok_or_else(|| ApiError::not_found(message))?.into()))
}

/// The limits and rules to change. `null` removes one, and the others keep their values.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"sandboxes": 100, "cpu_millis": null, "max": {"ttl": 86400}}))))]
struct QuotaUpdate {
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    sandboxes: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    cpu_millis: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    memory_bytes: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    storage_bytes: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    devices: Option<Option<u64>>,
    /// A change applies to later allocations. It has at most three decimals.
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<f64>, minimum = 1, maximum = 1000))]
    cpu_overcommit: Option<Option<Ratio>>,
    /// The same for memory.
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<f64>, minimum = 1, maximum = 1000))]
    memory_overcommit: Option<Option<Ratio>>,
    defaults: AmountsUpdate,
    max: AmountsUpdate,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    runtime_class: Option<Option<String>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<bool>))]
    stop_on_expiry: Option<Option<bool>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    max_build_disk_bytes: Option<Option<u64>>,
    templates: TemplateDefaultsUpdate,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<bool>))]
    public_traffic: Option<Option<bool>>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize, utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct AmountsUpdate {
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    cpu_millis: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    memory_bytes: Option<Option<u64>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    disk_bytes: Option<Option<u64>>,
    /// The lifetime in seconds.
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    ttl: Option<Option<u64>>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize, utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct TemplateDefaultsUpdate {
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u32>))]
    warm_min: Option<Option<u32>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<bool>))]
    save_memory: Option<Option<bool>>,
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    runtime_class: Option<Option<String>>,
}

/// The names of the limits that a request removes.
struct Unset(Vec<String>);

impl Unset {
    /// The new value of a limit. A limit that is `null` is added to the names.
    fn value<T>(&mut self, name: &str, change: Option<Option<T>>) -> Option<T> {
        if matches!(change, Some(None)) {
            self.0.push(name.to_owned());
        }
        change.flatten()
    }

    /// A response has an empty class if there is none, so a request may too.
    fn class(&mut self, name: &str, change: Option<Option<String>>) -> String {
        self.value(name, change.map(|class| class.filter(|class| !class.is_empty()))).unwrap_or_default()
    }

    fn amounts(&mut self, group: &str, change: &AmountsUpdate) -> Option<v1::SandboxAmounts> {
        if_set(v1::SandboxAmounts {
            cpu_millis: self.value(&format!("{group}.cpu_millis"), change.cpu_millis),
            memory_bytes: self.value(&format!("{group}.memory_bytes"), change.memory_bytes),
            disk_bytes: self.value(&format!("{group}.disk_bytes"), change.disk_bytes),
            ttl_seconds: self.value(&format!("{group}.ttl_seconds"), change.ttl),
        })
    }
}

/// Change a quota
///
/// The first quota of a namespace begins as a copy of the default quota. A limit below the usage terminates nothing.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/quota", tag = "namespaces", params(Namespace, QuotaQuery),
    responses((status = 200, body = Quota))))]
async fn update_quota(
    call: Call<QuotaQuery>,
    Json(update): Json<QuotaUpdate>,
) -> Result<Json<Quota>, ApiError> {
    let mut unset = Unset(Vec::new());
    let limits = v1::QuotaLimits {
        sandboxes: unset.value("sandboxes", update.sandboxes),
        cpu_millis: unset.value("cpu_millis", update.cpu_millis),
        memory_bytes: unset.value("memory_bytes", update.memory_bytes),
        storage_bytes: unset.value("storage_bytes", update.storage_bytes),
        devices: unset.value("devices", update.devices),
    };
    let rules = if_set(v1::SandboxRules {
        defaults: unset.amounts("defaults", &update.defaults),
        max: unset.amounts("max", &update.max),
        runtime_class: unset.class("runtime_class", update.runtime_class),
        stop_on_expiry: update.stop_on_expiry.map(Option::unwrap_or_default),
        max_build_disk_bytes: unset.value("max_build_disk_bytes", update.max_build_disk_bytes),
        templates: if_set(v1::TemplateDefaults {
            warm_min: update.templates.warm_min.map(Option::unwrap_or_default),
            save_memory: update.templates.save_memory.map(Option::unwrap_or_default),
            runtime_class: unset.class("templates.runtime_class", update.templates.runtime_class),
        }),
        public_traffic: update.public_traffic.map(Option::unwrap_or_default),
        cpu_overcommit_millis: unset.value("cpu_overcommit_millis", update.cpu_overcommit).map(Ratio::millis),
        memory_overcommit_millis: unset
            .value("memory_overcommit_millis", update.memory_overcommit)
            .map(Ratio::millis),
    });
    let request = v1::SetQuotaRequest { limits: Some(limits), rules, unset: unset.0, ..selection(&call)? };
    Ok(Json(call.client().set_quota(request).await?.quota.unwrap_or_default().into()))
}

/// Delete a quota
///
/// The namespace then inherits the default quota. Without one, it is unlimited.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/quota", tag = "namespaces", params(Namespace, QuotaQuery),
    responses((status = 204))))]
async fn delete_quota(call: Call<QuotaQuery>) -> Result<StatusCode, ApiError> {
    call.client().set_quota(v1::SetQuotaRequest { delete: true, ..selection(&call)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}
