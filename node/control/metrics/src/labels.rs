//! Label sets, and gauges that have one label.

use std::fmt::{self, Write};
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

/// A client command and its result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CommandLabels {
    /// The command, such as `create_sandbox`.
    pub kind: &'static str,
    /// `OK`, or the reason of the refusal, such as `NAME_TAKEN`.
    pub result: &'static str,
}

/// A call of the applier to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CallLabels {
    /// The call, such as `create`.
    pub call: &'static str,
}

/// One label with one of a few values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OneLabel {
    /// Its name.
    pub name: &'static str,
    /// Its value.
    pub value: &'static str,
}

/// The name of a control node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MemberLabel(pub(crate) String);

impl EncodeLabelSet for MemberLabel {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, "member", &self.0)
    }
}

impl EncodeLabelSet for CommandLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, "kind", self.kind)?;
        label(encoder, "result", self.result)
    }
}

impl EncodeLabelSet for CallLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, "call", self.call)
    }
}

impl EncodeLabelSet for OneLabel {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, self.name, self.value)
    }
}

fn label(encoder: &mut LabelSetEncoder<'_>, name: &str, value: &str) -> fmt::Result {
    let mut label = encoder.encode_label();
    let mut key = label.encode_label_key()?;
    key.write_str(name)?;
    let mut encoded = key.encode_label_value()?;
    encoded.write_str(value)?;
    encoded.finish()
}

/// A gauge that is never negative.
pub type Number = Gauge<u64, AtomicU64>;
pub(crate) type Numbers = Family<OneLabel, Number>;

pub(crate) fn set(family: &Numbers, name: &'static str, value: &'static str, number: u64) {
    family.get_or_create(&OneLabel { name, value }).set(number);
}
