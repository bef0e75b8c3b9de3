//! Authenticates and authorizes every call on the API port.

#[allow(dead_code)]
mod caller;

pub(crate) use caller::Caller;
