//! What the egress of a sandbox depends on: its own rules, and the policy and the secrets of its namespace.

use std::sync::Arc;

use smol_str::SmolStr;

use crate::access::egress_rules::EgressRules;
use crate::access::{EgressAuthority, Secret};
use crate::encoding::digest_of;
use crate::spec::network::NetworkMode;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{Sandbox, State};
use crate::values::ids::{Label, SandboxId};
use crate::version::EGRESS_NAMES_SINCE;

/// The first version in which the plan of a warm instance has a digest of its own. All nodes must compute the same.
const WARM_PLANS_SINCE: u32 = 17;

fn has_own_rules(spec: &SharedSpec) -> bool {
    let egress = spec.options().egress_options();
    spec.options().egress.is_some() || !egress.deny.is_empty() || !egress.headers.is_empty()
}

impl State {
    /// A named secret.
    pub fn secret(&self, namespace: &Label, name: &str) -> Option<&Secret> {
        self.access.egress.secrets.get(&(namespace.clone(), SmolStr::new(name))).map(Arc::as_ref)
    }

    /// The secrets of a namespace, by name.
    pub fn secrets_in<'a>(&'a self, namespace: &'a Label) -> impl Iterator<Item = &'a Secret> {
        let from_first = self.access.egress.secrets.range((namespace.clone(), SmolStr::default())..);
        from_first.map(|(_, secret)| secret.as_ref()).take_while(move |secret| secret.namespace == *namespace)
    }

    /// All secrets, by namespace and name.
    pub fn all_secrets(&self) -> impl Iterator<Item = &Secret> {
        self.access.egress.secrets.values().map(Arc::as_ref)
    }

    pub(crate) fn secret_count(&self) -> usize {
        self.access.egress.secrets.len()
    }

    /// The egress policy that applies to a namespace: its own, or else the default unless it is exempt.
    pub fn egress_policy(&self, namespace: &Label) -> Option<&EgressRules> {
        self.own_egress_policy(namespace)
            .or_else(|| self.default_egress_policy().filter(|_| !self.is_exempt(namespace)))
    }

    /// Whether a sandbox may have listeners whose connections go to a caller. They bypass every restriction of its network,
    /// so with any restriction they need the permission of a policy, which only operators can set.
    pub fn allows_reverse_forwarding(&self, sandbox: &Sandbox) -> bool {
        let namespace = &sandbox.spec.name.namespace;
        let spec = &sandbox.spec.template;
        match self.egress_policy(namespace) {
            Some(policy) => policy.reverse_forwarding.is_some(),
            None => spec.network.mode != Some(NetworkMode::None) && !has_own_rules(spec),
        }
    }

    /// The default egress policy.
    pub fn default_egress_policy(&self) -> Option<&EgressRules> {
        self.access.egress.default_policy.as_deref()
    }

    /// The namespaces that have no egress policy although there is a default.
    pub fn exempt_namespaces(&self) -> impl Iterator<Item = &Label> {
        self.access.egress.exempt.iter()
    }

    pub(crate) fn is_exempt(&self, namespace: &Label) -> bool {
        self.access.egress.exempt.contains(namespace)
    }

    /// The sandboxes with an allocation that a change of the default policy may affect.
    pub fn default_policy_dependents(&self) -> impl Iterator<Item = &Sandbox> {
        let inherits =
            |namespace: &Label| self.own_egress_policy(namespace).is_none() && !self.is_exempt(namespace);
        let found = self.with_egress_options.iter().filter(move |(namespace, _)| inherits(namespace));
        found.map(|(_, id)| self.indexed_sandbox(id)).filter(|sandbox| !sandbox.status.held.is_empty())
    }

    /// A namespace's own egress policy.
    pub fn own_egress_policy(&self, namespace: &Label) -> Option<&EgressRules> {
        self.access.egress.policies.get(namespace).map(Arc::as_ref)
    }

    /// All egress policies, by namespace.
    pub fn egress_policies(&self) -> impl ExactSizeIterator<Item = (&Label, &EgressRules)> {
        self.access.egress.policies.iter().map(|(namespace, rules)| (namespace, rules.as_ref()))
    }

    /// The interception authority, once a sandbox has needed it.
    pub fn egress_authority(&self) -> Option<&EgressAuthority> {
        self.access.egress.authority.as_deref()
    }

    /// The sandboxes that have an allocation and use this secret. Without one: those that the policy governs.
    pub fn egress_dependents<'a>(
        &'a self,
        namespace: &'a Label,
        secret: Option<&'a str>,
    ) -> impl Iterator<Item = &'a Sandbox> {
        let from_first = self.with_egress_options.range((namespace.clone(), SandboxId::MIN)..);
        let own = from_first.take_while(move |(found, _)| found == namespace);
        own.map(|(_, id)| self.indexed_sandbox(id)).filter(move |sandbox| {
            let egress = sandbox.spec.template.options().egress_options();
            !sandbox.status.held.is_empty()
                && secret.map_or(egress.governed, |secret| egress.secrets().any(|name| name == secret))
        })
    }

    /// Identifies everything that an agent enforces for a sandbox of this spec. It is 0 if that is nothing, and never 1.
    /// It does not depend on the values of secrets.
    pub fn egress_digest(&self, namespace: &Label, spec: &SharedSpec) -> u64 {
        let options = spec.options();
        let policy = self.egress_policy(namespace).filter(|rules| !rules.is_open());
        let egress = options.egress_options();
        if policy.is_none() && !has_own_rules(spec) {
            return 0;
        }
        // A restore from a backup can repeat a version, but not its time.
        let version = |name: &SmolStr| {
            self.secret(namespace, name).map(|secret| (secret.id, secret.version, secret.updated))
        };
        let versions: Vec<_> = egress.secrets().map(version).collect();
        let digest =
            digest_of(&(policy, &options.egress, &egress.names, &egress.deny, &egress.headers, versions));
        let number = digest.0[..8].iter().fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
        // A claim changes the plan, so that the agent clears the egress log.
        (number ^ u64::from(spec.is_warm() && self.cluster_version() >= WARM_PLANS_SINCE)).max(2)
    }

    /// Whether a sandbox was a warm instance, and may still run under the egress rules that it had then.
    pub fn is_claim_with_egress(&self, sandbox: &Sandbox) -> bool {
        let spec = &sandbox.spec;
        let Some(origin) = spec.template.origin.as_ref().filter(|_| spec.template.is_claimed()) else {
            return false;
        };
        let had_policy =
            origin.namespace.as_ref().is_some_and(|namespace| self.egress_policy(namespace).is_some());
        (had_policy || self.egress_digest(&spec.name.namespace, &spec.template) != 0)
            && self.cluster_version() >= EGRESS_NAMES_SINCE
            && self.holder_updates_egress(sandbox)
    }

    /// Whether the agent of a sandbox's current generation can change its egress rules.
    pub(crate) fn holder_updates_egress(&self, sandbox: &Sandbox) -> bool {
        let agent = sandbox.holder().and_then(|agent| self.agent(agent));
        agent.is_some_and(|agent| {
            agent.spec.effective_capabilities().updates_egress(&sandbox.spec.template.shape())
        })
    }
}
