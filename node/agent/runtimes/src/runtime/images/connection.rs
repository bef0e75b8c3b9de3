//! The connection to containerd.

use std::path::Path;
use std::time::Duration;

use containerd_api::Client;
use sandkeeper_agent_images::{ContainerdFault, NAMESPACE};
use tonic::{Response, Status};

use crate::runtime::RuntimeFault;

/// How long an agent waits for containerd, which may be starting too.
const CONTAINERD_DEADLINE: Duration = Duration::from_secs(30);
/// The timeout of one call. Creating a task takes 50 ms, and seconds on a busy host.
const CALL_DEADLINE: Duration = Duration::from_secs(60);
/// The delay between two attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Creates a client, and waits until containerd responds.
pub(in crate::runtime) async fn connect(address: &Path) -> Result<Client, RuntimeFault> {
    let client = Client::new(address, NAMESPACE).map_err(|error| RuntimeFault::NoContainerd {
        address: address.to_owned(),
        why: error.to_string(),
    })?;
    wait_for_containerd(&client, address).await?;
    Ok(client)
}

/// Waits for containerd's response, for at most [`CALL_DEADLINE`].
pub(in crate::runtime) async fn call<T>(
    action: &'static str,
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ContainerdFault> {
    match tokio::time::timeout(CALL_DEADLINE, response).await {
        Ok(response) => response.map(Response::into_inner).map_err(ContainerdFault::of(action)),
        Err(_) => Err(ContainerdFault::late(action, CALL_DEADLINE)),
    }
}

pub(in crate::runtime) async fn wait_for_containerd(
    client: &Client,
    address: &Path,
) -> Result<(), RuntimeFault> {
    let begun = tokio::time::Instant::now();
    let mut warned = false;
    loop {
        let fault = match call("report its version", client.version().version(())).await {
            Ok(response) => {
                tracing::info!(version = response.version, "connected to containerd");
                return Ok(());
            }
            Err(fault) => fault,
        };
        if begun.elapsed() > CONTAINERD_DEADLINE {
            return Err(RuntimeFault::NoContainerd { address: address.to_owned(), why: fault.message });
        }
        if !warned {
            warned = true;
            tracing::warn!(address = %address.display(), why = fault.message, "waiting for containerd");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
