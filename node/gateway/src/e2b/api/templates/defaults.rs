//! Gives a new template the defaults of its namespace.

use sandkeeper_client::v1;

use crate::e2b::api::label;

/// The runtime classes whose sandboxes have a kernel of their own. CRIU cannot save their memory, and they get no devices.
const OWN_KERNEL: [&str; 2] = ["gvisor", "qemu"];

/// The size of the warm pool. A template with devices gets none, because idle instances would hold them.
pub(super) fn warm_min(spec: &v1::CreateSandboxRequest, rules: &v1::SandboxRules) -> Option<u32> {
    rules.templates.as_ref()?.warm_min.filter(|_| !has_devices(spec))
}

fn has_devices(spec: &v1::CreateSandboxRequest) -> bool {
    spec.options.as_ref().is_some_and(|options| !options.devices.is_empty())
}

/// `spec` has the settings of the template that the build starts from, which take precedence.
pub(super) fn apply(mut spec: v1::CreateSandboxRequest, rules: v1::SandboxRules) -> v1::CreateSandboxRequest {
    let Some(defaults) = rules.templates else { return spec };
    let labelled_class = label::RUNTIME_CLASS.get(&spec.labels);
    let must_save = spec.options.as_ref().is_some_and(|options| options.save_memory);
    let needs_host_kernel = must_save || has_devices(&spec);
    let is_possible = !(needs_host_kernel && OWN_KERNEL.contains(&defaults.runtime_class.as_str()));
    if spec.runtime_class.is_empty() && labelled_class.is_none() && is_possible {
        spec.runtime_class.clone_from(&defaults.runtime_class);
    }
    let classes = [Some(&spec.runtime_class), labelled_class.as_ref(), Some(&rules.runtime_class)];
    let has_conflict = classes.into_iter().flatten().any(|class| OWN_KERNEL.contains(&class.as_str()))
        || spec.network() == v1::NetworkMode::Host
        || has_devices(&spec)
        || spec
            .options
            .as_ref()
            .is_some_and(|options| options.nesting || options.show_limits || !options.mount_hosts.is_empty());
    if defaults.save_memory() && !has_conflict {
        spec.options.get_or_insert_default().save_memory = true;
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_template_wins_and_a_default_never_makes_a_build_invalid() {
        let result = |class: &str, spec: v1::CreateSandboxRequest| {
            let defaults = v1::TemplateDefaults {
                warm_min: None,
                save_memory: Some(true),
                runtime_class: class.to_owned(),
            };
            let spec = apply(spec, v1::SandboxRules { templates: Some(defaults), ..Default::default() });
            (spec.runtime_class, spec.options.is_some_and(|options| options.save_memory))
        };
        let plain = v1::CreateSandboxRequest::default;
        assert_eq!(result("runc", plain()), ("runc".to_owned(), true));
        assert_eq!(result("gvisor", plain()), ("gvisor".to_owned(), false));
        let options = Some(Box::new(v1::SandboxOptions { save_memory: true, ..Default::default() }));
        assert_eq!(result("gvisor", v1::CreateSandboxRequest { options, ..plain() }), (String::new(), true));
        let own = v1::CreateSandboxRequest { runtime_class: "qemu".to_owned(), ..plain() };
        assert_eq!(result("runc", own), ("qemu".to_owned(), false));
        let options = Some(Box::new(v1::SandboxOptions { nesting: true, ..Default::default() }));
        assert_eq!(result("", v1::CreateSandboxRequest { options, ..plain() }), (String::new(), false));
    }

    #[test]
    fn a_template_with_devices_gets_no_default_that_conflicts_with_them() {
        let defaults = v1::TemplateDefaults {
            warm_min: Some(2),
            save_memory: Some(true),
            runtime_class: "gvisor".to_owned(),
        };
        let rules = v1::SandboxRules { templates: Some(defaults), ..Default::default() };
        let options = v1::SandboxOptions { devices: vec!["gpu".to_owned()], ..Default::default() };
        let spec = v1::CreateSandboxRequest { options: Some(Box::new(options)), ..Default::default() };
        assert_eq!(warm_min(&v1::CreateSandboxRequest::default(), &rules), Some(2));
        assert_eq!(warm_min(&spec, &rules), None);
        assert_eq!(apply(spec.clone(), rules), spec);
    }
}
