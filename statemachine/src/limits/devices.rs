//! Checks the devices that a sandbox requests, and those that an agent offers.

use super::{Checker, Violation, runtime_class};
use crate::command::CreateSandbox;
use crate::fleet::agent_spec::AgentSpec;
use crate::job::JobNeeds;
use crate::spec::devices::{MAX_AGENT_DEVICES, MAX_DEVICE_KINDS, MAX_DEVICE_NAME_BYTES, is_device_name};

impl Checker {
    pub(super) fn requested_devices(&mut self, create: &CreateSandbox) {
        const FIELD: &str = "options.devices";
        let spec = &create.spec.template;
        let Some(requests) = &spec.options().devices else { return };
        let class = runtime_class(create);
        for (conflicts, description) in [
            (requests.is_empty(), "must not be empty if set"),
            (spec.image.is_empty(), "needs an image"),
            (class == Some("qemu"), "is only for containers, not for virtual machines"),
            (class == Some("gvisor"), "is not supported with gVisor; choose the runtime class runc"),
            (spec.options().saves_memory(), "cannot be combined with save_memory"),
            (spec.is_build(), "cannot be set for a build"),
            (
                spec.job_needs.is_some_and(JobNeeds::has_cases),
                "cannot be set for a job with cases or a compiler, or for its template",
            ),
        ] {
            self.require(!conflicts, FIELD, description);
        }
        self.at_most(FIELD, "kinds", requests.len() as u64, MAX_DEVICE_KINDS as u64);
        for (index, request) in requests.iter().enumerate().take(MAX_DEVICE_KINDS) {
            if let Err(invalid) = request.check() {
                self.0.push(Violation::new(FIELD, invalid.to_string()));
            }
            let is_repeated = requests[..index].iter().any(|earlier| earlier.kind == request.kind);
            self.require(!is_repeated, FIELD, "a kind must not be listed twice; use KIND=COUNT");
        }
    }

    pub(super) fn offered_devices(&mut self, agent: &AgentSpec) {
        const FIELD: &str = "devices";
        let Some(names) = &agent.devices else { return };
        self.at_most(FIELD, "entries", names.len() as u64, MAX_AGENT_DEVICES as u64);
        let is_sorted = !names.is_empty() && names.is_sorted_by(|a, b| a < b);
        self.require(is_sorted, FIELD, "must list at least one name if set, sorted and without duplicates");
        self.require(
            names.iter().all(|name| is_device_name(name)),
            FIELD,
            &format!("a name must be VENDOR/CLASS=NAME, and have at most {MAX_DEVICE_NAME_BYTES} bytes"),
        );
    }
}
