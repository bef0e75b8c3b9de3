//! The certificate authorities of a sandbox whose HTTPS requests the egress proxy decrypts. All runtimes share this.
//!
//! They are in a file of their own, which variables name. The image's files stay as they are, so that
//! `update-ca-certificates` works and no layer gets the proxy's authority.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

/// The file in a container or virtual machine. `/dev` is never part of an image or a disk.
pub const BUNDLE: &str = "/dev/sandkeeper-ca.crt";
/// Where distributions keep their authorities.
pub const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The most bytes of a bundle, and of each file that it is made from. A distribution's has about 220 KiB.
pub const MAX_BUNDLE_BYTES: usize = 1 << 20;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// What a sandbox's bundle is made from. Saved virtual machines read this format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trust {
    /// The proxy's authority, in PEM.
    pub authority: String,
    /// The host's authorities, in PEM. They are used if the image has none of [`SYSTEM_BUNDLES`].
    pub of_host: String,
    /// The files that the image's own values of `variables` name.
    pub files: Vec<String>,
    /// The variables that must name the bundle.
    pub variables: Vec<String>,
}

impl Trust {
    /// The content of the bundle. `read` returns a file of the sandbox, or nothing if it is missing.
    pub fn bundle(&self, read: impl Fn(&str) -> String) -> String {
        let system = SYSTEM_BUNDLES.into_iter().map(&read).find(|text| text.contains(END));
        let named: Vec<_> = self.files.iter().map(|path| read(path)).collect();
        let sources = [&self.authority, system.as_ref().unwrap_or(&self.of_host)].into_iter().chain(&named);
        let (mut bundle, mut seen) = (String::new(), HashSet::new());
        for certificate in sources.flat_map(|text| certificates(text)) {
            if bundle.len() + certificate.len() < MAX_BUNDLE_BYTES && seen.insert(certificate) {
                bundle.extend([certificate, "\n"]);
            }
        }
        bundle
    }
}

/// The complete certificates in a PEM file, which may also contain private keys.
fn certificates(text: &str) -> impl Iterator<Item = &str> {
    let complete = text.split_inclusive(END).filter(|part| part.ends_with(END));
    complete.filter_map(|part| part.get(part.rfind(BEGIN)?..))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(bodies: &[&str]) -> String {
        bodies.iter().map(|body| [BEGIN, "\n", body, "\n", END, "\n"].concat()).collect()
    }

    fn trust() -> Trust {
        let key = "-----BEGIN PRIVATE KEY-----\nkey\n-----END PRIVATE KEY-----\n";
        let of_host = [key, &pem(&["host"]), key].concat();
        Trust { authority: pem(&["proxy"]), of_host, files: vec!["/company.pem".into()], ..Trust::default() }
    }

    #[test]
    fn the_bundle_has_the_images_authorities_or_else_the_hosts_and_no_keys() {
        assert_eq!(trust().bundle(|_| String::new()), pem(&["proxy", "host"]));
        let of_image = |path: &str| match path {
            "/etc/ssl/cert.pem" => pem(&["image"]),
            "/company.pem" => pem(&["image", "company"]) + BEGIN,
            _ => String::new(),
        };
        assert_eq!(trust().bundle(of_image), pem(&["proxy", "image", "company"]));
    }

    #[test]
    fn a_huge_file_of_the_image_does_not_displace_the_proxys_authority() {
        let huge = pem(&[&"x".repeat(MAX_BUNDLE_BYTES), "small"]);
        assert_eq!(trust().bundle(|_| huge.clone()), pem(&["proxy", "small"]));
    }
}
