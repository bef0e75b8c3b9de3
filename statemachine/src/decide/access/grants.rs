//! Enforces grants when a sandbox is created, or gets devices again.

use crate::access::{Isolation, Principal};
use crate::draft::Draft;
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::spec::network::NetworkMode;
use crate::spec::shared_spec::SharedSpec;
use crate::state::Agent;

impl Draft {
    /// Whether a sandbox of this spec would run directly on its host.
    pub(in crate::decide) fn is_host_program(&self, spec: &SharedSpec) -> bool {
        // Only simulated agents isolate a sandbox without an image.
        let isolates = |agent: &Agent| agent.spec.effective_capabilities().isolates_without_image();
        spec.image.is_empty() && !self.state().agents().any(isolates)
    }

    /// Rejects what the caller has no grant for, and records the isolation that later placements must keep.
    pub(in crate::decide) fn confine(&self, spec: &mut SandboxSpec) -> Result<(), Rejection> {
        let Some(principal) = &self.principal else { return Ok(()) };
        let template = &spec.template;
        let isolation = principal.grants.isolation();
        let missing = if !template.network.host_ports.is_empty() && !principal.grants.host_ports {
            Some(("a fixed host port", "host-ports", "let the cluster choose the port"))
        } else if template.network.mode == Some(NetworkMode::Host)
            && isolation == Some(Isolation::RuntimeAndNetwork)
        {
            Some(("host networking", "host-network", "choose another network"))
        } else if isolation.is_some() && self.is_host_program(template) {
            Some(("a sandbox without an image runs directly on its host, which", "process", "name an image"))
        } else if template.options().has_nesting() && !principal.grants.allows_nesting() {
            Some(("a sandbox with nesting", "nesting", "use neither `--nesting` nor a template that has it"))
        } else {
            None
        };
        if let Some((what, grant, instead)) = missing {
            return Err(denial(principal, what, grant, instead));
        }
        self.require_grant_for_devices(template)?;
        // A fork keeps the isolation of its source.
        if isolation > template.isolation {
            spec.template_mut().isolation = isolation;
        }
        Ok(())
    }

    /// Rejects a command that would give devices to a new generation, if the caller lacks the grant.
    pub(in crate::decide) fn require_grant_for_devices(&self, spec: &SharedSpec) -> Result<(), Rejection> {
        match &self.principal {
            Some(principal) if spec.options().devices.is_some() && !principal.may_use_devices() => {
                Err(denial(
                    principal,
                    "a sandbox with devices",
                    "devices",
                    "use a sandbox or template without devices",
                ))
            }
            _ => Ok(()),
        }
    }
}

fn denial(principal: &Principal, what: &str, grant: &str, instead: &str) -> Rejection {
    Rejection::PermissionDenied(format!(
        "{what} needs the grant `{grant}`, and {principal} lacks it; {instead}, or ask an admin for a token with \
         `--grant {grant}`"
    ))
}
