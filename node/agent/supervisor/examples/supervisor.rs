//! A supervisor as a program of its own, for this crate's tests: `supervisor SOCKET CONFIG_JSON`. It reports the start on
//! standard error. The product's supervisor is a hidden subcommand of `sandkeeper`.

use std::error::Error;
use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::process::ExitCode;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [socket, config] = &arguments[..] else { return Err("usage: supervisor SOCKET CONFIG_JSON".into()) };
    let report = || drop(io::stderr().write_all(b"started\n"));
    Ok(sandkeeper_supervisor::serve(serde_json::from_str(config)?, UnixListener::bind(socket)?, report)?
        .into())
}
