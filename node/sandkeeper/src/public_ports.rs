//! `--public-port`, which sets the label that makes previews public.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;

/// The label that lists the public ports, separated by commas.
pub const LABEL: &str = "sandkeeper/public-ports";
/// The label with which E2B's API makes all ports public.
pub const ALL_LABEL: &str = "sandkeeper/public-traffic";
/// Gateways serve commands and files at this port, and never forward it.
const RESERVED: i32 = 49_983;

/// Parses a port that may be public.
pub fn port(text: &str) -> Result<i32, String> {
    match parse::port(text)? {
        RESERVED => Err(format!("port {RESERVED} is reserved for E2B's SDKs, and cannot be public")),
        port => Ok(port),
    }
}

/// The value of the label.
pub fn value(ports: &[i32]) -> String {
    ports.iter().collect::<BTreeSet<_>>().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Adds the label for `ports`, if there are any.
pub fn add(
    mut labels: BTreeMap<String, String>,
    ports: &[i32],
) -> Result<BTreeMap<String, String>, CliError> {
    if !ports.is_empty() && labels.insert(LABEL.to_owned(), value(ports)).is_some() {
        return Err(CliError::Usage(format!("--public-port and --label both set {LABEL}; remove one")));
    }
    Ok(labels)
}
