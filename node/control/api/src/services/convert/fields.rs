//! Collects a request's violations, so that the caller gets all of them at once.

use std::fmt::Display;
use std::str::FromStr;

use prost::Message;
use sandkeeper_statemachine::limits::Violation;
use sandkeeper_statemachine::{Label, Rejection, VolumeKind, VolumeName};

use super::MAX_REQUEST_BYTES;

/// Bounds the quadratic duplicate check: a request can hold hundreds of thousands of violations. The caller
/// gets at most 16.
const MAX_NOTED: usize = 64;

/// The violations found in a request so far.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    violations: Vec<Violation>,
}

impl Fields {
    /// Records a violation.
    pub(crate) fn refuse(&mut self, field: &str, description: impl Into<String>) {
        if self.violations.len() < MAX_NOTED {
            self.violations.push(Violation::new(field, description));
        }
    }

    /// Records a violation unless `holds` is true.
    pub(crate) fn require(&mut self, holds: bool, field: &str, description: impl Into<String>) {
        if !holds {
            self.refuse(field, description);
        }
    }

    /// Records the violations that a core check found.
    pub(crate) fn check(&mut self, checked: Result<(), Vec<Violation>>) {
        for violation in checked.err().into_iter().flatten() {
            if self.violations.len() >= MAX_NOTED {
                return;
            }
            if !self.violations.contains(&violation) {
                self.violations.push(violation);
            }
        }
    }

    /// Merges the violations of a part of the request, and prefixes their fields with `path`.
    pub(crate) fn merge(&mut self, path: &str, part: Self) {
        for found in part.violations {
            self.refuse(&format!("{path}{}", found.field), found.description);
        }
    }

    /// Records a violation if the whole request is too large.
    pub(crate) fn size(&mut self, request: &impl Message) {
        let bytes = request.encoded_len();
        if bytes > MAX_REQUEST_BYTES {
            self.refuse(
                "request",
                format!("must have at most {MAX_REQUEST_BYTES} bytes in total, has {bytes}"),
            );
        }
    }

    /// Parses a field.
    pub(crate) fn parsed<T: FromStr<Err: Display>>(&mut self, field: &str, text: &str) -> Option<T> {
        match text.parse() {
            Ok(value) => Some(value),
            Err(error) => {
                self.refuse(field, error.to_string());
                None
            }
        }
    }

    /// Parses a required name. An invalid one is replaced, so that validation can continue.
    pub(crate) fn label(&mut self, field: &str, text: &str) -> Label {
        self.parsed(field, text).unwrap_or_else(Label::default_name)
    }

    /// Parses a namespace or a pool: "default" if it is empty.
    pub(crate) fn label_or_default(&mut self, field: &str, text: &str) -> Label {
        if text.is_empty() { Label::default_name() } else { self.label(field, text) }
    }

    /// Parses a field that may be empty.
    pub(crate) fn optional<T: FromStr<Err: Display>>(&mut self, field: &str, text: &str) -> Option<T> {
        if text.is_empty() { None } else { self.parsed(field, text) }
    }

    /// Parses the name of a volume, home or disk. Like [`Self::label`], it replaces an invalid one.
    pub(crate) fn volume_name(&mut self, field: &str, namespace: Label, text: &str) -> VolumeName {
        VolumeName::parse(namespace.clone(), text).unwrap_or_else(|error| {
            self.refuse(field, error.to_string());
            VolumeName { namespace, base: Label::default_name(), kind: VolumeKind::Named }
        })
    }

    /// Decodes a port.
    pub(crate) fn port(&mut self, field: &str, value: i32) -> Option<u16> {
        let port = u16::try_from(value).ok().filter(|port| *port > 0);
        self.require(port.is_some(), field, format!("a port must be 1 to 65535, not {value}"));
        port
    }

    /// Decodes an enum value. Returns `None` if this version does not know it.
    pub(crate) fn enum_value<T: TryFrom<i32>>(&mut self, field: &str, value: i32) -> Option<T> {
        let known = T::try_from(value).ok();
        if known.is_none() {
            self.refuse(field, super::unknown_value(value));
        }
        known
    }

    /// Finishes validation.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] with all recorded violations.
    pub(crate) fn done(self) -> Result<(), Rejection> {
        if self.violations.is_empty() { Ok(()) } else { Err(Rejection::Invalid(self.violations)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_violations_are_bounded() {
        let mut fields = Fields::default();
        for port in 0..500_000 {
            fields.port("exposed_ports", -port);
        }
        fields.check(Err((0..500_000).map(|name| Violation::new("envs", name.to_string())).collect()));
        assert_eq!(fields.violations.len(), MAX_NOTED);
        assert!(
            matches!(fields.done(), Err(Rejection::Invalid(violations)) if violations[0].field == "exposed_ports")
        );
    }
}
