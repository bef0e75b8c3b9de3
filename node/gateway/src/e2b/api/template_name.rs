//! E2B's names of templates, and the templates of the cluster that they stand for.

use std::fmt;

use sandkeeper_client::blob_digest;
use uuid::Uuid;

use crate::error::ApiError;

const DEFAULT_TAG: &str = "default";
/// A name is stored as the value of a label.
const MAX_NAME_BYTES: usize = 256;
const MAX_TAG_BYTES: usize = 128;
/// The cluster's limit for the templates of one build.
const MAX_TAGS: usize = 16;
/// The cluster's limit for the name of a template.
const MAX_TEMPLATE_BYTES: usize = 48;
const HASH_DIGITS: usize = 16;

/// `[TEAM/]NAME[:TAG]`, in lower case. The team is dropped, because it matters only for a shared template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TemplateName {
    pub name: String,
    pub tag: Option<String>,
}

impl TemplateName {
    /// `field` is for the error.
    pub(super) fn parse(field: &str, text: &str) -> Result<Self, ApiError> {
        let (name, tag) = text.split_once(':').map_or((text, None), |(name, tag)| (name, Some(tag)));
        let name = name.split_once('/').map_or(name, |(_, name)| name);
        let name = normalized(name, "-_", MAX_NAME_BYTES).ok_or_else(|| {
            ApiError::invalid(
                field,
                format_args!("a name has 1 to {MAX_NAME_BYTES} letters, digits, '-' and '_'"),
            )
        })?;
        Ok(Self { name, tag: tag.map(|tag| parse_tag(field, tag)).transpose()? })
    }

    pub(super) fn tagged(name: &str, tag: &str) -> Self {
        Self { name: name.to_owned(), tag: Some(tag.to_owned()) }
    }

    pub(super) fn tag(&self) -> &str {
        self.tag.as_deref().unwrap_or(DEFAULT_TAG)
    }

    pub(super) fn has_default_tag(&self) -> bool {
        self.tag() == DEFAULT_TAG
    }

    /// The build, if this is `NAME:BUILD`.
    pub(super) fn build_id(&self) -> Option<&str> {
        self.tag.as_deref().filter(|tag| is_build_id(tag))
    }

    /// The name of the cluster's template. Stored templates depend on this mapping.
    pub(super) fn template(&self) -> String {
        let full = self.to_string();
        let slug: String = full.replace(['_', '.', ':'], "-").trim_matches('-').to_owned();
        if slug == full && slug.len() <= MAX_TEMPLATE_BYTES {
            return slug;
        }
        let digest = blob_digest(full.as_bytes());
        let hash = digest.trim_start_matches("sha256:");
        let kept = MAX_TEMPLATE_BYTES - HASH_DIGITS - 1;
        format!("{slug:.kept$}-{hash:.HASH_DIGITS$}").trim_start_matches('-').to_owned()
    }
}

impl fmt::Display for TemplateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.has_default_tag() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}:{}", self.name, self.tag())
        }
    }
}

/// Checks the tags of a request, and drops repeated ones.
pub(super) fn parse_tags(given: &[String]) -> Result<Vec<String>, ApiError> {
    if !(1..=MAX_TAGS).contains(&given.len()) {
        return Err(ApiError::invalid("tags", format_args!("must have 1 to {MAX_TAGS} entries")));
    }
    let mut tags = Vec::new();
    for tag in given {
        let tag = parse_tag("tags", tag)?;
        if is_build_id(&tag) {
            return Err(ApiError::invalid(
                "tags",
                "a tag must not be a UUID, because NAME:UUID selects a build",
            ));
        }
        if !tags.contains(&tag) {
            tags.push(tag);
        }
    }
    Ok(tags)
}

fn parse_tag(field: &str, tag: &str) -> Result<String, ApiError> {
    normalized(tag, "-_.", MAX_TAG_BYTES).ok_or_else(|| {
        ApiError::invalid(
            field,
            format_args!("a tag has 1 to {MAX_TAG_BYTES} letters, digits, '-', '_' and '.'"),
        )
    })
}

fn normalized(text: &str, punctuation: &str, max_bytes: usize) -> Option<String> {
    (is_word(text, punctuation) && text.len() <= max_bytes).then(|| text.to_ascii_lowercase())
}

/// Whether the text is not empty, and has only ASCII letters, digits and the given punctuation.
pub(super) fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_build_id(text: &str) -> bool {
    text.contains('-') && Uuid::try_parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(text: &str) -> String {
        TemplateName::parse("name", text).unwrap().template()
    }

    #[test]
    fn the_mapping_to_templates_is_stable() {
        for same in ["web-1", "Web-1", "web-1:default", "team/web-1"] {
            assert_eq!(template(same), "web-1");
        }
        assert_eq!(template("web_1"), "web-1-c703c3ba9dda9d34");
        assert_eq!(template("web:1"), "web-1-8724d338e1260492");
        assert_eq!(template("_"), "d2e2adf7177b7a8a");
        assert_eq!(template(&"a".repeat(49)).len(), MAX_TEMPLATE_BYTES);
    }

    #[test]
    fn invalid_names_and_tags_are_rejected() {
        for text in ["", ":v1", "a:", "a b", "a/b/c", "a:b:c", "é", &"a".repeat(257)] {
            assert!(TemplateName::parse("name", text).is_err(), "{text}");
        }
        assert!(parse_tags(&[Uuid::nil().to_string()]).is_err());
        assert_eq!(parse_tags(&["V1".into(), "v1".into()]).unwrap(), ["v1"]);
    }
}
