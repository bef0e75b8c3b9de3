//! A node agent. It keeps a session with every control node, obeys the newest leader, and runs sandboxes.
//!
//! [`session`] receives a command and puts it in the mailbox. The loop in [`agent`] passes it to [`plan`], which
//! decides on actions, and [`execute`] performs them. Runtimes report back through the same loop. Only the loop
//! changes the table, so every decision sees a stable state.
//!
//! Architecture invariants:
//! - Nothing here knows the state machine, Raft or sled. The wire protocol is all that is shared with control nodes.
//! - `plan` has no clock and does no IO. Everything that it needs comes with the input.
//! - [`shim`] has no async runtime. It stays small, because one runs beside every process sandbox.

mod agent;
mod boottime;
mod capacity;
mod causes;
mod cluster_client;
pub mod config;
mod control_nodes;
mod download;
mod ended;
mod error;
mod essential;
mod execute;
mod files;
mod history;
mod http_client;
pub mod images;
mod job;
mod lease;
mod ledger;
mod logs;
mod mailbox;
mod metrics;
mod netns;
mod network;
mod overlay;
mod plan;
mod readiness;
mod run;
mod runtime;
mod session;
pub mod shim;
pub mod simulated;
mod spec;
mod table;
mod tunnel;
mod tunnel_connections;
mod usage;
mod userns;
mod validate;
mod volume_sync;
mod wire;

pub use config::{
    AgentConfig, Capacity, ContainerdConfig, OciConfig, ProcessConfig, QemuConfig, RuntimeConfig,
    SimulatedConfig, TlsConfig, VolumesConfig,
};
pub use error::AgentError;
pub use files::FileFault;
pub use ledger::LedgerError;
pub use network::NetworkFault;
pub use run::run;
pub use runtime::oci::{ContainerSupport, check_containers};
pub use runtime::qemu::missing_for_qemu;
pub use runtime::{RuntimeFault, clean_up_volumes};
pub use sandkeeper_egress::UpstreamProxy;
pub use sandkeeper_supervisor::trust::SYSTEM_BUNDLES;
pub use shim::rootless;
