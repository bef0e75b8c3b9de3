//! Reads a company's certificate authorities.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use sandkeeper_cli_base::text_file;
use sandkeeper_pki::CertificateInfo;

/// Leaves half of a sandbox's bundle to the authorities of its image.
const MAX_BYTES: u64 = 512 << 10;
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// The certificates of a PEM file, without any keys that it has. Blocks.
pub fn read(path: &Path) -> Result<String> {
    const ADVICE: &str = "`openssl x509 -inform der -in FILE` converts a binary one";
    let name = path.display();
    let text = text_file::read(path, MAX_BYTES).context("expected certificates in PEM")?;
    let mut certificates = String::new();
    for rest in text.split(BEGIN).skip(1) {
        let (body, _) =
            rest.split_once(END).with_context(|| format!("{name} has an incomplete certificate"))?;
        let lines: Vec<_> = body.split_whitespace().collect();
        let pem = format!("{BEGIN}\n{}\n{END}\n", lines.join("\n"));
        CertificateInfo::from_pem(&pem).with_context(|| format!("{name} has an invalid certificate"))?;
        certificates += &pem;
    }
    ensure!(!certificates.is_empty(), "{name} has no certificate in PEM; {ADVICE}");
    Ok(certificates)
}
