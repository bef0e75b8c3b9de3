//! Obtains the certificate of an agent or a control node with a join token, and keeps it current.
//!
//! [`Enrolment::credentials`] runs once at startup, and [`Renewal::run`] for the life of the process.
//!
//! Architecture invariants:
//! - A token is sent only to a control node below the CA that the token names, and is never logged.
//! - A crash leaves either a usable TLS directory, or the key with which the join can be repeated.

mod call;
mod error;
mod join;
mod renew;
mod token;

pub use error::EnrolmentError;
pub use join::Enrolment;
pub use renew::Renewal;
pub use token::TokenSource;
