//! Turns the flags for a sandbox's previews into its labels.

use std::collections::BTreeMap;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_vocabulary::labels::{PREVIEW_HOST, PREVIEW_ORIGINS, PUBLIC_PORTS};
use sandkeeper_vocabulary::ports::ENVD_PORT;
use sandkeeper_vocabulary::previews::PreviewOptions;

/// Each flag, and the label that it sets.
const FLAGS: [(&str, &str); 3] = [
    ("--public-port", PUBLIC_PORTS),
    ("--preview-origin", PREVIEW_ORIGINS),
    ("--preview-host", PREVIEW_HOST),
];

/// Parses a port that may be public.
pub fn public_port(text: &str) -> Result<u16, ParseError> {
    match parse::tcp_port(text)? {
        ENVD_PORT => Err(format!("port {ENVD_PORT} is reserved for E2B's SDKs, and cannot be public").into()),
        port => Ok(port),
    }
}

/// The options that the three flags set.
pub fn options(public_ports: Vec<u16>, origins: Vec<String>, host: Option<String>) -> PreviewOptions {
    PreviewOptions {
        public_ports: public_ports.into_iter().collect(),
        public_traffic: false,
        origins: origins.into_iter().collect(),
        host,
    }
}

/// Adds the labels for `options` to those of `--label`. It is an error if both set the same label.
pub fn add_labels(
    mut labels: BTreeMap<String, String>,
    options: &PreviewOptions,
) -> Result<BTreeMap<String, String>, CliError> {
    let added = options.to_labels();
    for (flag, label) in FLAGS {
        if added.contains_key(label) && labels.contains_key(label) {
            return Err(CliError::Usage(format!("{flag} and --label both set {label}; remove one")));
        }
    }
    labels.extend(added);
    Ok(labels)
}
