//! The capabilities that an agent declares in its hello. Placement matches sandboxes against them.

use sandkeeper_proto::v1;

use crate::config::RuntimeConfig;

/// The agent runs sandboxes from an image.
const IMAGES: &str = "images";
/// The agent runs programs of its host, without an image.
const HOST_PROGRAMS: &str = "host-programs";
/// The agent may be sent any runtime class.
const ANY_RUNTIME_CLASS: &str = "any-runtime-class";

/// The capabilities of an agent with this runtime.
pub(crate) fn capabilities(runtime: &RuntimeConfig) -> v1::Capabilities {
    let (features, classes) = match runtime {
        RuntimeConfig::Containerd(containerd) => (vec![IMAGES], containerd.class_names()),
        RuntimeConfig::Process(_) => (vec![HOST_PROGRAMS], Vec::new()),
        RuntimeConfig::Simulated(_) => (vec![IMAGES, HOST_PROGRAMS, ANY_RUNTIME_CLASS], Vec::new()),
    };
    let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
    v1::Capabilities { features: owned(features), runtime_classes: owned(classes) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ContainerdConfig, ProcessConfig};

    #[test]
    fn containerd_declares_images_and_each_class_once() {
        let declared = |names: &[&str]| {
            let classes = names.iter().map(|name| ((*name).to_owned(), "crun".to_owned())).collect();
            capabilities(&RuntimeConfig::Containerd(ContainerdConfig {
                classes,
                ..ContainerdConfig::default()
            }))
        };
        assert_eq!(declared(&[]).features, ["images"]);
        assert_eq!(declared(&[]).runtime_classes, ["runc"]);
        assert_eq!(declared(&["kata", "runc", "gvisor"]).runtime_classes, ["runc", "gvisor", "kata"]);
    }

    #[test]
    fn process_declares_host_programs_and_no_class() {
        let declared = capabilities(&RuntimeConfig::Process(ProcessConfig::default()));
        assert_eq!(declared.features, ["host-programs"]);
        assert!(declared.runtime_classes.is_empty());
    }
}
