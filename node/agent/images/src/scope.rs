//! Keeps the image content of namespaces apart, so that knowing a digest grants nothing.
//!
//! Cluster images, and images pulled with a tenant's login, are in the scope of their namespace. All others are public,
//! because every sandbox could ask for them by name. A pull never finds the blobs and layers of another namespace.

use std::collections::HashMap;
use std::sync::Arc;

use sandkeeper_image_format::manifest::digest;
use sandkeeper_image_format::name::ImageName;
use sandkeeper_vocabulary::labels::SCOPE_PREFIX;

/// Whose content a store reads and writes. The default is the public scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Scope(Option<Arc<str>>);

impl Scope {
    /// A namespace is represented by 128 bits of its hash, which suit file names and labels.
    pub(super) fn for_namespace(namespace: &str) -> Self {
        Self(Some(digest(namespace.as_bytes())["sha256:".len()..][..32].into()))
    }

    pub(super) fn for_image(name: &ImageName) -> Self {
        name.owner().map_or_default(Self::for_namespace)
    }

    pub(super) fn is_public(&self) -> bool {
        self.0.is_none()
    }

    /// The key of a blob or layer. A valid digest has one colon, so no image can spell the key of a private scope.
    pub(super) fn key(&self, digest: &str) -> String {
        self.append(digest, ':')
    }

    /// Makes `text` specific to a private scope.
    pub(super) fn append(&self, text: &str, separator: char) -> String {
        self.0.as_ref().map_or_else(|| text.to_owned(), |id| format!("{text}{separator}{id}"))
    }

    /// The label that adds a blob in containerd to this scope.
    pub(super) fn label(&self) -> (String, String) {
        (format!("{SCOPE_PREFIX}{}", self.0.as_deref().unwrap_or("public")), "true".to_owned())
    }

    /// Whether it may use a blob in containerd that has these labels. A blob without any scope's label is public.
    pub(super) fn may_use(&self, labels: &HashMap<String, String>) -> bool {
        let (own_label, _) = self.label();
        labels.contains_key(&own_label) || !labels.keys().any(|key| key.starts_with(SCOPE_PREFIX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_key_is_not_a_valid_digest() {
        let digest = digest(b"layer");
        assert_eq!(Scope::default().key(&digest), digest);
        assert_ne!(Scope::for_namespace("a").key(&digest), Scope::for_namespace("b").key(&digest));
        for digest in [digest.as_str(), "sha1:abcd"] {
            assert!(Scope::for_namespace("a").key(digest).parse::<oci_spec::image::Digest>().is_err());
        }
    }

    #[test]
    fn a_labelled_blob_is_only_for_its_scopes() {
        let scopes = [Scope::default(), Scope::for_namespace("a"), Scope::for_namespace("b")];
        let users = |labels: HashMap<_, _>| scopes.each_ref().map(|scope| scope.may_use(&labels));
        assert_eq!(users(HashMap::new()), [true; 3]);
        assert_eq!(users([scopes[1].label()].into()), [false, true, false]);
        assert_eq!(users([scopes[1].label(), scopes[0].label()].into()), [true, true, false]);
    }
}
