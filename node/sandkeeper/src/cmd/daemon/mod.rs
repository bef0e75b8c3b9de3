//! The commands that run a control node, an agent, a gateway or a local cluster.

pub mod agent;
mod audit;
pub mod dev;
pub mod gateway;
pub mod image;
pub mod join_token;
mod kept_token;
pub mod reload;
pub mod self_test;
pub mod server;
pub mod service;
pub mod settings;
pub mod setup;
mod site;
pub mod traces;
