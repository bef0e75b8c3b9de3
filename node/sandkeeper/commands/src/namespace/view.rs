//! Quotas and namespaces as tables.

use std::time::Duration;

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_vocabulary::fields::if_set;

use super::ratios::Ratios;

const TOTALS: [&str; 6] = ["NAMESPACE", "SANDBOXES", "CPU", "MEMORY", "STORAGE", "INHERITED"];
const RULES: [&str; 7] = ["NAMESPACE", "EACH SANDBOX", "CPU", "MEMORY", "DISK", "TTL", "RUNTIME CLASS"];
const RATIOS: [&str; 3] = ["NAMESPACE", "CPU OVERCOMMIT", "MEMORY OVERCOMMIT"];
const SDKS: [&str; 5] =
    ["NAMESPACE", "TEMPLATE WARM MIN", "TEMPLATE SAVES MEMORY", "TEMPLATE RUNTIME CLASS", "PUBLIC TRAFFIC"];

/// A table of the totals, followed by those of the rules for each sandbox, of the defaults for SDKs and of the overcommit
/// ratios, if there are any.
pub fn quotas<'a>(quotas: impl IntoIterator<Item = &'a v1::Quota>) -> String {
    let quotas: Vec<_> = quotas.into_iter().collect();
    if quotas.is_empty() {
        return "No quotas.".to_owned();
    }
    let with_devices = quotas.iter().copied().any(has_devices);
    let mut header = TOTALS.to_vec();
    header.extend(with_devices.then_some("DEVICES"));
    let row = |quota: &v1::Quota| {
        let mut row = totals(quota);
        row.extend(with_devices.then(|| devices(quota)));
        row
    };
    let mut tables = vec![output::table(&header, quotas.iter().copied().map(row))];
    let rules: Vec<_> = quotas.iter().copied().filter_map(rules).flatten().collect();
    tables.extend((!rules.is_empty()).then(|| output::table(&RULES, rules)));
    let defaults: Vec<_> = quotas.iter().copied().filter_map(sdk_defaults).collect();
    tables.extend((!defaults.is_empty()).then(|| output::table(&SDKS, defaults)));
    let ratios: Vec<_> = quotas.into_iter().filter_map(ratios).collect();
    tables.extend((!ratios.is_empty()).then(|| output::table(&RATIOS, ratios)));
    tables.join("\n\n")
}

/// A table of namespaces.
pub fn namespaces(namespaces: &[v1::Namespace]) -> String {
    if namespaces.is_empty() {
        return "No namespaces.".to_owned();
    }
    let with_devices = namespaces.iter().filter_map(|namespace| namespace.quota.as_ref()).any(has_devices);
    let any_private = namespaces.iter().any(|namespace| namespace.private);
    let row = |v1::Namespace { name, quota, waiting, private }: &v1::Namespace| {
        let quota = v1::Quota { namespace: name.clone(), ..quota.clone().unwrap_or_default() };
        let mut row = totals(&quota);
        row.push(waiting.to_string());
        row.extend(with_devices.then(|| devices(&quota)));
        row.extend(any_private.then(|| if *private { "yes" } else { "no" }.to_owned()));
        row
    };
    let mut header = [&TOTALS[..], &["WAITING"]].concat();
    header.extend(with_devices.then_some("DEVICES"));
    header.extend(any_private.then_some("PRIVATE"));
    output::table(&header, namespaces.iter().map(row))
}

fn name(quota: &v1::Quota) -> String {
    if quota.namespace.is_empty() { "(default quota)".to_owned() } else { quota.namespace.clone() }
}

fn limit(limit: Option<u64>, show: fn(u64) -> String) -> String {
    limit.map_or_else(|| "unlimited".to_owned(), show)
}

/// `USED/LIMIT`. The default quota has only limits.
fn total(quota: &v1::Quota, used: u64, max: Option<u64>, show: fn(u64) -> String) -> String {
    let max = limit(max, show);
    if quota.namespace.is_empty() { max } else { format!("{}/{max}", show(used)) }
}

fn totals(quota: &v1::Quota) -> Vec<String> {
    let used = quota.used.unwrap_or_default();
    let limits = quota.limits.unwrap_or_default();
    vec![
        name(quota),
        total(quota, used.sandboxes, limits.sandboxes, |count| count.to_string()),
        total(quota, used.cpu_millis, limits.cpu_millis, human::cpu),
        total(quota, used.memory_bytes, limits.memory_bytes, human::bytes),
        total(quota, used.storage_bytes, limits.storage_bytes, human::bytes),
        if quota.inherited { "yes" } else { "no" }.to_owned(),
    ]
}

fn has_devices(quota: &v1::Quota) -> bool {
    quota.limits.is_some_and(|limits| limits.devices.is_some())
        || quota.used.is_some_and(|used| used.devices > 0)
}

fn devices(quota: &v1::Quota) -> String {
    let used = quota.used.unwrap_or_default().devices;
    total(quota, used, quota.limits.unwrap_or_default().devices, |count| count.to_string())
}

fn ratios(quota: &v1::Quota) -> Option<Vec<String>> {
    let Ratios { cpu, memory } = Ratios::if_overcommitted(quota)?;
    Some(vec![name(quota), human::ratio(cpu), human::ratio(memory)])
}

/// The rows of the defaults and the maximums. An unset default is the maximum.
fn rules(quota: &v1::Quota) -> Option<[Vec<String>; 2]> {
    let rules = quota.rules.as_ref()?;
    if has_only_ratios(rules) {
        return None;
    }
    let max = rules.max.unwrap_or_default();
    let action = if rules.stop_on_expiry() { " (stop)" } else { "" };
    let builds = rules.max_build_disk_bytes.map_or_default(|max| format!(" (builds {})", human::bytes(max)));
    let row = |title: &str, amounts: v1::SandboxAmounts| {
        vec![
            name(quota),
            title.to_owned(),
            limit(amounts.cpu_millis.or(max.cpu_millis), human::cpu),
            limit(amounts.memory_bytes.or(max.memory_bytes), human::bytes),
            limit(amounts.disk_bytes.or(max.disk_bytes), human::bytes) + builds.as_str(),
            limit(amounts.ttl_seconds.or(max.ttl_seconds), |ttl| human::duration(Duration::from_secs(ttl)))
                + action,
            human::or_none(&rules.runtime_class),
        ]
    };
    Some([row("default", rules.defaults.unwrap_or_default()), row("maximum", max)])
}

/// The ratios have a table of their own, so they alone do not call for rows of `unlimited`.
fn has_only_ratios(rules: &v1::SandboxRules) -> bool {
    let others = v1::SandboxRules {
        defaults: rules.defaults.and_then(if_set),
        max: rules.max.and_then(if_set),
        cpu_overcommit_millis: None,
        memory_overcommit_millis: None,
        ..rules.clone()
    };
    others == v1::SandboxRules::default()
}

fn sdk_defaults(quota: &v1::Quota) -> Option<Vec<String>> {
    let rules = quota.rules.as_ref()?;
    let templates = rules.templates.as_ref()?;
    let yes_or_no = |is_on| if is_on { "yes" } else { "no" }.to_owned();
    Some(vec![
        name(quota),
        templates.warm_min().to_string(),
        yes_or_no(templates.save_memory()),
        human::or_none(&templates.runtime_class),
        yes_or_no(rules.public_traffic()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_and_ratios_are_shown_only_if_a_quota_has_them() {
        let plain = v1::Quota { namespace: "a".into(), ..Default::default() };
        assert_eq!(quotas([&plain]).lines().count(), 2);
        assert!(!quotas([&plain]).contains("DEVICES"));
        let dense = v1::Quota {
            namespace: "b".into(),
            limits: Some(v1::QuotaLimits { devices: Some(4), ..Default::default() }),
            used: Some(v1::QuotaUsage { devices: 1, ..Default::default() }),
            rules: Some(v1::SandboxRules {
                max: Some(v1::SandboxAmounts::default()),
                memory_overcommit_millis: Some(1500),
                ..Default::default()
            }),
            inherited: false,
        };
        insta::assert_snapshot!(quotas([&plain, &dense]), @r"
        NAMESPACE   SANDBOXES     CPU           MEMORY         STORAGE        INHERITED   DEVICES
        a           0/unlimited   0/unlimited   0B/unlimited   0B/unlimited   no          0/unlimited
        b           0/unlimited   0/unlimited   0B/unlimited   0B/unlimited   no          1/4

        NAMESPACE   CPU OVERCOMMIT   MEMORY OVERCOMMIT
        b           1                1.5
        ");
        let listed =
            namespaces(&[v1::Namespace { private: false, name: "b".into(), quota: Some(dense), waiting: 7 }]);
        assert!(listed.contains("WAITING   DEVICES\n") && listed.ends_with("7         1/4"), "{listed}");
    }
}
