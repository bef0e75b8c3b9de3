//! The client against in-process servers that fail on command.

mod creating;
mod credentials;
mod exec;
mod failover;
mod fake;
mod logs;
mod versions;
mod watching;
