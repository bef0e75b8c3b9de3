//! Adapts a container that stands in for one of Docker's, which its variable [`SETTINGS`] requests. Pure.
//!
//! The container gets the variable [`REPORT`] in return. An agent that ignores the request does not set it, so the caller
//! can tell. The supervisor's part is `Config::as_docker`.

use oci_spec::image::ImageConfiguration;
use sandkeeper_agent_base::spec::{DOCKER_FIELDS_LABEL, SandboxSpec};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::runtime::images;

/// A JSON object with the fields of [`Settings`].
const SETTINGS: &str = "SANDKEEPER_AS_DOCKER";
/// A JSON object with the parts of the container's configuration that commands and health checks depend on.
pub(super) const REPORT: &str = "SANDKEEPER_DOCKER_CONFIG";
/// Linux's limit.
const MAX_HOSTNAME_BYTES: usize = 64;
/// Docker's default.
const SHM_BYTES: u64 = 64 << 20;

/// What Docker's options would set. Unknown fields are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    /// Replaces the image's user.
    user: Option<String>,
    hostname: Option<String>,
    /// Further lines of `/etc/hosts`.
    hosts: Vec<String>,
    shm_size: Option<u64>,
}

impl Settings {
    /// `None` if the sandbox has none, or invalid ones. In that case [`Self::parse`] fails its start.
    pub(super) fn of(sandbox: &SandboxSpec) -> Option<Self> {
        Self::parse(sandbox).ok().flatten()
    }

    pub(super) fn parse(sandbox: &SandboxSpec) -> Result<Option<Self>, String> {
        let Some(text) = sandbox.envs.get(SETTINGS) else { return Ok(None) };
        let parsed = serde_json::from_str(text).map_err(|error| error.to_string()).and_then(Self::checked);
        parsed.map(Some).map_err(|why| format!("the variable {SETTINGS} is invalid: {why}"))
    }

    fn checked(self) -> Result<Self, String> {
        let is_hostname = |name: &str| {
            (1..=MAX_HOSTNAME_BYTES).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if !self.hostname.as_deref().is_none_or(is_hostname) {
            return Err(format!("hostname must have 1 to {MAX_HOSTNAME_BYTES} visible ASCII characters"));
        }
        Ok(self)
    }

    pub(super) fn shm_bytes(&self) -> u64 {
        self.shm_size.filter(|bytes| *bytes > 0).unwrap_or(SHM_BYTES)
    }
}

/// The name of the container's user. Empty for root.
pub(in crate::runtime) fn user_name(sandbox: &SandboxSpec, image: &ImageConfiguration) -> String {
    Settings::of(sandbox).and_then(|settings| settings.user).unwrap_or_else(|| images::user_name(image))
}

pub(super) fn hostname(sandbox: &SandboxSpec) -> String {
    Settings::of(sandbox).and_then(|settings| settings.hostname).unwrap_or_else(|| sandbox.name.clone())
}

/// The content of `/etc/hosts`.
pub(super) fn hosts(sandbox: &SandboxSpec) -> String {
    let more = Settings::of(sandbox).unwrap_or_default().hosts;
    more.iter().fold(images::hosts(&hostname(sandbox)), |text, line| text + line + "\n")
}

/// [`images::environment`], with the container's host name and [`REPORT`].
pub(super) fn environment(sandbox: &SandboxSpec, image: &ImageConfiguration, user_home: &str) -> Vec<String> {
    let mut variables = images::environment(sandbox, image, Some(user_home));
    // The supervisor takes this variable as the switch, so an image must not set it.
    variables.retain(|variable| variable.split('=').next() != Some(REPORT));
    if Settings::of(sandbox).is_none() {
        return variables;
    }
    let default = format!("HOSTNAME={}", sandbox.name);
    if let Some(variable) = variables.iter_mut().find(|variable| **variable == default) {
        *variable = format!("HOSTNAME={}", hostname(sandbox));
    }
    let fields = image.labels_of_config().and_then(|labels| labels.get(DOCKER_FIELDS_LABEL));
    let fields: Value = fields.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let report = json!({
        "Architecture": image.architecture(),
        "User": user_name(sandbox, image),
        "SetsHome": images::environment(sandbox, image, None).iter().any(|variable| variable.starts_with("HOME=")),
        "Healthcheck": fields["Healthcheck"],
        "Shell": fields["Shell"],
    });
    variables.push(format!("{REPORT}={report}"));
    variables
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
        let variables = environment(&adapted, &image, "/");
        assert!(variables.contains(&"HOSTNAME=db".to_owned()), "{variables:?}");
        let (name, report) = variables.last().unwrap().split_once('=').unwrap();
        let expected = json!({ "Architecture": "amd64", "User": "7", "SetsHome": false, "Healthcheck": check, "Shell": null });
        assert_eq!((name, serde_json::from_str::<Value>(report).unwrap()), (REPORT, expected));
        assert!(hosts(&adapted).ends_with("\tdb\n10.0.0.1\tpeer\n"));

        let plain = SandboxSpec::default();
        assert!(!environment(&plain, &image, "/").iter().any(|variable| variable.starts_with(REPORT)));
        assert_eq!(user_name(&plain, &image), "app");
    }

    #[test]
    fn invalid_settings_are_refused() {
        let largest = json!({ "hostname": "a".repeat(64) });
        assert!(Settings::of(&sandbox(&largest)).is_some());
        for settings in [json!(1), json!({ "hostname": "a".repeat(65) }), json!({ "hostname": "a b" })] {
            assert!(Settings::parse(&sandbox(&settings)).unwrap_err().contains(SETTINGS), "{settings}");
        }
    }
}
