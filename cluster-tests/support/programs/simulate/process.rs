//! A simulated process: a tokio runtime that runs only when the world steps it.

use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet, yield_now};

pub type Main = LocalBoxFuture<'static, anyhow::Result<()>>;

/// Dropping it is a crash.
pub struct Process {
    main: JoinHandle<anyhow::Result<()>>,
    local: LocalSet,
    idle: Arc<Notify>,
    runtime: Runtime,
}

impl Process {
    pub fn start(main: Main) -> io::Result<Self> {
        let idle = Arc::new(Notify::new());
        let parked = Arc::clone(&idle);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .on_thread_park(move || parked.notify_waiters())
            // This runs in the task that asks for the thread, so a backtrace shows the cause.
            .thread_name_fn(|| panic!("a thread is not deterministic; use sandkeeper_async::blocking"))
            .build()?;
        let local = LocalSet::new();
        Ok(Self { main: local.spawn_local(main), local, idle, runtime })
    }

    /// Runs until every task waits. Returns the result if the process has exited.
    pub fn step(&mut self) -> Option<anyhow::Result<()>> {
        self.local.block_on(&self.runtime, async {
            // This fires the timers that are due.
            yield_now().await;
            self.idle.notified().await;
        });
        let exit = self.main.is_finished().then(|| (&mut self.main).now_or_never())??;
        Some(exit.unwrap_or_else(|panic| Err(panic.into())))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Destructors may spawn tasks. Those never run.
        let _context = self.runtime.enter();
        drop(std::mem::take(&mut self.local));
    }
}
