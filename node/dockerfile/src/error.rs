//! The error of a build.

use std::{fmt, io};

/// Why a Dockerfile cannot be built.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BuildError {
    /// The instruction's first line, or 0.
    pub line: u32,
    /// Set if a command failed.
    pub exit_code: Option<i32>,
    message: String,
}

pub type Result<T> = std::result::Result<T, BuildError>;

impl BuildError {
    pub fn new(message: impl Into<String>) -> Self {
        Self { line: 0, exit_code: None, message: message.into() }
    }

    /// Sets the line, unless it is known already.
    pub fn at(self, line: u32) -> Self {
        if self.line == 0 { Self { line, ..self } } else { self }
    }

    /// Says what has failed, before the reason.
    pub fn context(self, what: impl fmt::Display) -> Self {
        Self { message: format!("{what}: {}", self.message), ..self }
    }
}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.message),
            line => write!(f, "line {line}: {}", self.message),
        }
    }
}

impl std::error::Error for BuildError {}

impl From<io::Error> for BuildError {
    fn from(error: io::Error) -> Self {
        Self::new(error.to_string())
    }
}

/// Returns a [`BuildError`] with a formatted message.
#[macro_export]
macro_rules! bail {
    ($($message:tt)*) => {
        return Err($crate::error::BuildError::new(format!($($message)*)))
    };
}
pub use bail;

/// Puts what has failed before the text of an I/O error.
pub fn because(what: impl fmt::Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
