//! The limits of `MultiplexWrites`, which both ends must know.

/// The most unfinished writes of a session: as many as a connection may have plain calls.
pub const MAX_WRITES: usize = 1_024;
/// The largest write, with its metadata. A larger one would delay the others, and gain little.
pub const MAX_WRITE_BYTES: usize = 32 * 1024;
/// The most metadata entries of a write.
pub const MAX_METADATA_ENTRIES: usize = 32;
/// The largest request message.
pub const MAX_REQUEST_BYTES: usize = 256 * 1024;
/// Senders add nothing more to a message of this size.
pub const FULL_MESSAGE_BYTES: usize = 64 * 1024;
