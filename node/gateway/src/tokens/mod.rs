//! Signs the gateway's own tokens, and caches what the cluster knows about its tokens.

pub(crate) mod identities;
pub(crate) mod lookups;
pub(crate) mod providers;
pub(crate) mod signers;
pub(crate) mod signing;
