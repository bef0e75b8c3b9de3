//! The options and fields that E2B's API stores as labels of sandboxes, templates and builds.
//!
//! Only this module knows their formats. [`sandkeeper_vocabulary::labels`] says what each one means.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use sandkeeper_vocabulary::labels;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

pub(super) const STARTED_AT: Label<Timestamp> =
    Label { name: labels::STARTED_AT, parse: |text| text.parse().ok(), format: |time| time.to_string() };
pub(super) const PAUSED_RETENTION: Label<Retention> = Label {
    name: labels::PAUSED_RETENTION,
    parse: |text| Some(Retention::parse(text)),
    format: Retention::format,
};
pub(super) const RETAINED: Label<()> =
    Label { name: labels::RETAINED, parse: |_| Some(()), format: |()| "true".to_owned() };
pub(super) const ORIGIN: Label<String> = Label::text(labels::ORIGIN);
pub(super) const FORK: Label<String> = Label::text(labels::FORK);
pub(super) const SNAPSHOT: Label<String> = Label::text(labels::SNAPSHOT);
pub(super) const SNAPSHOT_OF: Label<String> = Label::text(labels::SNAPSHOT_OF);
pub(super) const TEMPLATE: Label<String> = Label::text(labels::TEMPLATE);
pub(super) const TEMPLATE_BUILD: Label<String> = Label::text(labels::TEMPLATE_BUILD);
pub(super) const TEMPLATE_TAGS: Label<Vec<String>> = Label {
    name: labels::TEMPLATE_TAGS,
    parse: |text| Some(text.split(',').map(str::to_owned).collect()),
    format: |tags| tags.join(","),
};
/// Selects a sandbox's isolation. It lacks the reserved prefix.
pub(super) const RUNTIME_CLASS: Label<String> = Label::text("runtime-class");

/// Whether a label belongs to Sandkeeper, and so is not metadata.
pub(super) fn is_reserved(name: &str) -> bool {
    name.starts_with(labels::PREFIX)
}

/// A label whose value stands for a `T`.
pub(super) struct Label<T> {
    pub name: &'static str,
    parse: fn(&str) -> Option<T>,
    format: fn(T) -> String,
}

impl<T> Label<T> {
    /// `None`: the label is absent or malformed.
    pub(super) fn get(&self, labels: &BTreeMap<String, String>) -> Option<T> {
        (self.parse)(labels.get(self.name)?)
    }

    /// Whether the label is present, even if it is malformed.
    pub(super) fn is_set(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.contains_key(self.name)
    }

    pub(super) fn set(&self, labels: &mut BTreeMap<String, String>, value: T) {
        labels.insert(self.name.to_owned(), (self.format)(value));
    }

    pub(super) fn remove(&self, labels: &mut BTreeMap<String, String>) {
        labels.remove(self.name);
    }
}

impl Label<String> {
    const fn text(name: &'static str) -> Self {
        Self { name, parse: |text| Some(text.to_owned()), format: |text| text }
    }
}

impl<T: Serialize + DeserializeOwned> Label<T> {
    pub(super) const fn json(name: &'static str) -> Self {
        Self { name, parse: |text| serde_json::from_str(text).ok(), format: |value| json!(value).to_string() }
    }
}

/// How long a sandbox is kept while it is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    Forever,
    Seconds(u32),
}

impl Retention {
    /// `None`: forever.
    pub(super) fn duration(self) -> Option<Duration> {
        match self {
            Self::Forever => None,
            Self::Seconds(seconds) => Some(Duration::from_secs(seconds.into())),
        }
    }

    /// Any text that is not a number means forever.
    fn parse(text: &str) -> Self {
        text.parse().map_or(Self::Forever, Self::Seconds)
    }

    fn format(self) -> String {
        match self {
            Self::Forever => "forever".to_owned(),
            Self::Seconds(seconds) => seconds.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    fn check<T: Clone + Debug + PartialEq>(label: &Label<T>, value: T, stored: &str) {
        let mut labels = BTreeMap::new();
        label.set(&mut labels, value.clone());
        assert_eq!(labels[label.name], stored);
        assert_eq!(label.get(&labels), Some(value));
    }

    #[test]
    fn values_have_their_released_formats() {
        check(&STARTED_AT, Timestamp::from_microsecond(1_500_001).unwrap(), "1970-01-01T00:00:01.500001Z");
        check(&PAUSED_RETENTION, Retention::Forever, "forever");
        check(&PAUSED_RETENTION, Retention::Seconds(60), "60");
        check(&RETAINED, (), "true");
        check(&TEMPLATE_TAGS, vec!["v1".to_owned(), "default".to_owned()], "v1,default");
    }
}
