//! The name that E2B's SDKs know a sandbox's template by.

use sandkeeper_client::v1;
use sandkeeper_vocabulary::labels;

/// E2B's name for the sandbox's template. That of another namespace is `NAMESPACE/NAME`.
pub(crate) fn template_id(sandbox: &v1::Sandbox) -> String {
    match (sandbox.labels.get(labels::TEMPLATE), sandbox.template.split_once('/')) {
        (Some(name), Some((namespace, _))) => format!("{namespace}/{name}"),
        (name, _) => name.unwrap_or(&sandbox.template).clone(),
    }
}
