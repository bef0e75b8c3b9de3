//! What the state remembers of requests and streams, so that a retry takes effect once.

pub(super) mod packing;
pub(super) mod record;
pub(super) mod stream;
pub(super) mod table;
