//! The egress policies of namespaces, and the egress logs of sandboxes.

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::json::spec::Egress;
use super::json::values::{Time, convert_all, enumeration};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{Json, Path};

pub(super) fn routes() -> Vec<Operation> {
    operations![list_egress_policies, set_egress_policy, delete_egress_policy, get_egress_log]
}

/// A connection must be allowed, and must not be denied.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"egress": {"allow": ["pypi.org", "*.github.com"]}, "deny": ["gist.github.com"]}))))]
struct EgressRules {
    /// `null` allows everything.
    egress: Option<Egress>,
    /// Names and networks. A name without a port is denied on every port.
    deny: Vec<String>,
    /// Permits `ssh -R` and `ssh -A`, whose connections bypass all rules. Present only if it is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    reverse_forwarding: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EgressPolicy {
    namespace: String,
    rules: EgressRules,
    /// Present if these are the rules of the default policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    inherited: Option<bool>,
}

impl From<v1::EgressPolicy> for EgressPolicy {
    fn from(wire: v1::EgressPolicy) -> Self {
        let v1::EgressRules { egress, deny } = wire.rules.unwrap_or_default();
        Self {
            namespace: wire.namespace,
            inherited: wire.inherited.then_some(true),
            rules: EgressRules {
                egress: egress.map(Into::into),
                deny,
                reverse_forwarding: wire.reverse_forwarding.then_some(true),
            },
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EgressPolicyList {
    policies: Vec<EgressPolicy>,
}

/// The result of a change that applies to running sandboxes.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct EgressChange {
    /// Names the agents that have not confirmed the change in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl EgressChange {
    pub(super) fn json(warning: String) -> Json<Self> {
        Json(Self { warning: Some(warning).filter(|text| !text.is_empty()) })
    }
}

/// List egress policies
#[cfg_attr(test, utoipa::path(get, path = "/v1/egress/policies", tag = "egress", params(Namespace),
    responses((status = 200, body = EgressPolicyList))))]
async fn list_egress_policies(call: Call) -> Result<Json<EgressPolicyList>, ApiError> {
    let request = v1::ListEgressPoliciesRequest { namespace: call.namespace_filter(), read: None };
    Ok(Json(EgressPolicyList {
        policies: convert_all(call.client().list_egress_policies(request).await?.policies),
    }))
}

/// Set the egress policy of a namespace
///
/// For operators. It applies to running sandboxes too, and their own rules can only narrow it.
#[cfg_attr(test, utoipa::path(put, path = "/v1/egress/policy", tag = "egress", params(Namespace),
    responses((status = 200, body = EgressChange))))]
async fn set_egress_policy(
    call: Call,
    Json(rules): Json<EgressRules>,
) -> Result<Json<EgressChange>, ApiError> {
    // An empty body would otherwise lift the policy.
    if rules.egress.is_none() && rules.deny.is_empty() {
        return Err(ApiError::invalid("body", "must have `egress` or `deny`; DELETE removes a policy"));
    }
    change_policy(&call, Some(rules)).await
}

/// Remove the egress policy of a namespace
///
/// For operators.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/egress/policy", tag = "egress", params(Namespace),
    responses((status = 200, body = EgressChange))))]
async fn delete_egress_policy(call: Call) -> Result<Json<EgressChange>, ApiError> {
    change_policy(&call, None).await
}

async fn change_policy(call: &Call, rules: Option<EgressRules>) -> Result<Json<EgressChange>, ApiError> {
    let request = v1::SetEgressPolicyRequest {
        namespace: call.namespace.clone(),
        reverse_forwarding: rules.as_ref().is_some_and(|rules| rules.reverse_forwarding == Some(true)),
        rules: rules.map(|rules| v1::EgressRules { egress: rules.egress.map(Into::into), deny: rules.deny }),
        ..Default::default()
    };
    Ok(EgressChange::json(call.client().set_egress_policy(request).await?.warning))
}

enumeration! {
    /// `failed`: it is allowed, but the server could not be found, reached or verified.
    EgressOutcome { Allowed, Refused, Failed }
}
enumeration! {
    /// `tls` is a connection that was not decrypted, and `https` a request that was decrypted to set headers.
    EgressProtocol { Dns, Tcp, Tls, Http, Https }
}

/// What a sandbox has tried to reach since it or its agent started.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EgressLog {
    /// At most 512, with the most recent last.
    entries: Vec<EgressLogEntry>,
    /// The number of older entries that were dropped.
    dropped: u64,
    /// False if no rule of the sandbox or its namespace has a name or a header. Its traffic is then not logged.
    recording: bool,
}

/// One decision and its repeats.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EgressLogEntry {
    /// The time of the last repeat.
    time: Option<Time>,
    outcome: Option<EgressOutcome>,
    protocol: Option<EgressProtocol>,
    /// A name or an address.
    host: String,
    /// 0 for DNS.
    port: u32,
    /// Why it was refused or has failed, or which headers were set.
    reason: String,
    count: u64,
}

impl From<v1::EgressLogEntry> for EgressLogEntry {
    fn from(wire: v1::EgressLogEntry) -> Self {
        Self {
            time: Time::from_nanos(wire.time),
            outcome: EgressOutcome::from_wire(wire.outcome()),
            protocol: EgressProtocol::from_wire(wire.protocol()),
            host: wire.host,
            port: wire.port,
            reason: wire.reason,
            count: wire.count,
        }
    }
}

/// Read what a sandbox was allowed and refused to reach
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/egress/log", tag = "egress", params(Namespace),
    responses((status = 200, body = EgressLog))))]
async fn get_egress_log(call: Call, Path(sandbox): Path<String>) -> Result<Json<EgressLog>, ApiError> {
    let response = call.client().egress_log(call.sandbox(sandbox)).await?;
    let v1::EgressLog { entries, dropped, recording } = response.log.unwrap_or_default();
    Ok(Json(EgressLog { entries: convert_all(entries), dropped, recording }))
}
