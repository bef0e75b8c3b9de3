//! Tests that run the `sandkeeper` binary.

mod commands;
mod dev;
mod public_paths;
mod settings;
mod support;
