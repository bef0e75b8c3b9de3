//! Quotas and namespaces as tables.

use std::time::Duration;

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;

const TOTALS: [&str; 6] = ["NAMESPACE", "SANDBOXES", "CPU", "MEMORY", "STORAGE", "INHERITED"];
const RULES: [&str; 7] = ["NAMESPACE", "EACH SANDBOX", "CPU", "MEMORY", "DISK", "TTL", "RUNTIME CLASS"];
const SDKS: [&str; 5] =
    ["NAMESPACE", "TEMPLATE WARM MIN", "TEMPLATE SAVES MEMORY", "TEMPLATE RUNTIME CLASS", "PUBLIC TRAFFIC"];

/// A table of the totals, followed by those of the rules for each sandbox and of the defaults for SDKs, if there are any.
pub fn quotas<'a>(quotas: impl IntoIterator<Item = &'a v1::Quota>) -> String {
    let quotas: Vec<_> = quotas.into_iter().collect();
    if quotas.is_empty() {
        return "No quotas.".to_owned();
    }
    let mut tables = vec![output::table(&TOTALS, quotas.iter().copied().map(totals))];
    let rules: Vec<_> = quotas.iter().copied().filter_map(rules).flatten().collect();
    tables.extend((!rules.is_empty()).then(|| output::table(&RULES, rules)));
    let defaults: Vec<_> = quotas.into_iter().filter_map(sdk_defaults).collect();
    tables.extend((!defaults.is_empty()).then(|| output::table(&SDKS, defaults)));
    tables.join("\n\n")
}

/// A table of namespaces.
pub fn namespaces(namespaces: &[v1::Namespace]) -> String {
    if namespaces.is_empty() {
        return "No namespaces.".to_owned();
    }
    let row = |v1::Namespace { name, quota, waiting }: &v1::Namespace| {
        let mut row = totals(&v1::Quota { namespace: name.clone(), ..quota.clone().unwrap_or_default() });
        row.push(waiting.to_string());
        row
    };
    output::table(&[&TOTALS[..], &["WAITING"]].concat(), namespaces.iter().map(row))
}

fn name(quota: &v1::Quota) -> String {
    if quota.namespace.is_empty() { "(default quota)".to_owned() } else { quota.namespace.clone() }
}

fn limit(limit: Option<u64>, show: fn(u64) -> String) -> String {
    limit.map_or_else(|| "unlimited".to_owned(), show)
}

/// A row whose cells are `USED/LIMIT`. The default quota has only limits.
fn totals(quota: &v1::Quota) -> Vec<String> {
    let cell = |used: u64, max: Option<u64>, show: fn(u64) -> String| {
        let max = limit(max, show);
        if quota.namespace.is_empty() { max } else { format!("{}/{max}", show(used)) }
    };
    let used = quota.used.unwrap_or_default();
    let limits = quota.limits.unwrap_or_default();
    vec![
        name(quota),
        cell(used.sandboxes, limits.sandboxes, |count| count.to_string()),
        cell(used.cpu_millis, limits.cpu_millis, human::cpu),
        cell(used.memory_bytes, limits.memory_bytes, human::bytes),
        cell(used.storage_bytes, limits.storage_bytes, human::bytes),
        if quota.inherited { "yes" } else { "no" }.to_owned(),
    ]
}

/// The rows of the defaults and the maximums. An unset default is the maximum.
fn rules(quota: &v1::Quota) -> Option<[Vec<String>; 2]> {
    let rules = quota.rules.as_ref()?;
    let max = rules.max.unwrap_or_default();
    let action = if rules.stop_on_expiry() { " (stop)" } else { "" };
    let builds =
        rules.max_build_disk_bytes.map(|max| format!(" (builds {})", human::bytes(max))).unwrap_or_default();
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
