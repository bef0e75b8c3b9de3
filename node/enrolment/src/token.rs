//! Join tokens: `skj_SECRET.FINGERPRINT`.

use std::fmt;
use std::path::{Path, PathBuf};

use sandkeeper_pki::files;
use sandkeeper_transport::tls::Dialer;
use sandkeeper_vocabulary::tokens::{API_PREFIX, JOIN_PREFIX};
use tonic::metadata::AsciiMetadataValue;

use crate::error::EnrolmentError;

/// Where a join token comes from.
#[derive(Clone)]
#[non_exhaustive]
pub enum TokenSource {
    /// The token itself.
    Text(String),
    /// A file, which is read each time that a token is needed.
    File(PathBuf),
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

impl TokenSource {
    /// The token's file, if it has one.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Text(_) => None,
            Self::File(path) => Some(path),
        }
    }

    /// Reads the token. Blocks.
    pub(crate) fn read(&self) -> Result<JoinToken, EnrolmentError> {
        let text = match self {
            Self::Text(text) => return JoinToken::parse(text.trim()),
            Self::File(path) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                files::read(path.parent().unwrap_or(path), &name)
            }
        };
        JoinToken::parse(text.map_err(|error| EnrolmentError::Token(error.to_string()))?.trim())
    }
}

/// A well-formed join token.
pub(crate) struct JoinToken {
    /// The value of the metadata `authorization`.
    pub(crate) bearer: AsciiMetadataValue,
    /// Accepts only control nodes below the token's CA.
    pub(crate) dialer: Dialer,
}

impl JoinToken {
    fn parse(text: &str) -> Result<Self, EnrolmentError> {
        let invalid =
            |why: &str| EnrolmentError::Token(format!("{why}; create one with `sandkeeper token join`"));
        if text.starts_with(API_PREFIX) {
            return Err(invalid("this is a token for clients, not a join token"));
        }
        if !text.starts_with(JOIN_PREFIX) {
            return Err(invalid(&format!("a join token starts with {JOIN_PREFIX}")));
        }
        let damaged = || invalid("it is incomplete or damaged");
        let (_, fingerprint) = text.split_once('.').ok_or_else(damaged)?;
        let dialer = Dialer::pinned(fingerprint).map_err(|_| damaged())?;
        let mut bearer = AsciiMetadataValue::try_from(format!("Bearer {text}")).map_err(|_| damaged())?;
        bearer.set_sensitive(true);
        Ok(Self { bearer, dialer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_debug_output_do_not_repeat_the_token() {
        let fingerprint = "0".repeat(64);
        assert!(TokenSource::Text(format!(" skj_hunter2.{fingerprint}\n")).read().is_ok());
        let bad = [
            ("skt_hunter2".to_owned(), "for clients"),
            ("hunter2".to_owned(), "starts with skj_"),
            ("skj_hunter2".to_owned(), "incomplete"),
            ("skj_hunter2.00".to_owned(), "incomplete"),
            (format!("skj_hunter2\n.{fingerprint}"), "damaged"),
        ];
        for (text, why) in bad {
            let source = TokenSource::Text(text);
            let shown = format!("{} {source:?}", source.read().err().unwrap());
            assert!(shown.contains(why) && !shown.contains("hunter2"), "{shown}");
        }
    }

    #[test]
    fn fuzz_join_tokens() {
        let sample = format!("skj_c2VjcmV0.{}", "0f".repeat(32));
        test_fuzz::fuzz!("join tokens", [sample.into_bytes()], |bytes: &[u8]| {
            let token = JoinToken::parse(&String::from_utf8_lossy(bytes));
            token.inspect(|token| assert!(token.bearer.is_sensitive())).is_ok()
        });
    }
}
