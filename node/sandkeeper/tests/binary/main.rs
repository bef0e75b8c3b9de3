//! Tests that run the `sandkeeper` binary.

mod commands;
mod contexts;
mod dev;
mod doctor;
mod egress;
mod logging;
mod released_api;
mod reload;
mod settings;
mod support;
mod tls;
