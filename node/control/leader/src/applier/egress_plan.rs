//! Builds the egress plans of sandboxes: their rules, their headers with secrets filled in, and certificates.

use std::collections::{BTreeMap, HashMap};

use sandkeeper_control_wire::{egress_rules, egress_sources};
use sandkeeper_egress_rules::HeaderRule;
use sandkeeper_pki::Issued;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{EgressAuthority, Label, SandboxId, SandboxSpec, State};

use crate::secrets::Secrets;

/// The most certificates that are kept for one agent.
const MAX_CERTIFICATES: usize = 256;

/// Builds the plans for one agent. Its sandboxes share the certificate of a server.
pub(super) struct Planner {
    secrets: Secrets,
    /// By the certificate of the authority, and the name of the server.
    certificates: HashMap<(String, String), Issued>,
}

/// Why the requests to a server are refused.
enum Unavailable {
    /// The state lacks a secret.
    Deleted(String),
    /// This node cannot decrypt something. That may pass without a change of the state.
    Unreadable(String),
}

impl Planner {
    pub(super) fn new(secrets: Secrets) -> Self {
        Self { secrets, certificates: HashMap::new() }
    }

    /// The plan of a sandbox. If this node cannot decrypt a part of it, its digest is not the one that the state wants.
    pub(super) fn plan(&mut self, state: &State, id: &SandboxId, spec: &SandboxSpec) -> v1::EgressPlan {
        let namespace = &spec.name.namespace;
        let options = spec.template.options();
        let egress = options.egress_options();
        let wanted = state.egress_digest(namespace, &spec.template);
        let mut servers: BTreeMap<_, Vec<HeaderRule>> = BTreeMap::new();
        for rule in egress.headers.iter().filter_map(|header| header.rule.parse::<HeaderRule>().ok()) {
            servers.entry((rule.host.to_string(), rule.port)).or_default().push(rule);
        }
        let authority = state.authority_of(id).filter(|_| egress.intercept);
        let mut hosts = Vec::new();
        let mut digest = wanted;
        for ((name, port), rules) in servers {
            let mut host = v1::InterceptedHost { name, port: port.into(), ..v1::InterceptedHost::default() };
            match self.fill(state, authority, namespace, &rules, &mut host) {
                Ok(()) => {}
                Err(Unavailable::Deleted(why)) => host.unavailable = why,
                Err(Unavailable::Unreadable(why)) => {
                    host.unavailable = why;
                    // Any other digest keeps the sandbox unconfirmed, so the plan is built and sent again.
                    digest = (!wanted).max(2);
                }
            }
            hosts.push(host);
        }
        v1::EgressPlan {
            digest,
            warm: spec.template.is_warm(),
            own: Some(egress_rules(&options.egress_rules())).filter(|own| *own != v1::EgressRules::default()),
            policy: state.egress_policy(namespace).map(egress_rules),
            hosts,
            sources: Some(egress_sources(state, spec)),
            authority: authority.map_or_default(|authority| authority.certificate.clone()),
        }
    }

    /// Sets the certificate of a server, and then all of its headers or none.
    fn fill(
        &mut self,
        state: &State,
        authority: Option<&EgressAuthority>,
        namespace: &Label,
        rules: &[HeaderRule],
        host: &mut v1::InterceptedHost,
    ) -> Result<(), Unavailable> {
        let Issued { certificate, key } =
            self.certificate(authority, &host.name).map_err(Unavailable::Unreadable)?;
        host.certificate = certificate;
        host.key = key;
        let value = |name: &str| match state.secret(namespace, name) {
            Some(secret) => {
                self.secrets.open_named(secret).map_err(|error| Unavailable::Unreadable(error.to_string()))
            }
            None => Err(Unavailable::Deleted(format!(
                "the secret {name} was deleted; set it again with `sandkeeper secret set {name}`"
            ))),
        };
        let headers = rules.iter().map(|rule| rule.render(value).map(|value| (rule.name.clone(), value)));
        host.headers = headers.collect::<Result<_, _>>()?;
        Ok(())
    }

    fn certificate(&mut self, stored: Option<&EgressAuthority>, host: &str) -> Result<Issued, String> {
        let stored = stored.ok_or("the cluster has no egress authority")?;
        let key = (stored.certificate.clone(), host.to_owned());
        if let Some(known) = self.certificates.get(&key) {
            return Ok(known.clone());
        }
        let authority = self.secrets.open_authority(stored).map_err(|error| error.to_string())?;
        let issued = authority
            .issue(host)
            .map_err(|error| format!("cannot issue a certificate for {host}: {error}"))?;
        if self.certificates.len() >= MAX_CERTIFICATES {
            self.certificates.clear();
        }
        self.certificates.insert(key, issued.clone());
        Ok(issued)
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{
        AccessCommand, Actor, CLUSTER_VERSION, Command, EgressChange, EgressCommand, EgressHeader, Labels,
        NewSecret, SandboxOptions, SharedSpec,
    };
    use test_lives::world::World;

    use super::*;

    fn run(world: &mut World, command: EgressCommand) {
        world.run(Command::Access(Box::new(AccessCommand::Egress(command))), Actor::Leader);
    }

    #[test]
    fn a_plan_has_the_values_of_secrets_or_says_why_not() {
        let mut world = World::with_agent();
        let secrets = Secrets::with_keys(&[1]);
        let namespace = Label::default_name();
        world.run(Command::UpgradeCluster { version: CLUSTER_VERSION }, Actor::Leader);
        run(&mut world, EgressCommand::SetAuthority(secrets.new_authority().unwrap()));
        let new = NewSecret {
            sealed: secrets.keys().unwrap().seal_named(&namespace, "1", "KEY", "hunter2"),
            namespace: namespace.clone(),
            name: "KEY".into(),
            labels: Labels::new(),
            replaces_labels: false,
            must_be_new: false,
            expected_id: None,
        };
        run(&mut world, EgressCommand::SetSecret(new));
        let rule = "api.test=Authorization: Bearer ${secret:KEY}".to_owned();
        let headers =
            Some(vec![EgressHeader { key: "a".into(), rule, encoded: None, secrets: vec!["KEY".into()] }]);
        let mut options = SandboxOptions::default();
        options.change_egress(&EgressChange { headers, ..EgressChange::default() });
        let shared = SharedSpec { options: options.stored(), ..SharedSpec::default() };
        let spec = SandboxSpec::new(World::name("web"), shared, "1".parse().unwrap());
        let wanted = |world: &World| world.state.egress_digest(&namespace, &spec.template);

        let id: SandboxId = "0".repeat(32).parse().unwrap();
        let mut planner = Planner::new(secrets);
        let plan = planner.plan(&world.state, &id, &spec);
        assert_eq!(
            (plan.digest, plan.hosts[0].headers["Authorization"].as_str()),
            (wanted(&world), "Bearer hunter2")
        );
        assert!(plan.authority.contains("CERTIFICATE") && plan.hosts[0].key.contains("PRIVATE KEY"));

        let plan = Planner::new(Secrets::with_keys(&[2])).plan(&world.state, &id, &spec);
        assert!(plan.digest != wanted(&world) && plan.hosts[0].unavailable.contains("lacks the key"));

        run(&mut world, EgressCommand::DeleteSecret { namespace: namespace.clone(), name: "KEY".into() });
        let plan = planner.plan(&world.state, &id, &spec);
        assert!(plan.digest == wanted(&world) && plan.hosts[0].unavailable.contains("was deleted"));
    }
}
