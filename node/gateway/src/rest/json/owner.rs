//! The owner of a resource.

use sandkeeper_client::v1;
use serde::Serialize;

/// Who owns a resource. One without an owner is open to its namespace.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(in crate::rest) struct Owner {
    /// `ISSUER:SUBJECT`, `token:NAME`, `certificate:IDENTITY` or `key:ID`.
    id: String,
    /// What its issuer called it, usually an email address. It may be empty, and identifies nobody.
    name: String,
}

impl From<v1::Owner> for Owner {
    fn from(v1::Owner { id, name }: v1::Owner) -> Self {
        Self { id, name }
    }
}
