//! The certificate authorities of a sandbox whose HTTPS requests the egress proxy decrypts. All runtimes share this.
//!
//! They are in files of their own, which variables name. The image's files stay as they are, so that
//! `update-ca-certificates` works and no layer gets the proxy's authority.

mod keystore;

use std::collections::{BTreeMap, HashSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

/// The file in a container or virtual machine. `/dev` is never part of an image or a disk.
pub const BUNDLE: &str = "/dev/sandkeeper-ca.crt";
/// The bundle, the same for Java, and the settings of apt, Wget and sudo. They differ only in their extensions.
pub const FILES: [&str; 5] = [
    BUNDLE,
    "/dev/sandkeeper-ca.jks",
    "/dev/sandkeeper-ca.apt",
    "/dev/sandkeeper-ca.wget",
    "/dev/sandkeeper-ca.env",
];
/// The directory, name and content of the rule that gives commands under sudo the variables. sudo ignores it where the
/// file is missing, so it may stay on a disk. `env_keep` would let a restricted user choose the values.
pub const SUDO_RULE: (&str, &str, &str) =
    ("/etc/sudoers.d", "00-sandkeeper-ca", "Defaults env_file=/dev/sandkeeper-ca.env\n");
/// The variables of programs that need more than the bundle's path.
pub const SETTINGS: [&str; 3] = [APT, JAVA, WGET];
/// Where distributions keep their authorities.
pub const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The most bytes of a bundle, and of each file that it is made from. A distribution's has about 220 KiB.
pub const MAX_BUNDLE_BYTES: usize = 1 << 20;

const APT: &str = "APT_CONFIG";
/// The options of every JVM. Later ones win.
pub const JAVA: &str = "JAVA_TOOL_OPTIONS";
const WGET: &str = "SYSTEM_WGETRC";

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// The inputs of a sandbox's CA bundle. Saved virtual machines read this format.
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
    /// Those of [`SETTINGS`] that must be set, with their previous values, which may be empty.
    pub settings: BTreeMap<String, String>,
    /// The image's `JAVA_HOME`.
    pub java_home: String,
}

/// The path of each of [`FILES`], if the bundle is at `bundle`.
pub fn paths(bundle: &str) -> [String; 5] {
    FILES.map(|file| file.replace(BUNDLE.trim_end_matches("crt"), bundle.trim_end_matches("crt")))
}

impl Trust {
    /// The variables of a sandbox that sees its bundle at `bundle`.
    pub fn environment(&self, bundle: &str) -> Vec<(String, String)> {
        let [_, java, apt, wget, _] = paths(bundle);
        let java = if java.contains(' ') { format!("'{java}'") } else { java };
        let settings = self.settings.iter().filter_map(|(name, of_image)| {
            let value = match name.as_str() {
                APT => apt.clone(),
                JAVA => format!("-Djavax.net.ssl.trustStore={java} {of_image}").trim_end().to_owned(),
                WGET => wget.clone(),
                _ => return None,
            };
            Some((name.clone(), value))
        });
        self.variables.iter().map(|name| (name.clone(), bundle.to_owned())).chain(settings).collect()
    }

    /// The content of each of [`FILES`] for such a sandbox. `read` is as for [`Self::bundle`].
    pub fn contents(&self, bundle: &str, read: impl Fn(&str) -> Vec<u8>) -> [Vec<u8>; 5] {
        let text = |path: &str| String::from_utf8_lossy(&read(path)).into_owned();
        let of_image =
            |name: &str| self.settings.get(name).filter(|path| !path.is_empty()).map(|path| text(path));
        let apt = of_image(APT).unwrap_or_default();
        let wget = of_image(WGET).unwrap_or_else(|| text("/etc/wgetrc"));
        let pem = self.bundle(text);
        let java = self.keystore(&pem, &read);
        let lines: Vec<_> =
            self.environment(bundle).iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        [
            pem.into_bytes(),
            java,
            format!("Acquire::https::CaInfo \"{bundle}\";\n{apt}").into_bytes(),
            format!("ca_certificate = {bundle}\n{wget}").into_bytes(),
            lines.concat().into_bytes(),
        ]
    }

    /// The certificates of a bundle, and those that the image's Java trusts.
    fn keystore(&self, pem: &str, read: impl Fn(&str) -> Vec<u8>) -> Vec<u8> {
        let of_home = ["lib", "jre/lib"].map(|dir| format!("{}/{dir}/security/cacerts", self.java_home));
        let stores = of_home
            .iter()
            .map(String::as_str)
            .chain(["/etc/ssl/certs/java/cacerts", "/etc/pki/java/cacerts"]);
        let decoded = certificates(pem).filter_map(|text| {
            let body = text.strip_prefix(BEGIN)?.strip_suffix(END)?;
            BASE64_STANDARD.decode(body.split_whitespace().collect::<String>()).ok()
        });
        let sources: Vec<_> = decoded.chain(stores.map(read).find(|store| !store.is_empty())).collect();
        keystore::encode(&sources.iter().flat_map(|bytes| keystore::certificates(bytes)).collect())
    }

    /// The content of the bundle. `read` returns a file of the sandbox, or nothing if it is missing.
    pub fn bundle(&self, read: impl Fn(&str) -> String) -> String {
        let system = SYSTEM_BUNDLES.into_iter().map(&read).find(|text| text.contains(END));
        let named: Vec<_> = self.files.iter().map(|path| read(path)).collect();
        let sources = [&self.authority, system.as_ref().unwrap_or(&self.of_host)].into_iter().chain(&named);
        let mut bundle = String::new();
        let mut seen = HashSet::new();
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
    fn the_images_settings_are_kept() {
        let settings = [(APT, "/own.conf"), (JAVA, "-Xmx1g"), (WGET, "")];
        let trust =
            Trust { settings: settings.map(|(name, value)| (name.into(), value.into())).into(), ..trust() };
        let contents = trust.contents("/a/b.crt", |path| format!("from {path}").into_bytes());
        let [_, _, apt, wget, sudo] = contents.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert_eq!(apt, "Acquire::https::CaInfo \"/a/b.crt\";\nfrom /own.conf");
        assert_eq!(wget, "ca_certificate = /a/b.crt\nfrom /etc/wgetrc");
        assert!(sudo.contains("\nJAVA_TOOL_OPTIONS=-Djavax.net.ssl.trustStore=/a/b.jks -Xmx1g\n"), "{sudo}");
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
