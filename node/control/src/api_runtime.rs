//! The tokio runtime that serves clients and agents, separate from Raft's.
//!
//! A task keeps its thread until it yields. Clients and agents create thousands of tasks, and some are long (a page of a list,
//! an inventory of 4,096 sandboxes). A Raft heartbeat queued behind them would be late, and a healthy leader would be voted out.
//! On its own threads, Raft competes with them only for CPU time, which the kernel shares fairly.
//!
//! Multiplexed writes have a second such runtime. The leader serves them all, and they would otherwise compete with its agents
//! for half of the CPUs.

use std::io;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// How long a thread of the blocking pool waits for work before it exits. Idle threads take turns, so with tokio's
/// default of 10 s, two calls a second keep 20 threads of a past burst alive, each with its own allocator heap.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// A builder for the multi-threaded runtime of a long-running process. Its blocking pool shrinks after a burst.
pub fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.thread_keep_alive(BLOCKING_KEEP_ALIVE).enable_all();
    builder
}

/// The number of worker threads for each of a control node's runtimes: one for every two CPUs. More threads would mostly wake
/// each other, which is expensive on a virtual machine.
pub fn worker_threads() -> usize {
    available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2))
}

/// A runtime for work that clients and agents cause. Dropping it cancels the remaining tasks without waiting.
pub(crate) struct ApiRuntime {
    /// `None` only during the drop.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl ApiRuntime {
    /// Starts its threads.
    ///
    /// # Errors
    /// If threads cannot be started.
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let runtime = runtime_builder().worker_threads(worker_threads()).thread_name(name).build()?;
        let handle = runtime.handle().clone();
        Ok(Self { runtime: Some(runtime), handle })
    }

    /// The handle for spawning tasks.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for ApiRuntime {
    fn drop(&mut self) {
        // Waiting here would block a thread of Raft's runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
