//! Tests that run the `sandkeeper` binary.

mod commands;
mod dev;
mod support;
