//! Limits on reset HTTP/2 streams. A connection that exceeds one is closed, with all of its calls.
//!
//! Every call that times out or is cancelled resets its stream. The library's defaults close a connection after a pause
//! of its peer that a few dozen calls did not outlast.

/// The most streams that a client has opened and reset before the server accepts them. They pile up in the socket while
/// the server is paused.
pub(crate) const MAX_PENDING_RESETS: usize = 16_384;

/// How many of its own resets a client remembers, each for a second. It ignores late responses to them.
pub(crate) const REMEMBERED_RESETS: usize = 1_024;

/// The most stream errors in the lifetime of a connection. A frame for a forgotten stream counts as one.
pub(crate) const MAX_STREAM_ERRORS: usize = 1_000_000;
