//! A node agent. [`run()`] assembles it from the crates in this directory; start reading at `core`.
//!
//! This crate checks the settings, chooses the runtime, and re-exports the public items of its parts. No part knows the
//! state machine, Raft or sled: the wire protocol is all that is shared with control nodes.

mod released;
mod run;
pub mod simulated;
mod stages;
mod validate;

pub use released::shim::rootless;
pub use released::*;
pub use run::run;
pub use sandkeeper_agent_base::files::FileFault;
pub use sandkeeper_agent_base::host_dirs::HostDir;
pub use sandkeeper_agent_base::ledger::LedgerError;
pub use sandkeeper_agent_core::error::AgentError;
pub use sandkeeper_agent_network::NetworkFault;
pub use sandkeeper_agent_runtimes::host;
pub use sandkeeper_agent_runtimes::runtime::oci::{ContainerSupport, check_containers};
pub use sandkeeper_agent_runtimes::runtime::qemu::missing_for_qemu;
pub use sandkeeper_agent_runtimes::runtime::{RuntimeFault, clean_up_volumes};
pub use sandkeeper_agent_settings::{
    AgentConfig, Capacity, ContainerdConfig, OciConfig, ProcessConfig, QemuConfig, RuntimeConfig,
    SimulatedConfig, TlsConfig, VolumesConfig,
};
pub use sandkeeper_egress::UpstreamProxy;
pub use sandkeeper_supervisor::trust::SYSTEM_BUNDLES;
pub use validate::check as check_config;

/// For the `sandkeeper` program. Internal to Sandkeeper: any release may change it.
#[doc(hidden)]
pub mod internal {
    pub use sandkeeper_agent_base::apparmor;
    pub use sandkeeper_agent_base::host_dirs::unavailable as unavailable_host_dir;
    pub use sandkeeper_agent_base::ledger::Ledger;
    pub use sandkeeper_agent_core::control_nodes::{known_servers, learned_servers};
    pub use sandkeeper_agent_runtimes::runtime::native::self_test;
}
