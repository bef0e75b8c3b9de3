//! Image names. `busybox`, `docker.io/library/busybox` and `docker.io/library/busybox:latest` are equivalent.

use std::fmt;
use std::sync::LazyLock;

use oci_spec::distribution::{ParseError, Reference};
use regex::Regex;
use sandkeeper_proto::image_name::{self, DEFAULT_TAG, Parts};

use crate::error::ImageError;

/// The host in the store's names of cluster images, `cluster.invalid/NAMESPACE@DIGEST`. It never resolves (RFC 2606).
const CLUSTER_HOST: &str = "cluster.invalid";

const MAX_REPOSITORY_BYTES: usize = 255;
const MAX_TAG_CHARS: usize = 128;

static GRAMMAR: LazyLock<Regex> = LazyLock::new(|| {
    let label = "[[:alnum:]]+(?:-+[[:alnum:]]+)*";
    let word = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let name = format!(r"(?:{label}(?:\.{label})*(?::[0-9]+)?/)?{word}(?:/{word})*");
    Regex::new(&format!(r"^{name}(?::\w[\w.-]*)?(?:@[[:alnum:]]+:[[:xdigit:]]+)?$"))
        .expect("the pattern is valid")
});

/// Accepts the same names as the parser of [`Reference`]. That one counts the tag's length in its regular expression, which
/// therefore takes 8 MiB, and 6 MiB more for each of up to nine threads that use it.
fn parse_reference(text: &str) -> Result<Reference, ParseError> {
    let Parts { registry, repository, tag, digest, .. } = image_name::split(text);
    if !GRAMMAR.is_match(text) || tag.is_some_and(|tag| tag.chars().count() > MAX_TAG_CHARS) {
        return Err(if text.is_empty() { ParseError::NameEmpty } else { ParseError::ReferenceInvalidFormat });
    }
    if repository.len() > MAX_REPOSITORY_BYTES {
        return Err(ParseError::NameTooLong);
    }
    match digest.and_then(|digest| digest.split_once(':')).map(|(algorithm, hex)| (algorithm, hex.len())) {
        None | Some(("sha256", 64) | ("sha384", 96) | ("sha512", 128)) => {}
        Some(("sha256" | "sha384" | "sha512", _)) => return Err(ParseError::DigestInvalidLength),
        Some(_) => return Err(ParseError::DigestUnsupported),
    }
    let registry = registry.to_owned();
    let repository = repository.into_owned();
    Ok(match (tag, digest) {
        (_, None) => Reference::with_tag(registry, repository, tag.unwrap_or(DEFAULT_TAG).into()),
        (None, Some(digest)) => Reference::with_digest(registry, repository, digest.into()),
        (Some(tag), Some(digest)) => {
            Reference::with_tag_and_digest(registry, repository, tag.into(), digest.into())
        }
    })
}

/// A fully qualified name, as containerd and its tools write it: registry, repository, and tag or digest.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ImageName(Reference);

impl ImageName {
    /// Parses and normalizes a name.
    ///
    /// # Errors
    /// If it is not a valid image reference.
    pub fn parse(text: &str) -> Result<Self, ImageError> {
        let parsed = parse_reference(text.trim());
        parsed.map(Self).map_err(|source| ImageError::Name { name: text.to_owned(), source })
    }

    /// The store's name for an image of a namespace. Heartbeats report it, and users never give it.
    pub fn in_cluster(namespace: &str, digest: &str) -> Result<Self, ImageError> {
        Self::parse(&format!("{CLUSTER_HOST}/{namespace}@{digest}"))
    }

    /// Rejects a user's name that could be taken for one of [`Self::in_cluster`].
    pub fn check_unreserved(text: &str) -> Result<(), ImageError> {
        let host = text.trim().split_once('/').and_then(|(host, _)| host.split(':').next());
        if host.is_some_and(|host| host.trim_end_matches('.').eq_ignore_ascii_case(CLUSTER_HOST)) {
            let why = format!("the host {CLUSTER_HOST} is reserved; use a name from `sandkeeper image list`");
            return Err(ImageError::Refused { name: text.to_owned(), why });
        }
        Ok(())
    }

    /// The namespace that owns the image. `None`: it is public.
    pub fn owner(&self) -> Option<&str> {
        (self.registry() == CLUSTER_HOST).then(|| self.0.repository())
    }

    /// The reference for registry requests.
    pub fn reference(&self) -> &Reference {
        &self.0
    }

    /// The digest, if the name pins one.
    pub fn digest(&self) -> Option<&str> {
        self.0.digest()
    }

    /// The name of the image with `digest` in this repository. It does not depend on any tag.
    pub fn pinned(&self, digest: &str) -> Self {
        Self(self.0.clone_with_digest(digest.to_owned()))
    }

    /// The registry's `host` or `host:port`.
    pub fn registry(&self) -> &str {
        self.0.registry()
    }

    /// The full name without its tag and digest.
    pub fn repository(&self) -> String {
        format!("{}/{}", self.registry(), self.reference().repository())
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The one spelling of a registry's host. Docker Hub has three names.
pub fn canonical_host(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    if matches!(&*host, "index.docker.io" | "registry-1.docker.io") { "docker.io".to_owned() } else { host }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn names_are_parsed_as_oci_spec_parses_them(
            host in r"((localhost|(index\.)?docker\.io|[aB1][aB1._-]{0,3})(:[0-9]{0,3})?/)?",
            path in "[a-c1]([./_-]{0,3}[a-c1]){0,2}|a{246,256}|[aB:@/ ]{0,4}",
            tag in "(:([aB1ü_.:-]{0,3}|[aü]{127,129}))?",
            digest in "(@(sha256:[0aF]{63,64}|sha384:a{96,97}|sha512:a{128}|md5:a{32}|sha256:g{64}))?",
        ) {
            let text = [host, path, tag, digest].concat();
            prop_assert_eq!(parse_reference(&text).ok(), text.parse().ok());
        }
    }

    #[test]
    fn users_cannot_spell_the_name_of_a_cluster_image() {
        let name = ImageName::in_cluster("team--1", &format!("sha256:{}", "0".repeat(64))).unwrap();
        assert_eq!(name.owner(), Some("team--1"));
        for text in [&name.to_string(), " cluster.invalid/a", "Cluster.INVALID/a:1", "cluster.invalid.:443/a"]
        {
            assert!(ImageName::check_unreserved(text).is_err(), "{text}");
        }
        for text in ["cluster.invalid", "docker.io/cluster.invalid/a", "cluster.invalid.example/a"] {
            assert!(ImageName::check_unreserved(text).is_ok(), "{text}");
            assert_eq!(ImageName::parse(text).unwrap().owner(), None, "{text}");
        }
    }

    #[test]
    fn equivalent_names_are_normalized() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (written, full) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("library/busybox", "docker.io/library/busybox:latest"),
            ("docker.io/busybox:latest", "docker.io/library/busybox:latest"),
            ("index.docker.io/library/busybox", "docker.io/library/busybox:latest"),
            (" ghcr.io/a/b ", "ghcr.io/a/b:latest"),
            ("127.0.0.1:5000/busybox:test", "127.0.0.1:5000/busybox:test"),
            (&format!("busybox@{digest}"), &format!("docker.io/library/busybox@{digest}")),
        ] {
            assert_eq!(ImageName::parse(written).unwrap().to_string(), full, "{written}");
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        for bad in ["", "Busybox", "a b", "busybox:", "busybox@sha256:12", "https://ghcr.io/a"] {
            let error = ImageName::parse(bad).unwrap_err().to_string();
            assert!(error.contains(&format!("{bad:?}")), "{error}");
        }
    }
}
