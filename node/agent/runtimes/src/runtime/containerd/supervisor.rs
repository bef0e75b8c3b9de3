//! Gives containers a supervisor, and connects to it.
//!
//! The supervisor listens on the container's own tmpfs. The agent opens that socket through `/proc/PID/root`. Where that
//! finds none, it has containerd run a relay ([`sandkeeper_agent_shim::supervisor`]), which also starts a supervisor if there is none.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::Arc;

use containerd_api::services::containers::v1::Container;
use containerd_api::services::tasks::v1::GetRequest;
use containerd_api::v1::types::Status;
use oci_spec::image::Os;
use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_images::{self as images};
use sandkeeper_agent_shim::enter::Host;
use sandkeeper_async::blocking;
use sandkeeper_vocabulary::labels::containerd::SUPERVISOR;
use serde_json::Value;

use super::{RuntimeFault, Shared, call, exec};
use crate::runtime::container::inputs::Inputs;
use crate::runtime::container::supervisor::program::Copies;
use crate::runtime::container::supervisor::{open_socket, spec};
use crate::runtime::exec::ExecError;
use crate::runtime::images::StartError;
use crate::runtime::liveness::Liveness;
use crate::runtime::shim_client::Guards;
use crate::runtime::supervisor::{self, Channel, OomKills, oom_counters};

/// How a container gets its supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Supervision {
    /// The supervisor is process 1.
    Init,
    /// The first task starts it beside the workload.
    Side,
    /// The container cannot run one.
    None,
}

/// What an agent keeps for the supervisors of its containers.
#[derive(Debug)]
pub(super) struct Supervisors {
    copies: Arc<Copies>,
    /// The first processes of containers whose socket this host may see, by sandbox id. This saves calls to containerd.
    first_processes: Mutex<HashMap<String, Host>>,
}

impl Supervisors {
    pub(super) fn new(guards: &Guards) -> Self {
        let copies = Arc::new(Copies::new(&guards.data_dir, guards.program(), &guards.boot_id));
        Self { copies, first_processes: Mutex::default() }
    }

    /// Adds the supervisor to a container that is about to be created.
    pub(super) async fn add_to(
        &self,
        container: &mut Container,
        inputs: &Inputs,
        no_init: bool,
    ) -> Result<Supervision, StartError> {
        // A runtime class may run the images of another system, such as WebAssembly.
        let Some(encoded) = container.spec.as_mut().filter(|_| *inputs.image.config.os() == Os::Linux) else {
            return Ok(Supervision::None);
        };
        let copies = Arc::clone(&self.copies);
        let name = blocking(move || copies.current()).await;
        let name = name.map_err(|fault| StartError::Here(with_causes(&fault)))?;
        let mut described: Value = serde_json::from_slice(&encoded.value)
            .map_err(|error| format!("cannot build the container spec: {error}"))?;
        let own_network = has_own_network(&described);
        let is_init = spec::add(
            &mut described,
            &name,
            &self.copies.path(&name),
            no_init,
            own_network,
            &inputs.as_docker,
        );
        encoded.value = described.to_string().into_bytes();
        container.labels.insert(SUPERVISOR.to_owned(), name);
        Ok(if is_init { Supervision::Init } else { Supervision::Side })
    }

    /// Records the first process of a container that has a supervisor and is run by runc's shim.
    pub(super) async fn remember(&self, sandbox_id: &str, pid: u32) -> Option<Host> {
        let pid = i32::try_from(pid).ok()?;
        let host = blocking(move || Host::find(pid)).await?;
        self.first_processes.lock().insert(sandbox_id.to_owned(), host);
        Some(host)
    }

    pub(super) fn forget(&self, sandbox_id: &str) {
        self.first_processes.lock().remove(sandbox_id);
    }
}

/// Removes the copies of the program that no container uses any more.
pub(super) async fn sweep(shared: &Shared) -> Result<(), RuntimeFault> {
    let copies = Arc::clone(&shared.supervisors.copies);
    let listed = Arc::clone(&shared.supervisors.copies);
    if blocking(move || listed.others()).await.is_empty() {
        return Ok(());
    }
    let containers = async { images::containers(&shared.client).await.map(tonic::Response::new) };
    let containers = call("list containers", containers).await?;
    let used =
        containers.into_iter().filter_map(|mut container| container.labels.remove(SUPERVISOR)).collect();
    Ok(blocking(move || copies.remove_unused(&used)).await?)
}

/// See [`crate::runtime::Tasks::connect`].
pub(super) async fn connect(shared: &Arc<Shared>, id: &str) -> Result<Option<Channel>, ExecError> {
    let liveness = shared.guards.handle(id).ok_or(ExecError::NotRunning)?.liveness();
    let mut host = shared.supervisors.first_processes.lock().get(id).copied();
    let mut container = None;
    if host.is_none() {
        let found = container.insert(exec::container(shared, id).await?);
        if !found.labels.contains_key(SUPERVISOR) {
            return Ok(None);
        }
        if exec::is_run_by_runc(found) {
            host = Some(first_process(shared, id).await?);
        }
    }
    let counters = oom_counters(&shared.hierarchy.memory_groups(id));
    let (socket, oom_kills) = blocking(move || (host.map(open_socket), OomKills::read(counters))).await;
    match socket {
        Some(Ok(socket)) => return Channel::direct(socket, liveness, oom_kills).map(Some),
        Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
            return Err(supervisor::cannot_reach(&error));
        }
        // The relay runs inside the sandbox, so it is safe wherever the socket's path leads.
        Some(Err(_)) | None => {}
    }
    let container = match container {
        Some(container) => container,
        None => exec::container(shared, id).await?,
    };
    relay(shared, &container, liveness, oom_kills).await.map(Some)
}

async fn first_process(shared: &Shared, id: &str) -> Result<Host, ExecError> {
    let request = GetRequest { container_id: id.to_owned(), ..GetRequest::default() };
    let task = call("look up a task", shared.client.tasks().get(request)).await;
    let task = task.map_err(|fault| exec::classify(&fault))?.process;
    let task = task.filter(|task| task.status() != Status::Stopped).ok_or(ExecError::NotRunning)?;
    shared.supervisors.remember(id, task.pid).await.ok_or(ExecError::NotRunning)
}

fn has_own_network(spec: &Value) -> bool {
    spec["linux"]["namespaces"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|namespace| namespace["type"] == "network")
}

async fn relay(
    shared: &Arc<Shared>,
    container: &Container,
    liveness: Liveness,
    oom_kills: OomKills,
) -> Result<Channel, ExecError> {
    let name = container.labels.get(SUPERVISOR).ok_or(ExecError::NotRunning)?;
    let mut described = exec::own_spec(container)?;
    let process = spec::relay(described["process"].take(), name, has_own_network(&described));
    Ok(Channel::new(exec::start_relay(shared, container, &process).await?, liveness, oom_kills))
}
