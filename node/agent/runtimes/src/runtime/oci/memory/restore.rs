//! Prepares the start of a container that can be saved, and that may continue from saved memory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::apparmor;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::{SandboxSpec, SavedMemory};
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_agent_shim::container::restore::{FILES, PENDING};
use sandkeeper_agent_shim::container::{ContainerSpec, Restore};
use sandkeeper_async::blocking;
use sandkeeper_vm::memory::{Key, ReadError};
use serde_json::Value;

use super::{IDENTITY, MANIFEST, MEMORY_IMAGE, Manifest, SAVEABLE, SUPERVISOR, Server, criu, image, mounts};
use crate::runtime::RuntimeFault;
use crate::runtime::container::inputs::Inputs;
use crate::runtime::container::supervisor::program::MOUNT;
use crate::runtime::container::supervisor::spec::ENVS_FILE;
use crate::runtime::images::StartError;
use crate::runtime::oci::{Containers, bundle};
use crate::runtime::saved_container;

/// How CRIU gets the pages of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::runtime::oci) enum Delivery {
    /// Through pipes. CRIU then cannot restore huge pages, or a reservation that exceeds the host's memory.
    Streamed,
    /// In files, which take time and disk space.
    Staged,
}

/// A container's OCI spec.
pub(in crate::runtime::oci) struct OciSpec<'a> {
    pub(in crate::runtime::oci) config: &'a Value,
    /// That of the workload. `config` has the supervisor's.
    pub(in crate::runtime::oci) environment: &'a Value,
}

impl Containers {
    /// Completes the description of a container with `--save-memory`.
    /// For a streamed restore, returns the server of CRIU's files, which must live until the container has started.
    pub(in crate::runtime::oci) async fn prepare_memory(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        container: &mut ContainerSpec,
        OciSpec { config, environment }: OciSpec<'_>,
        groups: &[Group],
        delivery: Delivery,
    ) -> Result<Option<Server>, StartError> {
        let saver = self.saver().map_err(StartError::here)?;
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        let machine = inputs.machine.clone().ok_or("--save-memory needs a machine volume".to_owned())?;
        if !container.reports_start {
            return Err("--save-memory cannot be combined with an image that has its own init"
                .to_owned()
                .into());
        }
        let mark = dir.path().join(SAVEABLE);
        blocking(move || fs::write(&mark, "").map_err(FileFault::of("create", &mark))).await?;
        let Some(SavedMemory { key, .. }) = &sandbox.restore else { return Ok(None) };

        let depth = self.own_group.as_ref().map_or(0, |own| own.iter().count() + 1);
        let of_groups = bundle::group_mounts(groups, depth);
        let mut sources = mounts::binds(config["mounts"].as_array().into_iter().flatten().chain(&of_groups));
        sources.insert(MOUNT.into(), machine.join(SUPERVISOR));
        let variables = environment.as_array().into_iter().flatten().filter_map(Value::as_str);
        let variables: String = variables.flat_map(|variable| [variable, "\0"]).collect();
        let key = Key::from_slice(key).expect("a key has 32 bytes");
        let program = saver.criu.clone();
        let permit = Arc::clone(&saver.permits).acquire_owned().await.expect("the semaphore is never closed");
        let check = self.space_check();
        let prepared = blocking(move || {
            let files = dir.path().join(FILES);
            let memory_image = machine.join(MEMORY_IMAGE);
            DirBuilder::new().mode(0o700).create(&files)?;
            let pages = image::open(&memory_image, &key, &files, &check)?;
            let manifest = Manifest::parse(&fs::read(files.join(MANIFEST))?)?;
            let empty = dir.path().join("empty");
            fs::create_dir(&empty)?;
            let mut arguments = mounts::restore_options(&manifest.mounts, &sources, &empty);
            arguments.extend(criu::OPTIONS.map(str::to_owned));
            if manifest.apparmor && !apparmor::has_container_profile() {
                arguments.push("--lsm-profile=none:".to_owned());
            }
            let server = match delivery {
                Delivery::Streamed => Some(Server::start(&files, pages, permit)?),
                Delivery::Staged => pages.stage(&files, check).map(|()| None)?,
            };
            let is_streamed = server.is_some();
            let files = new_files(dir.path(), &manifest, &sources, &variables)?;
            File::create(dir.path().join(PENDING))?;
            let Manifest { output, connections, .. } = manifest;
            Ok((
                Restore { program, arguments, output, connections, memory_image, files, is_streamed },
                server,
            ))
        });
        let (restore, server) = prepared.await.map_err(|error| unreadable(&error))?;
        container.restore = Some(restore);
        // A restored supervisor starts no workload, so it sends no report.
        container.reports_start = false;
        Ok(server)
    }

    /// What a failed start means for saved memory. Another agent may restore memory that this one has not consumed.
    pub(in crate::runtime::oci) async fn after_failed_restore(
        &self,
        sandbox: &SandboxSpec,
        delivery: Delivery,
        error: StartError,
    ) -> Result<StartError, RuntimeFault> {
        if sandbox.restore.is_none() {
            return Ok(error);
        }
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        blocking(move || {
            let has_shim = dir.read_process().is_ok_and(|shim| shim.is_some());
            let is_unconsumed = saved_container::cancel_restore(&dir)?;
            Ok(match (has_shim, is_unconsumed) {
                // The start has failed before the restore could begin.
                (false, _) => error,
                (true, true) if matches!(error, StartError::MemoryLost(_)) => error,
                (true, true) if delivery == Delivery::Streamed => {
                    tracing::info!(dir = %dir.path().display(), %error, "repeating a restore through files");
                    StartError::Transient(error.to_string())
                }
                (true, true) => StartError::Here(format!("cannot restore the saved memory: {error}")),
                (true, false) => StartError::MemoryConsumed(error.to_string()),
            })
        })
        .await
    }
}

fn unreadable(error: &ReadError) -> StartError {
    match error {
        ReadError::Damaged(_) => StartError::MemoryLost(error.to_string()),
        _ => StartError::Here(error.to_string()),
    }
}

/// The cause of a failed start. CRIU's error only follows from one of its `server`.
pub(in crate::runtime::oci) fn cause_of_failure(server: Option<&Server>, error: StartError) -> StartError {
    server.and_then(Server::error).map_or(error, unreadable)
}

/// The files in the sandbox's directory that replace those of the saved container. It keeps its edits to a file whose
/// original is unchanged. Blocks.
fn new_files(
    dir: &Path,
    saved: &Manifest,
    sources: &BTreeMap<PathBuf, PathBuf>,
    variables: &str,
) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    // This copy has secrets, and goes with CRIU's files.
    let environment = dir.join(FILES).join("environment");
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&environment)?
        .write_all(variables.as_bytes())?;
    let mut files = vec![(environment, PathBuf::from(ENVS_FILE))];
    for name in IDENTITY {
        if saved.identity.get(name) != Some(&fs::read_to_string(dir.join(name))?) {
            files.push((dir.join(name), Path::new("/etc").join(name)));
        }
    }
    // A clone may have to trust the proxy's authority although its source did not.
    let is_new = |path: &Path| saved.mounts.iter().all(|mount| mount.destination != path);
    let trusted = sources.iter().filter(|(path, _)| path.parent() == Some(Path::new("/dev")) && is_new(path));
    files.extend(trusted.map(|(path, source)| (source.clone(), path.clone())));
    Ok(files)
}
