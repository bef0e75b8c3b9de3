//! The gateway: E2B's SDKs, REST, judge jobs, previews, DNS and the console.

#[allow(dead_code, unused_imports)] // Until every module is in place.
mod harness;

mod commands;
mod latency;

mod console;
mod files;

mod dns;

mod e2b;

mod previews;

mod rest;

mod sdks;

mod server;

mod judge;
