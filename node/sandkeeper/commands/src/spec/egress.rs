//! The egress flags of sandboxes, templates, builds, updates and namespace policies.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse::{self, Confidential};
use sandkeeper_client::v1;
use sandkeeper_egress_rules::HeaderRule;

/// The default deadline of a change that returns only when agents enforce it.
pub const CONFIRMATION_DEADLINE: Duration = Duration::from_secs(30);

/// With `BUILD`, the flags have the prefix `build-`, so that one command can have both sets.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[group(id = Self::name("build-egress"), multiple = true)]
pub struct EgressArgs<const BUILD: bool = false> {
    /// Forbid all outgoing connections
    #[arg(
        id = Self::name("build-no-egress"),
        long = Self::name("build-no-egress"),
        conflicts_with = Self::name("build-egress-allow"),
        help_heading = Self::HEADING
    )]
    none: bool,
    /// Allow outgoing connections only to these destinations, such as pypi.org, `*.github.com`, example.com:22 or
    /// 10.1.0.0/16. A name without a port allows HTTP and TLS on ports 80 and 443; comma-separated or repeated
    #[arg(
        id = Self::name("build-egress-allow"),
        long = Self::name("build-egress-allow"),
        value_name = "DESTINATION",
        value_parser = parse::destination,
        value_delimiter = ',',
        help_heading = Self::HEADING
    )]
    allow: Vec<String>,
    /// Forbid connections to these destinations, even if they are allowed. A name without a port is forbidden on every
    /// port; comma-separated or repeated
    #[arg(
        id = Self::name("build-egress-deny"),
        long = Self::name("build-egress-deny"),
        value_name = "DESTINATION",
        value_parser = parse::destination,
        value_delimiter = ',',
        help_heading = Self::HEADING
    )]
    deny: Vec<String>,
    /// Set a header in HTTPS requests to HOST, outside the sandbox. `${secret:NAME}` in the value stands for a secret
    /// of the namespace. The rule does not allow HOST by itself; repeatable
    #[arg(
        id = Self::name("build-egress-header"),
        long = Self::name("build-egress-header"),
        value_name = "HOST=NAME: VALUE",
        value_parser = Confidential(str::parse::<HeaderRule>),
        help_heading = Self::HEADING
    )]
    pub headers: Vec<HeaderRule>,
    /// Trust the authority with which the agent decrypts requests, so that headers can be added later. A header rule
    /// implies this
    #[arg(
        id = Self::name("build-egress-intercept"),
        long = Self::name("build-egress-intercept"),
        help_heading = Self::HEADING
    )]
    pub intercept: bool,
}

impl<const BUILD: bool> EgressArgs<BUILD> {
    const HEADING: &str = if BUILD { "Build" } else { "Egress" };

    fn name(prefixed: &'static str) -> &'static str {
        if BUILD { prefixed } else { prefixed.trim_start_matches("build-") }
    }

    /// The allow list, if one is given, and the deny list.
    pub fn rules(&self) -> v1::EgressRules {
        let is_restricted = self.none || !self.allow.is_empty();
        v1::EgressRules {
            egress: is_restricted.then(|| v1::Egress { allow: self.allow.clone() }),
            deny: self.deny.clone(),
        }
    }

    /// The rules of `--egress-header`. Warns about credentials that are not secrets.
    pub fn header_rules(&self) -> Vec<String> {
        for rule in &self.headers {
            let literal = rule.value.replace("${secret:", "");
            if literal.starts_with("Basic ") && literal.contains(':') && !rule.is_encoded() {
                note(format!(
                    "warning: the Basic credentials for {} are not encoded; write `Basic ${{base64:USER:${{secret:NAME}}}}`",
                    rule.host
                ));
            }
            // Inside double quotes, a shell replaces `${secret:NAME}` with nothing.
            if rule.name.eq_ignore_ascii_case("authorization") && rule.secrets().next().is_none() {
                note(format!(
                    "warning: the Authorization header for {} refers to no secret, so it is not stored encrypted; \
                     use ${{secret:NAME}}, and put the rule in single quotes",
                    rule.host
                ));
            }
        }
        self.headers.iter().map(ToString::to_string).collect()
    }

    /// Copies the given flags into the request, and keeps its other options.
    pub fn fill(&self, request: &mut v1::CreateSandboxRequest) {
        let v1::EgressRules { egress, deny } = self.rules();
        request.egress = egress;
        if !deny.is_empty() || !self.headers.is_empty() || self.intercept {
            let options = request.options.get_or_insert_default();
            options.egress_deny = deny;
            options.egress_headers = self.header_rules();
            options.egress_intercept = self.intercept;
        }
    }
}
