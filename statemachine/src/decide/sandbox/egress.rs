//! Checks that the egress rules of a sandbox, and the policy of its namespace, can be enforced.

use smol_str::SmolStr;

use crate::access::Secret;
use crate::access::egress_rules::{EgressChange, EgressHeader};
use crate::draft::Draft;
use crate::fleet::capabilities::Capabilities;
use crate::limits::{MAX_NEWLY_GOVERNED, check_egress};
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::spec::network::NetworkMode;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{Phase, Sandbox};
use crate::values::ids::Label;

/// The most sandboxes that a rejection names.
const MAX_NAMED_SANDBOXES: usize = 5;
const ON_HOST_NETWORK: &str = "uses the host's network";

impl Draft {
    pub(in crate::decide) fn secret_named(
        &self,
        namespace: &Label,
        name: &SmolStr,
    ) -> Result<&Secret, Rejection> {
        let missing = || Rejection::SecretNotFound { namespace: namespace.clone(), name: name.clone() };
        self.state().secret(namespace, name).ok_or_else(missing)
    }

    fn require_secrets<'a>(
        &self,
        namespace: &Label,
        headers: impl IntoIterator<Item = &'a EgressHeader>,
    ) -> Result<(), Rejection> {
        let mut names = headers.into_iter().flat_map(|header| &header.secrets);
        names.try_for_each(|name| self.secret_named(namespace, name).map(drop))
    }

    /// Checks that the secrets of a new sandbox exist, and subjects it to the policy of its namespace.
    pub(in crate::decide) fn govern(&self, spec: &mut SandboxSpec) -> Result<(), Rejection> {
        let namespace = &spec.name.namespace;
        self.require_secrets(namespace, &spec.template.options().egress_options().headers)?;
        if self.state().egress_policy(namespace).is_none() {
            return Ok(());
        }
        if let Some(obstacle) = self.obstacle_to_policy(&spec.template) {
            return Err(Rejection::FailedPrecondition(format!(
                "namespace {namespace} has an egress policy, which cannot be enforced for a sandbox that {obstacle}; \
                 use an image and network BRIDGE"
            )));
        }
        spec.template = spec.template.governed(NetworkMode::Bridge).into();
        Ok(())
    }

    fn obstacle_to_policy(&self, spec: &SharedSpec) -> Option<&'static str> {
        if spec.network.mode == Some(NetworkMode::Host) {
            return Some(ON_HOST_NETWORK);
        }
        self.is_host_program(spec).then_some("runs directly on its host")
    }

    /// Checks that a policy could be enforced for all sandboxes that a namespace has.
    pub(in crate::decide) fn check_governable(&self, namespace: &Label) -> Result<(), Rejection> {
        let state = self.state();
        if state.usage(namespace).sandboxes > MAX_NEWLY_GOVERNED {
            return Err(Rejection::FailedPrecondition(format!(
                "namespace {namespace} has more than {MAX_NEWLY_GOVERNED} sandboxes, which is the limit for its first \
                 egress policy; terminate some"
            )));
        }
        let describe = |sandbox: &Sandbox| {
            let obstacle = self.obstacle_to_policy(&sandbox.spec.template).map(str::to_owned);
            let obstacle = obstacle.or_else(|| {
                self.obstacle_of_allocations(
                    sandbox,
                    &sandbox.spec.template.governed(sandbox.mode_for_egress()),
                )
            });
            Some(format!("{} {}", sandbox.spec.name.name, obstacle?))
        };
        let own = state.sandboxes().filter(|sandbox| sandbox.spec.name.namespace == *namespace);
        let live = own.filter(|sandbox| sandbox.status.phase != Phase::Terminating);
        // One more than the limit shows whether there are others.
        let mut obstacles: Vec<_> = live.filter_map(describe).take(MAX_NAMED_SANDBOXES + 1).collect();
        if obstacles.is_empty() {
            return Ok(());
        }
        if let Some(further) = obstacles.get_mut(MAX_NAMED_SANDBOXES) {
            "and more".clone_into(further);
        }
        Err(Rejection::FailedPrecondition(format!(
            "an egress policy cannot be enforced for all sandboxes of namespace {namespace}: {}; terminate them first, \
             or empty the pool of a warm instance's template",
            obstacles.join(", ")
        )))
    }

    /// Why a sandbox cannot take on the egress rules of `new` where it is.
    fn obstacle_of_allocations(&self, sandbox: &Sandbox, new: &SharedSpec) -> Option<String> {
        let shape = new.shape();
        sandbox.status.held.iter().find_map(|held| {
            if held.connection.mode == NetworkMode::Host {
                return Some(ON_HOST_NETWORK.to_owned());
            }
            let capabilities = self.state().agent(&held.agent)?.spec.effective_capabilities();
            let missing = if held.connection.mode == NetworkMode::None || capabilities.updates_egress(&shape)
            {
                capabilities.missing(&shape)?.describe().name
            } else {
                Capabilities::EGRESS_NAMES.to_owned()
            };
            Some(format!("is on agent {}, which lacks the capability {missing:?}", held.agent))
        })
    }

    /// The spec of a sandbox after a change of its egress rules. None: nothing changes.
    pub(in crate::decide) fn changed_egress(
        &self,
        sandbox: &Sandbox,
        change: &EgressChange,
    ) -> Result<Option<SharedSpec>, Rejection> {
        let name = &sandbox.spec.name;
        let old = &sandbox.spec.template;
        let new = old.with_egress(change, sandbox.mode_for_egress());
        if new.options == old.options {
            return Ok(None);
        }
        check_egress(new.options()).map_err(Rejection::Invalid)?;
        let obstacle = if old.network.mode == Some(NetworkMode::Host) {
            Some(ON_HOST_NETWORK.to_owned())
        } else {
            self.obstacle_of_allocations(sandbox, &new)
        };
        if let Some(obstacle) = obstacle {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot change the egress rules of {name}: it {obstacle}; create a new sandbox with the rules"
            )));
        }
        if new.options().egress_options().intercept != old.options().egress_options().intercept {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot add a header to {name}: its programs do not trust the proxy's authority; create the sandbox or \
                 its template with --egress-intercept or --egress-header"
            )));
        }
        // A deleted secret in a header that stays must not keep a caller from narrowing the rules.
        let is_new = |header: &&EgressHeader| !old.options().egress_options().headers.contains(header);
        self.require_secrets(&name.namespace, change.headers.iter().flatten().filter(is_new))?;
        Ok(Some(new))
    }
}
