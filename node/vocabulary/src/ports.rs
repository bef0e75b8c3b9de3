//! The ports in a sandbox that E2B's SDKs expect.

/// Commands and files, as E2B's daemon `envd` serves them. Gateways serve this port themselves, and never forward it.
pub const ENVD_PORT: u16 = 49_983;
/// The code interpreter.
pub const INTERPRETER_PORT: u16 = 49_999;
