//! The options of a sandbox's previews. They are stored as labels, and only this module knows their format.

use std::collections::{BTreeMap, BTreeSet};

use crate::labels;

/// The labels that let somebody without a token reach a sandbox.
pub const EXPOSING_LABELS: [&str; 3] =
    [labels::PUBLIC_PORTS, labels::PUBLIC_TRAFFIC, labels::PREVIEW_ORIGINS];

/// The value of [`labels::PUBLIC_TRAFFIC`] that turns it on.
const ON: &str = "true";

/// Who may open a sandbox's previews, and how they appear.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreviewOptions {
    /// The ports that need no token.
    pub public_ports: BTreeSet<u16>,
    /// Asks for all ports to be public. A gateway or the namespace must also allow that.
    pub public_traffic: bool,
    /// The pages that may call or embed the previews. Anybody can write a label, so an entry need not be an origin.
    pub origins: BTreeSet<String>,
    /// The host that the previews present to the sandbox.
    pub host: Option<String>,
}

impl PreviewOptions {
    /// Reads the options from a sandbox's labels. A port that is not a number opens nothing.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        let entries = |name: &str| labels.get(name).into_iter().flat_map(|list| list.split(','));
        Self {
            public_ports: entries(labels::PUBLIC_PORTS).filter_map(|port| port.trim().parse().ok()).collect(),
            public_traffic: labels.get(labels::PUBLIC_TRAFFIC).is_some_and(|value| value == ON),
            origins: entries(labels::PREVIEW_ORIGINS).map(str::to_owned).collect(),
            host: labels.get(labels::PREVIEW_HOST).cloned(),
        }
    }

    /// One label for each option that is set.
    pub fn to_labels(&self) -> BTreeMap<String, String> {
        let values = [
            (labels::PUBLIC_PORTS, comma_separated(&self.public_ports)),
            (labels::PUBLIC_TRAFFIC, self.public_traffic.then(|| ON.to_owned())),
            (labels::PREVIEW_ORIGINS, comma_separated(&self.origins)),
            (labels::PREVIEW_HOST, self.host.clone()),
        ];
        values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

fn comma_separated(entries: &BTreeSet<impl ToString>) -> Option<String> {
    let texts: Vec<_> = entries.iter().map(ToString::to_string).collect();
    (!texts.is_empty()).then(|| texts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| (format!("sandkeeper/{name}"), (*value).to_owned())).collect()
    }

    #[test]
    fn options_are_stored_in_the_released_labels() {
        let stored = labels(&[
            ("public-ports", "80,3000"),
            ("public-traffic", "true"),
            ("preview-origins", "http://a,https://b"),
            ("preview-host", "localhost"),
        ]);
        let options = PreviewOptions {
            public_ports: [3000, 80].into(),
            public_traffic: true,
            origins: ["https://b".to_owned(), "http://a".to_owned()].into(),
            host: Some("localhost".to_owned()),
        };
        assert_eq!(options.to_labels(), stored);
        assert_eq!(PreviewOptions::from_labels(&stored), options);
        assert!(PreviewOptions::default().to_labels().is_empty());
    }

    #[test]
    fn invalid_values_open_nothing() {
        let stored = labels(&[("public-ports", "*, 80 ,65536,"), ("public-traffic", "yes")]);
        let expected = PreviewOptions { public_ports: [80].into(), ..PreviewOptions::default() };
        assert_eq!(PreviewOptions::from_labels(&stored), expected);
    }
}
