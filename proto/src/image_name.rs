//! The full form of an image's name, in which heartbeats report it.

use std::borrow::Cow;

const DOCKER_HUB: &str = "docker.io";

/// The parts of `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`, with Docker's defaults.
#[derive(Debug)]
#[non_exhaustive]
pub struct Parts<'a> {
    /// `host` or `host:port`.
    pub registry: &'a str,
    /// The path in the registry.
    pub repository: Cow<'a, str>,
    /// The tag, if the name has one.
    pub tag: Option<&'a str>,
    /// The digest, if the name has one.
    pub digest: Option<&'a str>,
}

/// The tag of a name that has neither a tag nor a digest.
pub const DEFAULT_TAG: &str = "latest";

/// Splits a name without validating it.
pub fn split(name: &str) -> Parts<'_> {
    let (name, digest) = name.split_once('@').map_or((name, None), |(name, digest)| (name, Some(digest)));
    let (registry, rest) = match name.split_once('/') {
        Some(("index.docker.io", rest)) => (DOCKER_HUB, rest),
        Some((host, rest)) if host == "localhost" || host.contains(['.', ':']) => (host, rest),
        _ => (DOCKER_HUB, name),
    };
    let (path, tag) = rest.split_once(':').map_or((rest, None), |(path, tag)| (path, Some(tag)));
    let is_official = registry == DOCKER_HUB && !path.contains('/');
    let repository = if is_official { format!("library/{path}").into() } else { path.into() };
    Parts { registry, repository, tag, digest }
}
