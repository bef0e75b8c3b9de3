//! Adapts a container that stands in for one of Docker's, which its variable [`SETTINGS`] requests. Pure.
//!
//! A create translates the variable once, into [`AsDocker`]. The container gets the variable [`REPORT`] in return. An
//! agent that ignores the request does not set it, so the caller can detect that. The supervisor's part is
//! `Config::as_docker`.

use oci_spec::image::ImageConfiguration;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_vocabulary::labels::DOCKER_FIELDS;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::runtime::images;

/// A JSON object with the fields of [`Settings`].
const SETTINGS: &str = "SANDKEEPER_AS_DOCKER";
/// A JSON object with the parts of the container's configuration that commands and health checks depend on.
const REPORT: &str = "SANDKEEPER_DOCKER_CONFIG";
/// Linux's limit.
const MAX_HOSTNAME_BYTES: usize = 64;
/// Docker's default.
const SHM_BYTES: u64 = 64 << 20;

/// What Docker's options would set. Unknown fields are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Settings {
    /// Replaces the image's user.
    user: Option<String>,
    hostname: Option<String>,
    /// Further lines of `/etc/hosts`.
    hosts: Vec<String>,
    shm_size: Option<u64>,
}

impl Settings {
    fn checked(self) -> Result<Self, String> {
        let is_hostname = |name: &str| {
            (1..=MAX_HOSTNAME_BYTES).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if !self.hostname.as_deref().is_none_or(is_hostname) {
            return Err(format!("hostname must have 1 to {MAX_HOSTNAME_BYTES} visible ASCII characters"));
        }
        Ok(self)
    }
}

/// Whether a container stands in for one of Docker's, and with which settings.
#[derive(Debug)]
pub(in crate::runtime) struct AsDocker {
    /// `None` if the sandbox does not ask for it, or its request is invalid.
    settings: Option<Settings>,
    /// Why the request is invalid.
    error: Option<String>,
}

impl AsDocker {
    /// Reads a sandbox's request. An invalid one counts as absent, until [`Self::check`] fails the start.
    pub(in crate::runtime) fn new(sandbox: &SandboxSpec) -> Self {
        let parse = |text: &String| {
            serde_json::from_str(text).map_err(|error| error.to_string()).and_then(Settings::checked)
        };
        match sandbox.envs.get(SETTINGS).map(parse).transpose() {
            Ok(settings) => Self { settings, error: None },
            Err(why) => {
                Self { settings: None, error: Some(format!("the variable {SETTINGS} is invalid: {why}")) }
            }
        }
    }

    /// Fails if the request is invalid.
    pub(super) fn check(&self) -> Result<(), SpecRefusal> {
        self.error.as_deref().map_or(Ok(()), |error| Err(error.into()))
    }

    pub(super) fn is_on(&self) -> bool {
        self.settings.is_some()
    }

    /// The requested size of `/dev/shm`. `None`: the container is an ordinary one.
    pub(super) fn shm_bytes(&self) -> Option<u64> {
        Some(self.settings.as_ref()?.shm_size.filter(|bytes| *bytes > 0).unwrap_or(SHM_BYTES))
    }

    /// The name of the container's user. Empty for root.
    pub(in crate::runtime) fn user_name(&self, image: &ImageConfiguration) -> String {
        let requested = self.settings.as_ref().and_then(|settings| settings.user.clone());
        requested.unwrap_or_else(|| images::user_name(image))
    }

    pub(super) fn hostname(&self, sandbox: &SandboxSpec) -> String {
        let requested = self.settings.as_ref().and_then(|settings| settings.hostname.clone());
        requested.unwrap_or_else(|| sandbox.name.clone())
    }

    /// The content of `/etc/hosts`.
    pub(super) fn hosts(&self, sandbox: &SandboxSpec) -> String {
        let more = self.settings.iter().flat_map(|settings| &settings.hosts);
        more.fold(images::hosts(&self.hostname(sandbox)), |text, line| text + line.as_str() + "\n")
    }

    /// [`images::environment`], with the container's host name and [`REPORT`].
    pub(super) fn environment(
        &self,
        sandbox: &SandboxSpec,
        image: &ImageConfiguration,
        user_home: &str,
    ) -> Vec<String> {
        let mut variables = images::environment(sandbox, image, Some(user_home));
        // The caller and `was_applied` rely on this variable, so an image must not set it.
        variables.retain(|variable| variable.split('=').next() != Some(REPORT));
        if !self.is_on() {
            return variables;
        }
        let default = format!("HOSTNAME={}", sandbox.name);
        if let Some(variable) = variables.iter_mut().find(|variable| **variable == default) {
            *variable = format!("HOSTNAME={}", self.hostname(sandbox));
        }
        let fields = image.labels_of_config().and_then(|labels| labels.get(DOCKER_FIELDS));
        let fields: Value = fields.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let report = json!({
            "Architecture": image.architecture(),
            "User": self.user_name(image),
            "SetsHome": images::environment(sandbox, image, None).iter().any(|variable| variable.starts_with("HOME=")),
            "Healthcheck": fields["Healthcheck"],
            "Shell": fields["Shell"],
        });
        variables.push(format!("{REPORT}={report}"));
        variables
    }
}

/// Whether the stored variables of a container show that it was adapted. Its request does not, because the agent that
/// created it may have ignored that.
pub(super) fn was_applied(variables: &[String]) -> bool {
    variables.iter().any(|variable| variable.split_once('=').is_some_and(|(name, _)| name == REPORT))
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_images::parse_configuration;

    use super::*;

    fn sandbox(settings: &Value) -> SandboxSpec {
        let envs = [(SETTINGS.to_owned(), settings.to_string())].into();
        SandboxSpec { name: "web".to_owned(), envs, ..SandboxSpec::default() }
    }

    #[test]
    fn the_settings_apply_and_the_images_health_check_is_reported() {
        let check = json!({ "Test": ["CMD", "true"], "Retries": 7 });
        let document = json!({
            "architecture": "amd64", "os": "linux", "rootfs": { "type": "layers", "diff_ids": [] },
            "config": { "Env": [format!("{REPORT}=1")], "User": "app", "Healthcheck": check },
        });
        let image = parse_configuration(document.to_string().as_bytes(), 0).unwrap();
        let adapted = sandbox(&json!({ "user": "7", "hostname": "db", "hosts": ["10.0.0.1\tpeer"] }));
        let as_docker = AsDocker::new(&adapted);
        let variables = as_docker.environment(&adapted, &image, "/");
        assert!(was_applied(&variables));
        assert!(variables.contains(&"HOSTNAME=db".to_owned()), "{variables:?}");
        let (name, report) = variables.last().unwrap().split_once('=').unwrap();
        let expected = json!({ "Architecture": "amd64", "User": "7", "SetsHome": false, "Healthcheck": check, "Shell": null });
        assert_eq!((name, serde_json::from_str::<Value>(report).unwrap()), (REPORT, expected));
        assert!(as_docker.hosts(&adapted).ends_with("\tdb\n10.0.0.1\tpeer\n"));

        let plain = SandboxSpec::default();
        let as_docker = AsDocker::new(&plain);
        assert!(
            !as_docker.environment(&plain, &image, "/").iter().any(|variable| variable.starts_with(REPORT))
        );
        assert_eq!(as_docker.user_name(&image), "app");
    }

    #[test]
    fn invalid_settings_are_refused() {
        let largest = json!({ "hostname": "a".repeat(64) });
        assert!(AsDocker::new(&sandbox(&largest)).is_on());
        for settings in [json!(1), json!({ "hostname": "a".repeat(65) }), json!({ "hostname": "a b" })] {
            assert!(
                AsDocker::new(&sandbox(&settings)).check().unwrap_err().reason.contains(SETTINGS),
                "{settings}"
            );
        }
    }
}
