//! The registry endpoint.

mod clients;
mod protocol;
