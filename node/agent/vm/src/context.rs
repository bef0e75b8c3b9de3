//! Adds context to an `io::Error`.

use std::fmt::Display;
use std::io;

pub(crate) trait Context<T> {
    /// Prefixes the error with "cannot `action`", and keeps its kind.
    fn cannot(self, action: impl Display) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn cannot(self, action: impl Display) -> io::Result<T> {
        self.map_err(|error| {
            let error = error.into();
            io::Error::new(error.kind(), format!("cannot {action}: {error}"))
        })
    }
}
