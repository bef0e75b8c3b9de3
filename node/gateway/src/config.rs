//! The gateway's settings.

use std::num::NonZeroU16;

/// The settings of a [`crate::Gateway`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// Sandboxes are reached at `PORT-ID.DOMAIN`. In lower case, with `:PORT` if clients need one.
    pub domain: Option<String>,
    /// Whether clients reach the gateway over HTTPS.
    pub https: bool,
    /// The most connections that previews hold to the sandboxes of one namespace. `None`: 32.
    pub preview_connections: Option<NonZeroU16>,
}
