//! Tests that run the `sandkeeper` binary.

mod commands;
mod dev;
mod egress;
mod logging;
mod public_paths;
mod reload;
mod settings;
mod support;
mod tls;
