//! Keeps the users of one namespace from filling the table of templates.

use std::collections::BTreeMap;

use crate::draft::Draft;
use crate::limits::{MAX_TEMPLATES, MAX_TEMPLATES_OF_NAMESPACE};
use crate::rejection::Rejection;
use crate::spec::named_template::{TemplateName, TemplateSpec};
use crate::values::ids::Label;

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
        let stored = state.template_count_in(namespace);
        let mut sizes = BTreeMap::new();
        // Returns how many templates and bytes these names add to those seen so far.
        let mut add = |names: &[Label], spec: &TemplateSpec| {
            names.iter().fold((0, 0), |(new, more), name| {
                let size: &mut Option<u64> = sizes.entry(name.clone()).or_insert_with(|| {
                    let name = TemplateName { namespace: namespace.clone(), name: name.clone() };
                    state.template(&name).map(|template| template.spec.text_bytes())
                });
                let old = *size;
                let bytes = spec.text_bytes();
                *size = old.max(Some(bytes));
                (new + usize::from(old.is_none()), more + bytes.saturating_sub(old.unwrap_or(0)))
            })
        };
        let mut count = stored;
        let mut bytes = state.template_bytes_in(namespace);
        let builds = state.build_sandboxes().filter_map(|sandbox| state.build_in(&sandbox.id));
        for (_, build) in builds.filter(|(owner, _)| owner == namespace) {
            let Some(spec) = build.input().and_then(|input| input.template.as_ref()) else { continue };
            let (new, more) = add(&build.templates, spec);
            count += new;
            bytes += more;
        }
        let (new, more) = add(names, spec);
        let share = if new > 0 && count + new > MAX_TEMPLATES_OF_NAMESPACE {
            format!("{MAX_TEMPLATES_OF_NAMESPACE} templates")
        } else if more > 0 && bytes + more > NAMESPACE_BYTES {
            format!("{NAMESPACE_BYTES} bytes of templates")
        } else if new > 0 {
            let total = (state.templates().len() - stored + count + new) as u64;
            return self.check_share("templates", total, MAX_TEMPLATES as u64, |_| count as u64);
        } else {
            return Ok(());
        };
        let why = format!("it has its share of {share}; delete some");
        Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
    }
}
