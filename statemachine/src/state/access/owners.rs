//! Finds a principal's owner, what it reaches, and the credentials of an owner.

use std::collections::BTreeSet;
use std::ops::Bound;

use imbl::OrdMap;

use crate::access::{Credential, Principal, Role, SshKey, SshKeyOrigin, Token};
use crate::image::{Item, ItemKey};
use crate::image_name::{BlobDigest, ClusterImage};
use crate::state::{Sandbox, State};
use crate::values::ids::Label;
use crate::values::owner::{Owner, Reach};

/// What an offboarding revokes.
#[derive(Debug)]
#[non_exhaustive]
pub struct Credentials<'a> {
    /// The owner's logins or token, and the tokens that have the owner among their [creators](Token::creators).
    pub tokens: Vec<&'a Token>,
    /// The owner's keys, and those that end with the tokens.
    pub ssh_keys: Vec<&'a SshKey>,
}

impl State {
    /// Who owns what a principal creates. None: it is a gateway that has admitted its caller without a credential.
    pub fn owner_of(&self, principal: &Principal) -> Option<Owner> {
        if let Some(owner) = principal.subject.as_ref().or(principal.acts_for.as_ref()) {
            return Some(owner.clone());
        }
        (!self.is_gateway(principal)).then(|| match &principal.credential {
            Credential::Token(_) => Owner::token(&principal.name),
            Credential::Certificate { identity, .. } => Owner::certificate(identity),
        })
    }

    /// Whose resources a principal reaches.
    pub fn reach_of(&self, principal: &Principal) -> Reach {
        let is_limited = principal.role == Role::User
            && principal.namespace.as_ref().is_some_and(|own| self.is_private(own));
        if is_limited { self.owner_of(principal).map_or_default(Reach::only) } else { Reach::default() }
    }

    /// The sandboxes of a namespace that have their names.
    pub(crate) fn named_sandboxes_in<'a>(
        &'a self,
        namespace: &Label,
    ) -> impl Iterator<Item = &'a Sandbox> + use<'a> {
        let ids = self.names.get(namespace).into_iter().flat_map(OrdMap::values);
        ids.filter_map(|id| self.sandbox(id))
    }

    /// Whether a caller must not use an image of its own namespace, because it may hold the files of somebody else's
    /// sandbox. Such an image has no name, and comes from no build.
    pub fn hides_image(&self, reach: &Reach, namespace: &Label, digest: BlobDigest) -> bool {
        let image = ClusterImage { namespace: namespace.clone(), digest };
        if reach.limit().is_none()
            || self.uses.images.get(&image) > 0
            || self.image_at(namespace, &ItemKey::Image(digest)).is_none()
        {
            return false;
        }
        let is_built = self
            .builds(namespace)
            .any(|build| build.result().is_some_and(|result| result.image == Ok(digest)));
        let is_reached = self.named_sandboxes_in(namespace).any(|sandbox| {
            reach.includes(sandbox.owner())
                && sandbox.spec.template.cluster_images().any(|used| *used == image)
        });
        !is_built && !is_reached
    }

    /// Whether a blob belongs to images, and all of them are [hidden](Self::hides_image).
    pub fn hides_blob(&self, reach: &Reach, namespace: &Label, digest: BlobDigest) -> bool {
        if reach.limit().is_none() {
            return false;
        }
        let records = self.catalog_from(namespace, Bound::Included(ItemKey::Image(BlobDigest::default())));
        let images = records
            .map_while(|record| if let Item::Image(image) = &record.item { Some(image) } else { None });
        let mut with_blob = images.filter(|image| image.blobs.binary_search(&digest).is_ok()).peekable();
        with_blob.peek().is_some() && with_blob.all(|image| self.hides_image(reach, namespace, image.digest))
    }

    /// The credentials of an owner, apart from the tokens in `keep`. This scans all tokens and SSH keys.
    pub fn credentials_of(&self, owner: &Owner, keep: &[Label]) -> Credentials<'_> {
        let keep: BTreeSet<_> = keep.iter().collect();
        let is_known_to_owner = |token: &&Token| {
            token.owner().is(owner) || token.creators.iter().flatten().any(|creator| creator.is(owner))
        };
        let tokens: Vec<_> = self
            .tokens()
            .filter(is_known_to_owner)
            .filter(|token| !keep.contains(&token.spec.name))
            .collect();
        let names: BTreeSet<_> = tokens.iter().map(|token| token.spec.name.as_str()).collect();
        let ends = |key: &&SshKey| {
            key.boxes_owner().is(owner)
                || matches!(&key.origin, SshKeyOrigin::Token(name) if names.contains(name.as_str()))
        };
        let ssh_keys = self.ssh().keys(None, None).filter(ends).collect();
        Credentials { tokens, ssh_keys }
    }
}
