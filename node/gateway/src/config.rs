//! The gateway's settings.

/// The settings of a [`crate::Gateway`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// Sandboxes are reached at `PORT-ID.DOMAIN`. In lower case, with `:PORT` if clients need one.
    pub domain: Option<String>,
    /// Whether clients reach the gateway over HTTPS.
    pub https: bool,
}
