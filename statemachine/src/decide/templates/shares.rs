//! Keeps the users of one namespace from filling the table of templates.

use std::collections::BTreeMap;

use crate::draft::Draft;
use crate::ids::Label;
use crate::limits::{MAX_TEMPLATES, MAX_TEMPLATES_OF_NAMESPACE};
use crate::named_template::TemplateSpec;
use crate::rejection::Rejection;

/// The specifications of one namespace's templates: 256 of the largest, or the most templates with 32 KiB each.
const NAMESPACE_BYTES: u64 = 128 << 20;

impl Draft {
    /// Checks that a user may give these templates this specification. Those of unfinished builds count too, because an
    /// agent's result records them.
    pub(in crate::decide) fn check_template_share(
        &self,
        namespace: &Label,
        names: &[Label],
        spec: &TemplateSpec,
    ) -> Result<(), Rejection> {
        if !self.caller_is_confined() {
            return Ok(());
        }
        let state = self.state();
        let own = state.templates().filter(|template| template.name.namespace == *namespace);
        let mut sizes: BTreeMap<_, _> =
            own.map(|template| (&template.name.name, template.spec.text_bytes())).collect();
        let others = state.templates().len() - sizes.len();
        for build in state.builds(namespace) {
            let Some(spec) = build.input().and_then(|input| input.template.as_ref()) else { continue };
            for name in &build.templates {
                let size = sizes.entry(name).or_default();
                *size = spec.text_bytes().max(*size);
            }
        }
        let new = names.iter().filter(|name| !sizes.contains_key(name)).count();
        let growth = |name: &Label| spec.text_bytes().saturating_sub(sizes.get(name).copied().unwrap_or(0));
        let more: u64 = names.iter().map(growth).sum();
        let share = if new > 0 && sizes.len() + new > MAX_TEMPLATES_OF_NAMESPACE {
            format!("{MAX_TEMPLATES_OF_NAMESPACE} templates")
        } else if more > 0 && sizes.values().sum::<u64>() + more > NAMESPACE_BYTES {
            format!("{NAMESPACE_BYTES} bytes of templates")
        } else if new > 0 {
            let total = (others + sizes.len() + new) as u64;
            return self.check_share("templates", total, MAX_TEMPLATES as u64, |_| sizes.len() as u64);
        } else {
            return Ok(());
        };
        let why = format!("it has its share of {share}; delete some");
        Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
    }
}
