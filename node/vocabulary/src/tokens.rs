//! The prefixes that tell the kinds of tokens apart.

/// An API token of the cluster.
pub const API_PREFIX: &str = "skt_";
/// A token with which a machine joins the cluster.
pub const JOIN_PREFIX: &str = "skj_";
/// A gateway's token for one sandbox.
pub const SANDBOX_PREFIX: &str = "sks_";
/// A gateway's token for the previews of one sandbox.
pub const PREVIEW_PREFIX: &str = "skp_";
/// A gateway's token for one volume.
pub const VOLUME_PREFIX: &str = "skv_";
/// A gateway's token for uploading the files of a template's build.
pub const BUILD_FILES_PREFIX: &str = "skf_";

/// All of the above, for the code that hides tokens.
pub const PREFIXES: [&str; 6] =
    [API_PREFIX, JOIN_PREFIX, SANDBOX_PREFIX, PREVIEW_PREFIX, VOLUME_PREFIX, BUILD_FILES_PREFIX];
