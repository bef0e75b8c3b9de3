//! The names of templates in other namespaces, and which of those a user may choose.

use crate::client::Client;
use crate::error::ClientError;
use crate::{Code, v1};

/// Splits `[NAMESPACE/]NAME` into the fields `template_namespace` and `template` of a create. The cluster checks both.
pub fn split_template(text: &str) -> (String, String) {
    let split = text.split_once('/').filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
    let (namespace, name) = split.unwrap_or(("", text));
    (namespace.to_owned(), name.to_owned())
}

impl Client {
    /// Returns the template that `[NAMESPACE/]NAME` means to a user of `namespace`. A template of another namespace
    /// counts only if it is shared, even if the credentials may read it.
    pub async fn find_template(
        &self,
        namespace: &str,
        text: &str,
    ) -> Result<Option<v1::Template>, ClientError> {
        let (owner, name) = split_template(text);
        let is_own = owner.is_empty() || owner == namespace;
        let target = v1::TemplateRef { namespace: if is_own { namespace.to_owned() } else { owner }, name };
        match self.get_template(target, v1::ReadOptions::default()).await {
            Ok(found) => Ok(found.template.filter(|template| is_own || template.shared)),
            Err(error) => match error.code() {
                Some(Code::NotFound) => Ok(None),
                Some(Code::PermissionDenied | Code::InvalidArgument) if !is_own => Ok(None),
                _ => Err(error),
            },
        }
    }

    /// Lists the templates of `namespace`, and the shared templates of all others.
    pub async fn usable_templates(&self, namespace: &str) -> Result<Vec<v1::Template>, ClientError> {
        let request = v1::ListTemplatesRequest {
            namespace: namespace.to_owned(),
            include_shared: true,
            page_size: 500,
            ..Default::default()
        };
        Ok(self.list_templates(request).await?.templates)
    }
}
