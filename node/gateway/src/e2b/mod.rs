//! The protocols of E2B's SDKs.

pub(crate) mod api;
pub(crate) mod envd;
