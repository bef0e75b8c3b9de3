//! The name that E2B's SDKs know a sandbox's template by.

use sandkeeper_client::v1;

/// E2B's name for the template or snapshot. Built templates have it, and forks, for which the cluster records none.
pub(crate) const TEMPLATE_LABEL: &str = "sandkeeper/template";

/// E2B's name for the sandbox's template. That of another namespace is `NAMESPACE/NAME`.
pub(crate) fn template_id(sandbox: &v1::Sandbox) -> String {
    match (sandbox.labels.get(TEMPLATE_LABEL), sandbox.template.split_once('/')) {
        (Some(name), Some((namespace, _))) => format!("{namespace}/{name}"),
        (name, _) => name.unwrap_or(&sandbox.template).clone(),
    }
}
