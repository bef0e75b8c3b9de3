//! SSH keys.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Label, Quota, Reach, Rejection, SshKey, SshKeyId, SshKeyOrigin, SshPublicKey, State, Timestamp,
};

use super::paging::{Page, PageSizes, Paging};
use super::{Fields, access, invalid};
use crate::ssh_key::{fingerprint, parse};

const PAGE_SIZES: PageSizes = PageSizes { default: 500, max: 5_000 };

pub(crate) fn public_key(text: &str) -> Result<SshPublicKey, Rejection> {
    parse(text).map_err(|error| invalid("public_key", error.to_string()))
}

pub(crate) fn quota(limits: Option<v1::QuotaLimits>) -> Quota {
    let v1::QuotaLimits { sandboxes, cpu_millis, memory_bytes, storage_bytes, devices } =
        limits.unwrap_or_default();
    Quota { sandboxes, cpu_millis, memory_bytes, storage_bytes, devices }
}

pub(crate) fn key(key: &SshKey) -> v1::SshKey {
    v1::SshKey {
        id: key.public.id().to_string(),
        namespace: key.namespace.to_string(),
        algorithm: key.public.algorithm.to_string(),
        fingerprint: fingerprint(&key.public.digest),
        comment: key.public.comment.to_string(),
        create_time: key.created.0,
        signed_up: key.origin == SshKeyOrigin::SignUp,
        grants: access::grants(key.grants),
        unverified: key.is_unverified(),
        owner: key.owner.as_ref().map(access::owner),
        expire_time: key.expires.map_or(0, |time| time.0),
        personal: key.is_personal(),
        boxes_of: key.boxes_of.map_or_default(|owner| owner.to_string()),
    }
}

/// A request for a page of keys.
pub(crate) struct KeyQuery {
    namespace: Option<Label>,
    paging: Paging<SshKeyId>,
}

impl KeyQuery {
    pub(crate) fn decode(wire: &v1::ListSshKeysRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging = Paging::decode(&mut fields, "", size, &wire.page_token, |token| token.parse().ok());
        let namespace = fields.optional("namespace", &wire.namespace);
        fields.done().map(|()| Self { namespace, paging })
    }

    pub(crate) fn page(&self, state: &State, reach: &Reach, now: Timestamp) -> Page<v1::SshKey> {
        let keys = state.ssh_keys(self.namespace.as_ref(), self.paging.after, now);
        let keys = keys.filter(|key| reach.includes(key.owner.as_ref()));
        self.paging.cut(keys.map(key), |last| last.id.clone())
    }
}
