//! Makes a sandbox's programs trust its [`SandboxSpec::authority`]. See [`sandkeeper_supervisor::trust`].

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use sandkeeper_supervisor::trust::{JAVA, MAX_BUNDLE_BYTES, SETTINGS, SYSTEM_BUNDLES, Trust, paths};

use super::SandboxSpec;
use crate::files::{self, FileFault};

/// The variables from which programs take a file of authorities. OpenSSL, Python, Go, Ruby and uv read the first. npm
/// and Bun read that of Node.js.
const VARIABLES: [&str; 12] = [
    "SSL_CERT_FILE",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CURL_CA_BUNDLE",
    "DENO_CERT",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "NIX_SSL_CERT_FILE",
    "NODE_EXTRA_CA_CERTS",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
];

impl SandboxSpec {
    /// The variables that lead programs to the bundle at `bundle`. They replace the image's, but not the caller's.
    /// Java's options are extended instead.
    pub fn trust_environment(&self, bundle: &str, of_image: &[String]) -> Vec<(String, String)> {
        self.trust_without_host(of_image).map_or_default(|trust| trust.environment(bundle))
    }

    /// Writes the bundle and its companions into `dir`, if the sandbox has an authority. See [`Trust::contents`]. Blocks.
    pub fn write_trust(
        &self,
        dir: &Path,
        bundle: &str,
        of_image: &[String],
        read: impl Fn(&str) -> Vec<u8>,
    ) -> Result<(), FileFault> {
        let Some(trust) = self.trust(of_image) else { return Ok(()) };
        let mut all = trust_files_in(dir).into_iter().zip(trust.contents(bundle, read));
        all.try_for_each(|(path, content)| files::write_for_all(&path, content))
    }

    /// The variables that must name the bundle.
    pub fn trust_variables(&self) -> impl Iterator<Item = &'static str> {
        VARIABLES.into_iter().filter(|name| self.authority.is_some() && !self.sets_variable(name))
    }

    fn sets_variable(&self, name: &str) -> bool {
        self.variables().any(|(given, _)| given == name)
    }

    /// Returns the inputs of the sandbox's CA bundle. `of_image`: the image's variables, as `NAME=VALUE`. Blocks if the
    /// sandbox has an `authority`.
    pub fn trust(&self, of_image: &[String]) -> Option<Trust> {
        let trust = self.trust_without_host(of_image)?;
        let mut of_host = Vec::new();
        if let Some(file) = host_bundle().and_then(|path| File::open(path).ok()) {
            // Only complete certificates are used, so a partial read does no harm.
            let _ = file.take(MAX_BUNDLE_BYTES as u64).read_to_end(&mut of_host);
        }
        Some(Trust { of_host: String::from_utf8_lossy(&of_host).into_owned(), ..trust })
    }

    fn trust_without_host(&self, of_image: &[String]) -> Option<Trust> {
        let authority = self.authority.clone()?;
        let value =
            |name: &str| of_image.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        let files: BTreeSet<_> = VARIABLES.into_iter().filter_map(value).collect();
        let settings = SETTINGS.into_iter().filter(|name| !self.sets_variable(name));
        let settings = settings.map(|name| (name.to_owned(), value(name).unwrap_or_default().to_owned()));
        let java = self.envs.get(JAVA).map(|options| (JAVA.to_owned(), options.clone()));
        Some(Trust {
            authority,
            of_host: String::new(),
            settings: settings.chain(java).collect(),
            java_home: value("JAVA_HOME").unwrap_or_default().to_owned(),
            files: files.into_iter().map(str::to_owned).collect(),
            variables: self.trust_variables().map(str::to_owned).collect(),
        })
    }
}

/// Where the agent keeps the bundle of the sandbox or build step that has the directory `dir`.
pub fn bundle_in(dir: &Path) -> PathBuf {
    dir.join("authorities.crt")
}

/// Where the agent keeps, in the directory `dir`, each of [`sandkeeper_supervisor::trust::FILES`].
pub fn trust_files_in(dir: &Path) -> [PathBuf; 5] {
    paths(&bundle_in(dir).to_string_lossy()).map(PathBuf::from)
}

/// The file with the host's authorities. Blocks.
pub fn host_bundle() -> Option<PathBuf> {
    let chosen = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    chosen.into_iter().chain(SYSTEM_BUNDLES.map(PathBuf::from)).find_map(|path| path.canonicalize().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_callers_variables_stay_and_the_images_files_are_merged() {
        let mut sandbox = SandboxSpec::default();
        sandbox.envs.insert("PIP_CERT".to_owned(), "/mine.pem".to_owned());
        assert_eq!((sandbox.trust(&[]), sandbox.trust_variables().count()), (None, 0));

        sandbox.authority = Some("proxy".to_owned());
        let of_image = ["SSL_CERT_FILE=/a.pem", "DENO_CERT=/a.pem", "DENO_CERTS=/b.pem"].map(str::to_owned);
        let trust = sandbox.trust(&of_image).unwrap();
        assert_eq!(trust.files, ["/a.pem"]);
        assert_eq!(trust.variables.len(), VARIABLES.len() - 1);
        assert!(!trust.variables.contains(&"PIP_CERT".to_owned()));
    }
}
