//! Egress rules as they are stored. A control node has parsed each rule, and written it in its normal form.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;

/// A connection must be allowed, and must not be denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressRules {
    /// Networks and names. None allows everything.
    pub allow: Option<Vec<SmolStr>>,
    /// Only in a policy: sandboxes may have listeners whose connections go to a caller, past all rules.
    #[serde(with = "tags::ReverseForwarding")]
    pub reverse_forwarding: Option<()>,
    /// Networks and names.
    pub deny: Vec<SmolStr>,
}

/// The egress settings of a sandbox other than its allowed networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EgressOptions {
    /// The names that it may connect to, beside the networks in [`crate::SandboxOptions::egress`].
    pub names: Vec<SmolStr>,
    /// The networks and names that it may not connect to.
    pub deny: Vec<SmolStr>,
    /// The headers that its agent sets, sorted by key.
    pub headers: Vec<EgressHeader>,
    /// It trusts the cluster's [`crate::EgressAuthority`].
    pub intercept: bool,
    /// It has a network, and its namespace has had an egress policy since it was created. The decider fills this in.
    pub governed: bool,
}

/// A header that an agent sets in the requests to one server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EgressHeader {
    /// Identifies the server and the header's name. A sandbox has one header for each key.
    pub key: SmolStr,
    /// The whole rule.
    pub rule: String,
    /// Set if the rule has `${base64:…}`, which an older leader cannot parse.
    #[serde(with = "tags::EncodedHeader")]
    pub encoded: Option<()>,
    /// The names of the secrets in the rule, once for each reference.
    pub secrets: Vec<SmolStr>,
}

/// A change of a sandbox's egress rules. None leaves a list unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressChange {
    /// `Some(None)` allows everything.
    pub allow: Option<Option<Vec<SmolStr>>>,
    /// See [`EgressOptions::deny`].
    pub deny: Option<Vec<SmolStr>>,
    /// See [`EgressOptions::headers`].
    pub headers: Option<Vec<EgressHeader>>,
}

impl EgressRules {
    /// Rules that permit no reverse forwarding.
    pub const fn new(allow: Option<Vec<SmolStr>>, deny: Vec<SmolStr>) -> Self {
        Self { allow, reverse_forwarding: None, deny }
    }

    /// Whether they allow everything.
    pub(crate) fn is_open(&self) -> bool {
        self.allow.is_none() && self.deny.is_empty()
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.allow.iter().flatten().chain(&self.deny).map(SmolStr::len).sum()
    }
}

impl EgressOptions {
    pub(crate) const NONE: Self =
        Self { names: Vec::new(), deny: Vec::new(), headers: Vec::new(), intercept: false, governed: false };

    /// The names of the secrets that its headers use, once for each reference.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &SmolStr> {
        self.headers.iter().flat_map(|header| &header.secrets)
    }

    /// Adds the denies, headers and trust of a create to these of its template.
    pub(crate) fn extend(&mut self, own: &Self) {
        self.deny.extend_from_slice(&own.deny);
        self.deny.sort_unstable();
        self.deny.dedup();
        self.headers.retain(|inherited| own.headers.iter().all(|header| header.key != inherited.key));
        self.headers.extend_from_slice(&own.headers);
        self.headers.sort_unstable();
        self.intercept |= own.intercept;
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|header| header.key.len() + header.rule.len());
        self.names.iter().chain(&self.deny).chain(self.secrets()).map(SmolStr::len).chain(headers).sum()
    }
}

/// Whether a rule is a network rather than a name. The normal form of a network has a prefix length.
pub(crate) fn is_network(rule: &str) -> bool {
    rule.contains('/')
}
