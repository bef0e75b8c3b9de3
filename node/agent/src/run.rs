//! The entry point: opens the configured runtime and runs the agent on it.

use std::sync::Arc;

use futures::future::BoxFuture;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_core::agent::{drive, open_ledger};
use sandkeeper_agent_core::control_nodes::{ControlNodes, Started};
use sandkeeper_agent_core::error::AgentError;
use sandkeeper_agent_core::essential::supervise;
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_agent_runtimes::runtime::containerd::ContainerdRuntime;
use sandkeeper_agent_runtimes::runtime::native::NativeRuntime;
use sandkeeper_agent_runtimes::runtime::qemu::QemuRuntime;
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::{simulated, validate};

/// The most exit notifications that are queued for the event loop.
const EXITS: usize = 256;

/// Runs the agent until `token` is cancelled (`Ok`) or a fatal error occurs. Sandboxes keep running in both cases.
pub fn run(config: AgentConfig, token: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxing compiles the future in this crate, and not again in the binary.
    Box::pin(serve(config, token))
}

async fn serve(config: AgentConfig, token: CancellationToken) -> Result<(), AgentError> {
    validate::check(&config)?;
    let _endpoint = if matches!(config.runtime, RuntimeConfig::Simulated(_)) {
        None
    } else {
        let endpoint = metrics::serve(config.listen_http, &config.data_dir, 1).await;
        endpoint.map_err(|problem| AgentError::Config(problem.reason))?
    };
    let (exits, exited) = mpsc::channel(EXITS);
    // The ledger locks the data directory, so it is opened before the runtime.
    let ledger;
    let runtime: Arc<dyn Runtime> = match config.runtime.clone() {
        RuntimeConfig::Simulated(_) => return simulated::run(config, token).await,
        RuntimeConfig::Process(process) => {
            ledger = open_ledger(&config).await?;
            Arc::new(NativeRuntime::open(&config, process, exits).await?)
        }
        RuntimeConfig::Oci(oci) => {
            ledger = open_ledger(&config).await?;
            Arc::new(NativeRuntime::with_containers(&config, oci, exits).await?)
        }
        RuntimeConfig::Containerd(containerd) => {
            ledger = open_ledger(&config).await?;
            let opening = ContainerdRuntime::open(&config, containerd, exits);
            // Opening waits for containerd, so it must be cancellable.
            let Some(opened) = token.run_until_cancelled(opening).await else { return Ok(()) };
            Arc::new(opened?)
        }
        RuntimeConfig::Qemu(qemu) => {
            ledger = open_ledger(&config).await?;
            let opening = QemuRuntime::open(&config, qemu, exits);
            let Some(opened) = token.run_until_cancelled(opening).await else { return Ok(()) };
            Arc::new(opened?)
        }
    };
    let Some(Started { control_nodes, mut tasks }) = ControlNodes::start(&config, &token).await? else {
        return Ok(());
    };
    supervise(&mut tasks, drive(config, ledger, runtime, exited, control_nodes, token.child_token())).await
}
