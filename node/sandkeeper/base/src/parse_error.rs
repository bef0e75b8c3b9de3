//! The error of every value parser. It is apart from `parse`, which depends on `document` through `output`.

use std::fmt;

/// Why a text is not a valid value. The caller adds the name of the flag, variable or key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError(String);

impl ParseError {
    /// Takes the text of another parser's error.
    pub fn new(why: impl fmt::Display) -> Self {
        Self(why.to_string())
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for ParseError {}

impl From<String> for ParseError {
    fn from(why: String) -> Self {
        Self(why)
    }
}

impl From<&str> for ParseError {
    fn from(why: &str) -> Self {
        Self::new(why)
    }
}

impl From<ParseError> for String {
    fn from(error: ParseError) -> Self {
        error.0
    }
}
