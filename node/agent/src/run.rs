//! The entry point: opens the configured runtime and runs the agent on it.

use futures::future::BoxFuture;
use sandkeeper_agent_base::ledger::Ledger;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_core::agent::{drive, open_ledger};
use sandkeeper_agent_core::control_nodes::ControlNodes;
use sandkeeper_agent_core::error::AgentError;
use sandkeeper_agent_core::essential::supervise;
use sandkeeper_agent_runtimes::config::{AgentConfig, RuntimeConfig};
use sandkeeper_agent_runtimes::runtime::containerd::ContainerdRuntime;
use sandkeeper_agent_runtimes::runtime::native::NativeRuntime;
use sandkeeper_agent_runtimes::runtime::qemu::QemuRuntime;
use sandkeeper_agent_runtimes::runtime::{Exited, Runtime};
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
    let _endpoint = match config.runtime {
        RuntimeConfig::Simulated(_) => None,
        _ => metrics::serve(config.listen_http, &config.data_dir, 1).await.map_err(AgentError::Config)?,
    };
    let (exits, exited) = mpsc::channel(EXITS);
    match config.runtime.clone() {
        RuntimeConfig::Simulated(_) => simulated::run(config, token).await,
        RuntimeConfig::Process(process) => {
            let ledger = open_ledger(&config).await?;
            let runtime = NativeRuntime::open(&config, process, exits).await?;
            run_one(config, ledger, runtime, exited, token).await
        }
        RuntimeConfig::Oci(oci) => {
            let ledger = open_ledger(&config).await?;
            let runtime = NativeRuntime::with_containers(&config, oci, exits).await?;
            run_one(config, ledger, runtime, exited, token).await
        }
        RuntimeConfig::Containerd(containerd) => {
            let ledger = open_ledger(&config).await?;
            let opening = ContainerdRuntime::open(&config, containerd, exits);
            // Opening waits for containerd, so it must be cancellable.
            let Some(runtime) = token.run_until_cancelled(opening).await.transpose()? else { return Ok(()) };
            run_one(config, ledger, runtime, exited, token).await
        }
        RuntimeConfig::Qemu(qemu) => {
            let ledger = open_ledger(&config).await?;
            let opening = QemuRuntime::open(&config, qemu, exits);
            let Some(runtime) = token.run_until_cancelled(opening).await.transpose()? else { return Ok(()) };
            run_one(config, ledger, runtime, exited, token).await
        }
    }
}

/// Runs the only agent of this process.
async fn run_one<R: Runtime>(
    config: AgentConfig,
    ledger: Ledger,
    runtime: R,
    exited: mpsc::Receiver<Exited>,
    token: CancellationToken,
) -> Result<(), AgentError> {
    let Some((control_nodes, mut tasks)) = ControlNodes::start(&config, &token).await? else { return Ok(()) };
    supervise(
        &mut tasks,
        Box::pin(drive(config, ledger, runtime, exited, control_nodes, token.child_token())),
    )
    .await
}
