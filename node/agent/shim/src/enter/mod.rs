//! Enters a running sandbox, to start the supervisor of a process sandbox or to copy the files of a container that has
//! no supervisor, or no longer runs.
//!
//! ```text
//! agent ──order, open files──► outside ──forks──► inside
//!   ▲                            │  reaps
//!   └───── reports, in lines ────┘
//! ```
//! There are two processes because only a child can enter a PID namespace. The first stays outside, and ends the second
//! when its socket to the agent closes. If the first is killed, the kernel kills the second.

mod copy;
mod host;
mod inside;
mod outside;
mod protocol;

pub use host::Host;
pub(super) use outside::run as run_outside;
pub use protocol::{FilesTask, Order, Report, Task};
