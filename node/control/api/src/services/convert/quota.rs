//! Quotas, and their rules for each sandbox.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessCommand, Amounts, Label, Overcommit, QuotaChange, Rejection, RulesChange, SandboxRules,
    SdkDefaultsChange, State,
};

use super::Fields;

/// A decoded `SetQuotaRequest`.
pub(crate) struct Change {
    /// None for the default quota.
    pub namespace: Option<Label>,
    pub command: AccessCommand,
}

/// Decodes a change.
pub(crate) fn change(wire: &v1::SetQuotaRequest) -> Result<Change, Rejection> {
    let mut fields = Fields::default();
    let namespace = (!wire.default_quota).then(|| fields.label_or_default("namespace", &wire.namespace));
    fields.require(
        !wire.default_quota || wire.namespace.is_empty(),
        "namespace",
        "must be empty for the default quota",
    );
    let limits = wire.limits.unwrap_or_default();
    let asked = wire.rules.clone().unwrap_or_default();
    let mut unset = Unset { names: wire.unset.iter().map(String::as_str).collect(), conflicts: false };
    let change = QuotaChange {
        sandboxes: unset.take_change("sandboxes", limits.sandboxes),
        cpu_millis: unset.take_change("cpu_millis", limits.cpu_millis),
        memory_bytes: unset.take_change("memory_bytes", limits.memory_bytes),
        storage_bytes: unset.take_change("storage_bytes", limits.storage_bytes),
        devices: unset.take_change("devices", limits.devices),
    };
    let mut rules = RulesChange::default();
    for (kind, amounts, wire) in
        [("defaults", &mut rules.defaults, asked.defaults), ("max", &mut rules.max, asked.max)]
    {
        let v1::SandboxAmounts { cpu_millis, memory_bytes, disk_bytes, ttl_seconds } =
            wire.unwrap_or_default();
        amounts.cpu_millis = unset.take_change(&format!("{kind}.cpu_millis"), cpu_millis);
        amounts.memory_bytes = unset.take_change(&format!("{kind}.memory_bytes"), memory_bytes);
        amounts.disk_bytes = unset.take_change(&format!("{kind}.disk_bytes"), disk_bytes);
        amounts.ttl_seconds = unset.take_change(&format!("{kind}.ttl_seconds"), ttl_seconds);
    }
    rules.stop_on_expiry = asked.stop_on_expiry;
    rules.max_build_disk_bytes = unset.take_change("max_build_disk_bytes", asked.max_build_disk_bytes);
    let overcommit = Overcommit::new(
        unset.take_change("cpu_overcommit_millis", asked.cpu_overcommit_millis),
        unset.take_change("memory_overcommit_millis", asked.memory_overcommit_millis),
    );
    // A cluster below version 19 rejects a command that has this field.
    rules.overcommit = (overcommit != Overcommit::default()).then_some(overcommit);
    let class = Some(asked.runtime_class).filter(|class| !class.is_empty());
    rules.runtime_class = unset.take_change("runtime_class", class.map(Into::into));
    let templates = asked.templates.unwrap_or_default();
    let mut sdk = SdkDefaultsChange::default();
    sdk.warm_min = templates.warm_min;
    sdk.save_memory = templates.save_memory;
    let class = Some(templates.runtime_class).filter(|class| !class.is_empty());
    sdk.runtime_class = unset.take_change("templates.runtime_class", class.map(Into::into));
    sdk.public_traffic = asked.public_traffic;
    rules.sdk = (sdk != SdkDefaultsChange::default()).then(|| Box::new(sdk));
    let known = "must contain only sandboxes, cpu_millis, memory_bytes, storage_bytes, devices, runtime_class, \
                 max_build_disk_bytes, templates.runtime_class, cpu_overcommit_millis, memory_overcommit_millis, and \
                 amounts such as defaults.cpu_millis or max.ttl_seconds";
    fields.require(unset.names.is_empty(), "unset", known);
    fields.require(!unset.conflicts, "unset", "must not name a limit that is also set");
    let keeps_rules = rules == RulesChange::default();
    let changes = !keeps_rules || change != QuotaChange::default();
    fields.require(changes || wire.delete, "limits", "must set or unset at least one limit");
    fields.require(!(changes && wire.delete), "delete", "cannot be combined with limits or rules");
    fields.done()?;
    let command = match namespace.clone() {
        // A cluster below version 16 knows only this command.
        Some(namespace) if changes && keeps_rules => AccessCommand::SetQuota { namespace, change },
        namespace => {
            AccessCommand::ChangeQuota { namespace, change: changes.then(|| Box::new((change, rules))) }
        }
    };
    Ok(Change { namespace, command })
}

/// The names in `unset` that are not decoded yet.
struct Unset<'a> {
    names: Vec<&'a str>,
    conflicts: bool,
}

impl Unset<'_> {
    #[allow(clippy::option_option, reason = "a change keeps, removes or sets a value")]
    fn take_change<T>(&mut self, name: &str, value: Option<T>) -> Option<Option<T>> {
        let is_unset = self.names.contains(&name);
        self.names.retain(|other| *other != name);
        self.conflicts |= is_unset && value.is_some();
        (is_unset || value.is_some()).then_some(value)
    }
}

/// The quota and the usage of a namespace. None: the default quota.
pub(crate) fn quota(state: &State, namespace: Option<&Label>) -> v1::Quota {
    let own = state.own_quota(namespace);
    let default = state.own_quota(None);
    let inherited = own.is_none() && default.is_some();
    let (limits, rules) = own.or(default).unwrap_or_default();
    v1::Quota {
        namespace: namespace.map_or_default(ToString::to_string),
        limits: Some(v1::QuotaLimits {
            sandboxes: limits.sandboxes,
            cpu_millis: limits.cpu_millis,
            memory_bytes: limits.memory_bytes,
            storage_bytes: limits.storage_bytes,
            devices: limits.devices,
        }),
        used: namespace.map(|namespace| state.usage(namespace)).map(|used| v1::QuotaUsage {
            sandboxes: used.sandboxes,
            cpu_millis: used.cpu_millis,
            memory_bytes: used.memory_bytes,
            storage_bytes: used.storage_bytes,
            devices: used.devices,
        }),
        rules: (rules != SandboxRules::default()).then(|| v1::SandboxRules {
            defaults: Some(amounts(rules.defaults)),
            max: Some(amounts(rules.max)),
            stop_on_expiry: rules.stop_on_expiry.map(|()| true),
            max_build_disk_bytes: rules.max_build_disk_bytes,
            cpu_overcommit_millis: rules.overcommit.and_then(|ratios| ratios.cpu_millis),
            memory_overcommit_millis: rules.overcommit.and_then(|ratios| ratios.memory_millis),
            runtime_class: rules.runtime_class.unwrap_or_default().into(),
            public_traffic: rules.sdk.as_ref().map(|sdk| sdk.public_traffic),
            templates: rules.sdk.map(|sdk| v1::TemplateDefaults {
                warm_min: Some(sdk.warm_min),
                save_memory: Some(sdk.save_memory),
                runtime_class: sdk.runtime_class.unwrap_or_default().into(),
            }),
        }),
        inherited,
    }
}

fn amounts(Amounts { cpu_millis, memory_bytes, disk_bytes, ttl_seconds, .. }: Amounts) -> v1::SandboxAmounts {
    v1::SandboxAmounts { cpu_millis, memory_bytes, disk_bytes, ttl_seconds }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, CLUSTER_VERSION, Command, Request};
    use test_lives::world::World;

    use super::*;

    fn set(world: &mut World, wire: &v1::SetQuotaRequest) -> Result<v1::Quota, Rejection> {
        let Change { namespace, command } = change(wire)?;
        let command = Command::Access(Box::new(command));
        world.ask(&Request { actor: Actor::Client("test".into()), id: None, command })?;
        Ok(quota(&world.state, namespace.as_ref()))
    }

    fn with_ratios(cpu: Option<u32>, memory: Option<u32>) -> v1::SetQuotaRequest {
        let rules = v1::SandboxRules {
            cpu_overcommit_millis: cpu,
            memory_overcommit_millis: memory,
            ..Default::default()
        };
        v1::SetQuotaRequest { rules: Some(rules), ..Default::default() }
    }

    #[test]
    fn ratios_and_the_limit_on_devices_are_set_kept_and_removed() {
        let mut world = World::with_agent();
        world.run(Command::UpgradeCluster { version: CLUSTER_VERSION }, Actor::Leader);
        let limits = Some(v1::QuotaLimits { devices: Some(2), ..Default::default() });
        let all = v1::SetQuotaRequest { limits, ..with_ratios(Some(20_000), Some(1_500)) };
        assert_eq!(set(&mut world, &all).unwrap().limits, limits);

        let unset = vec!["devices".into(), "cpu_overcommit_millis".into()];
        let found = set(&mut world, &v1::SetQuotaRequest { unset, ..Default::default() }).unwrap();
        assert_eq!(found.limits.unwrap().devices, None);
        let rules = found.rules.unwrap();
        assert_eq!((rules.cpu_overcommit_millis, rules.memory_overcommit_millis), (None, Some(1_500)));

        let unset = vec!["cpu_overcommit_millis".into()];
        for invalid in [
            with_ratios(Some(999), None),
            with_ratios(None, Some(1_000_001)),
            v1::SetQuotaRequest { unset, ..with_ratios(Some(2_000), None) },
        ] {
            assert!(matches!(set(&mut world, &invalid), Err(Rejection::Invalid(_))), "{invalid:?}");
        }
    }
}
