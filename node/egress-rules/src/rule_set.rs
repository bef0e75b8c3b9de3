//! The egress rules of one sandbox, for clients that must keep them within those of a template.

use ipnet::IpNet;
use sandkeeper_proto::v1;

use crate::header::HeaderRule;
use crate::rule::Rule;

/// The egress rules of a sandbox or a template. The default allows everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// `None` allows everything.
    pub allow: Option<Vec<Rule>>,
    /// These are refused even if they are allowed.
    pub deny: Vec<Rule>,
    /// The headers that are set in requests.
    pub headers: Vec<HeaderRule>,
}

impl RuleSet {
    /// Parses the fields of a sandbox or a specification. The error is a message for users.
    pub fn parse(egress: Option<&v1::Egress>, options: Option<&v1::SandboxOptions>) -> Result<Self, String> {
        let rules =
            |texts: &[String]| texts.iter().map(|text| text.parse()).collect::<Result<Vec<Rule>, _>>();
        let headers = options.iter().flat_map(|options| &options.egress_headers);
        Ok(Self {
            allow: egress.map(|egress| rules(&egress.allow)).transpose()?,
            deny: rules(options.map_or(&[], |options| &options.egress_deny))?,
            headers: headers.map(|text| text.parse()).collect::<Result<_, _>>()?,
        })
    }

    /// The rules that allow only what both sets do, and have the headers of both. Fails if they disagree about a header.
    pub fn within(mut self, template: &Self) -> Result<Self, String> {
        let allow = match (self.allow, &template.allow) {
            (Some(own), Some(limits)) => Some(
                own.iter().flat_map(|rule| limits.iter().filter_map(|limit| rule.overlap(limit))).collect(),
            ),
            (own, limits) => own.or_else(|| limits.clone()),
        };
        self.deny.extend_from_slice(&template.deny);
        for kept in &template.headers {
            let is_same_header = |own: &&HeaderRule| {
                own.host == kept.host && own.port == kept.port && own.name.eq_ignore_ascii_case(&kept.name)
            };
            match self.headers.iter().find(is_same_header) {
                None => self.headers.push(kept.clone()),
                Some(own) if own.value == kept.value => {}
                Some(_) => return Err(format!("the template already sets {} for {}", kept.name, kept.host)),
            }
        }
        Ok(Self { allow: allow.map(merged), deny: merged(self.deny), headers: self.headers })
    }

    /// Gives a create these rules.
    pub fn apply_to(&self, request: &mut v1::CreateSandboxRequest) {
        request.egress = self.egress();
        if !self.deny.is_empty() || !self.headers.is_empty() {
            self.set_options(request.options.get_or_insert_default());
        }
    }

    /// The request that replaces all rules of a sandbox with these.
    pub fn update(&self, target: v1::SandboxRef) -> v1::UpdateSandboxRequest {
        let mut request =
            v1::UpdateSandboxRequest { r#ref: Some(target), egress: self.egress(), ..Default::default() };
        request.update_mask.get_or_insert_default().paths =
            texts(&["egress", "egress_deny", "egress_headers"]);
        self.set_options(request.options.get_or_insert_default());
        request
    }

    fn egress(&self) -> Option<v1::Egress> {
        self.allow.as_deref().map(|allow| v1::Egress { allow: texts(allow) })
    }

    fn set_options(&self, options: &mut v1::SandboxOptions) {
        options.egress_deny = texts(&self.deny);
        options.egress_headers = texts(&self.headers);
    }
}

fn texts(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

/// Joins adjacent networks, and drops repeated names.
fn merged(rules: Vec<Rule>) -> Vec<Rule> {
    let mut networks = Vec::new();
    let mut merged = Vec::new();
    for rule in rules {
        match rule {
            Rule::Network(network) => networks.push(network),
            Rule::Name(_) => merged.push(rule),
        }
    }
    merged.extend(IpNet::aggregate(&networks).into_iter().map(Rule::Network));
    merged.sort();
    merged.dedup();
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(allow: Option<&[&str]>, deny: &[&str], headers: &[&str]) -> RuleSet {
        let options = v1::SandboxOptions {
            egress_deny: texts(deny),
            egress_headers: texts(headers),
            ..Default::default()
        };
        RuleSet::parse(allow.map(|allow| v1::Egress { allow: texts(allow) }).as_ref(), Some(&options))
            .unwrap()
    }

    #[test]
    fn rules_stay_within_those_of_a_template() {
        let template = rules(Some(&["*.a.test"]), &["x.a.test"], &["api.a.test=A: 1"]);
        assert_eq!(RuleSet::default().within(&template).unwrap(), template);
        assert_eq!(template.clone().within(&template).unwrap(), template);
        assert_eq!(
            rules(Some(&["y.a.test", "b.test"]), &["z.a.test"], &["api.a.test=B: 2"])
                .within(&template)
                .unwrap(),
            rules(Some(&["y.a.test"]), &["x.a.test", "z.a.test"], &["api.a.test=B: 2", "api.a.test=A: 1"])
        );
        assert!(
            rules(None, &[], &["api.a.test=a: 2"]).within(&template).unwrap_err().contains("already sets A")
        );
    }
}
