//! A sandbox's start and stop settings: readiness probe, start timeout and termination grace period.
//!
//! The agent enforces them. The state only records them.

use serde::{Deserialize, Serialize};

/// A sandbox's start and stop settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifecycle {
    /// The probe that must succeed once before it is RUNNING. None: it is RUNNING once its workload has started.
    pub readiness: Option<Box<Probe>>,
    /// It fails if it is not RUNNING this many nanoseconds after its agent was told to start it. None: no limit.
    pub start_timeout: Option<i64>,
    /// The time between SIGTERM and SIGKILL, in nanoseconds. None: the agent's setting.
    pub termination_grace: Option<i64>,
}

/// A readiness probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The check to run.
    pub check: Check,
    /// The delay before the first attempt, in nanoseconds.
    pub initial_delay: i64,
    /// The interval between attempts, in nanoseconds.
    pub period: i64,
    /// The timeout of each attempt, in nanoseconds.
    pub timeout: i64,
    /// The sandbox fails after this many failed attempts. 0: only the start timeout limits them.
    pub failure_threshold: u32,
}

/// The check that a probe runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// This program, run in the sandbox, exits with 0.
    Command(Vec<String>),
    /// This port accepts a connection.
    Tcp(u16),
    /// A GET returns a status from 200 to 399.
    Http {
        /// The port.
        port: u16,
        /// The request path, which begins with a slash.
        path: String,
    },
}
