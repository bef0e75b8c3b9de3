//! The egress rules that a leader has sent for a sandbox.

use std::sync::Arc;

use ipnet::IpNet;
use prost::Message as _;
use sandkeeper_egress::Policy;
use sandkeeper_proto::v1;

use crate::errors::SpecRefusal;

/// A parsed plan. Its secrets are neither printed nor stored. Cheap to clone.
#[derive(Clone, Default)]
pub struct EgressPlan {
    /// Identifies the plan to the leader. 0: there are no rules.
    pub digest: u64,
    /// What the sandbox may reach.
    pub policy: Arc<Policy>,
    /// The encoded plan without its secrets.
    pub stored: Arc<[u8]>,
    /// The plan with them, for the proxy.
    pub whole: Arc<v1::EgressPlan>,
}

impl std::fmt::Debug for EgressPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EgressPlan")
            .field("digest", &self.digest)
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

impl EgressPlan {
    /// The digest of rules that the leader does not know to be current.
    pub const UNKNOWN: u64 = 1;

    /// Parses a plan. The stored form names the intercepted hosts, but lacks their headers, which are secrets.
    pub fn new(mut plan: v1::EgressPlan) -> Result<Self, SpecRefusal> {
        let policy = Arc::new(Policy::new(&plan).map_err(|error| format!("egress: {error}"))?);
        let whole = Arc::new(plan.clone());
        for host in &mut plan.hosts {
            let unavailable =
                "the agent has restarted, and waits for the leader to send the headers".to_owned();
            *host = v1::InterceptedHost {
                name: host.name.clone(),
                port: host.port,
                unavailable,
                ..Default::default()
            };
        }
        Ok(Self { digest: plan.digest, policy, stored: plan.encode_to_vec().into(), whole })
    }

    /// The plan that allows only these networks.
    pub fn of_networks(networks: &[IpNet]) -> Self {
        let egress = Some(v1::Egress { allow: networks.iter().map(ToString::to_string).collect() });
        let own = Some(v1::EgressRules { egress, deny: Vec::new() });
        Self::new(v1::EgressPlan { digest: Self::UNKNOWN, own, ..Default::default() })
            .expect("networks are valid rules")
    }

    /// Like [`Self::new`], but a plan that cannot be read forbids everything.
    pub fn or_closed(plan: Result<v1::EgressPlan, String>) -> Self {
        plan.and_then(|plan| Self::new(plan).map_err(|refusal| refusal.reason)).unwrap_or_else(|error| {
            tracing::error!(error, "cannot read a sandbox's egress rules; forbidding all of its egress");
            Self::of_networks(&[])
        })
    }
}

impl PartialEq for EgressPlan {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest && self.stored == other.stored
    }
}

impl Eq for EgressPlan {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_neither_stored_nor_printed() {
        let headers = [("Authorization".to_owned(), "hunter2".to_owned())].into();
        let host = v1::InterceptedHost {
            name: "a.test".into(),
            port: 443,
            headers,
            key: "hunter2".into(),
            ..Default::default()
        };
        let plan = EgressPlan::new(v1::EgressPlan { hosts: vec![host], ..Default::default() }).unwrap();
        let stored = String::from_utf8_lossy(&plan.stored);
        assert!(stored.contains("a.test") && !format!("{stored} {plan:?}").contains("hunter2"));
    }
}
