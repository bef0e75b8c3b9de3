//! Gives every development build the same features of third-party crates.
//!
//! Cargo enables only the features that the selected packages need, so each `-p` would compile its own variant of most
//! crates. This crate depends on all of them. It is a default member, and a dev-dependency of every crate with tests.
//! `cargo install` and `cargo build -p sandkeeper` leave it out, so a release has no features that only tests need.
