//! Starts a container: prepares its files, network and OCI bundle, and starts its shim.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{ImageError, Layers};
use sandkeeper_agent_network::Attached;
use sandkeeper_agent_shim::cgroup::{self, Group, Hierarchy};
use sandkeeper_agent_shim::container::{ContainerSpec, Flavor};
use sandkeeper_agent_shim::{
    GENERATION_VARIABLE, ID_VARIABLE, Instructions, SandboxDir, ShimSpec, VERSION, shown_limits,
};
use sandkeeper_async::blocking;
use serde_json::Value;

use super::bundle::{self, Setup};
use super::{Containers, devices, layer, memory, nested_data};
use crate::runtime::CreateError;
use crate::runtime::container::init_layer::Inspection;
use crate::runtime::container::inputs::{self, Inputs, Sources};
use crate::runtime::container::mount_points;
use crate::runtime::container::spec::{Parts, oci_spec};
use crate::runtime::container::supervisor::start::StartReport;
use crate::runtime::container::user::User;
use crate::runtime::container::{architecture, class_of, home, init_layer, supervisor};
use crate::runtime::images::{StartError, image_volumes, start_error, stop_signal};
use crate::runtime::kept_layers::StoredLayer;
use crate::runtime::oom_score;
use crate::runtime::shim_client::{self, create_empty_dir};

/// How long a new container has the CPU before the next one's network is prepared.
const REPLENISH_DELAY: Duration = Duration::from_millis(30);
/// The fewest concurrent starts that count as a burst.
const BURST: usize = 4;
/// The most attempts at a start that fails for a transient reason.
const MAX_ATTEMPTS: u32 = 3;
/// The mount point of every root file system with shifted ids, each in its own mount namespace. Container root cannot
/// enter the agent's data directory.
const PUBLIC_ROOTFS: &str = "/run/sandkeeper-rootfs";

/// What one attempt at a start begins with.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    kept: Option<&'a Arc<StoredLayer>>,
    delivery: memory::Delivery,
}

impl Containers {
    /// See [`crate::runtime::Lifecycle::create`].
    pub(in crate::runtime) async fn create(&self, order: Order) -> Result<(), CreateError> {
        let instructions = self.shims.guards.first_instructions(&order).await?;
        // Only a version 1 group can be joined without the kernel's host-wide lock, and runc does not do that.
        let takes_lock = matches!(self.shims.hierarchy, Hierarchy::V2(_))
            || class_of(&order.spec, &self.programs).is_ok_and(|program| program.flavor == Flavor::Runc);
        let _turn = self.shims.layers.turn(&order.spec.sandbox_id, true).await;
        let kept = Box::pin(self.find_layer(&order.spec)).await?.map(Arc::new);
        for attempt in 1.. {
            if let Some(devices) = &self.devices {
                devices.holders.forget(&order.spec.sandbox_id).await;
            }
            self.shims.note_container(&order.spec.sandbox_id);
            let delivery = if attempt == 1 { memory::Delivery::Streamed } else { memory::Delivery::Staged };
            let start = Box::pin(self.start(
                &order.spec,
                instructions.clone(),
                Attempt { kept: kept.as_ref(), delivery },
            ));
            let started = if takes_lock { self.cgroup_lock.primed_for(start).await } else { start.await };
            let Err(error) = started else { break };
            let error = self.after_failed_restore(&order.spec, delivery, error).await?;
            self.shims.undo_start(&order.spec.sandbox_id).await?;
            if attempt == MAX_ATTEMPTS || !matches!(error, StartError::Transient(_)) {
                return Err(error.into());
            }
        }
        // In a burst, a spare only adds a step.
        if order.spec.network == NetworkMode::Bridge && !self.is_in_burst() {
            let shims = Arc::clone(&self.shims);
            self.shims.guards.spawn(async move {
                if shims.guards.unless_released(tokio::time::sleep(REPLENISH_DELAY)).await.is_some() {
                    shims.guards.networks.replenish().await;
                }
            });
        }
        Ok(())
    }

    fn is_in_burst(&self) -> bool {
        self.max_starts - self.starts.available_permits() >= BURST
    }

    async fn start(
        &self,
        sandbox: &SandboxSpec,
        first: Instructions,
        attempt: Attempt<'_>,
    ) -> Result<(), StartError> {
        let shims = &self.shims;
        let guards = &self.shims.guards;
        let id = &sandbox.sandbox_id;
        let kept_image = match attempt.kept {
            // The spec names the same image, so the start need not wait for all of it.
            Some(layer)
                if layer.container.on_demand.is_some()
                    && sandbox.cluster_image.as_ref() == Some(&layer.container.image) =>
            {
                None
            }
            Some(layer) => Some(self.kept_image(layer).await?),
            None => None,
        };
        let sources = Sources {
            images: &self.images,
            volumes: &shims.volumes,
            waiting: &shims.waiting,
            ids: self.ids,
            kept_image: kept_image.as_ref(),
            loads_on_demand: true,
        };
        let (inputs, mounted) =
            tokio::try_join!(inputs::obtain(sources, sandbox), Box::pin(self.obtain_image_mounts(sandbox)))?;
        let layers = self.images.layers(&inputs.image).await.map_err(|error| match &error {
            // Nothing has protected the image until now. The next attempt pulls it again.
            ImageError::Store(fault) if fault.source.kind() == std::io::ErrorKind::NotFound => {
                StartError::Transient(with_causes(&error))
            }
            _ => start_error(&error),
        })?;
        let layers = Arc::new(layers.expect("this runtime has its own store"));
        architecture::check(&inputs.image, layers.lower.clone()).await?;

        let lower = Arc::clone(&layers);
        let turn = if sandbox.nesting() && blocking(move || nested_data::is_in(&lower.lower)).await {
            // Unpacking can take minutes, and must not delay other starts.
            self.unpacking_starts.acquire().await
        } else {
            self.starts.acquire().await
        };
        let (spec, attached) = tokio::join!(
            self.prepare(sandbox, &inputs, &layers, &mounted, &first, attempt),
            guards.attach(sandbox)
        );
        let (mut spec, server) = spec?;
        attached.map_err(StartError::here)?;
        guards.networks.connect(sandbox).await.map_err(StartError::here)?;
        if let Some(network) = spec.network.clone().filter(|_| sandbox.saves_memory())
            && let Err(error) = blocking(move || memory::disable_multipath(&network)).await
        {
            tracing::warn!(sandbox_id = id, %error, "cannot turn off Multipath TCP, whose sockets prevent a save");
        }
        // Volumes are recent mounts, and a build's steps start later.
        let shares_mounts =
            self.is_in_burst() && inputs.binds.is_empty() && inputs.disk.is_none() && !sandbox.build;
        let mounts = if shares_mounts { self.short_mounts.share().await } else { None };
        if let Some(container) = &mut spec.container
            && let Some(mounts) = &mounts
        {
            container.mount_namespace =
                Some(format!("/proc/{}/fd/{}", std::process::id(), mounts.as_raw_fd()).into());
        }
        // The pull may have outlasted the lease.
        guards.check_again(&first).map_err(|over| StartError::Here(with_causes(&over)))?;
        let reports = spec.container.as_ref().is_some_and(|container| container.reports_start);
        let report = if reports { Some(StartReport::open(guards.dir(id)).await?) } else { None };
        let starting = async {
            let start = shims.start(spec).await;
            if let Some(last) = mounts.and_then(Arc::into_inner) {
                // The kernel unmounts everything in it.
                blocking(move || drop(last)).await;
            }
            let start = start.map_err(|error| match error {
                CreateError::Start(reason) => StartError::of_runtime(&reason, &sandbox.image),
                error => StartError::Here(with_causes(&error)),
            })?;
            if let Some(report) = report {
                report.wait(&sandbox.image).await?;
            }
            Ok::<_, StartError>(start)
        };
        let started = Box::pin(holding_briefly(turn, starting)).await;
        let start = started.map_err(|error| memory::cause_of_failure(server.as_ref(), error))?;
        drop(server);
        // A nesting container's wider filter must never be reused for others.
        if !sandbox.nesting() && sandbox.restore.is_none() {
            self.remember_seccomp(guards.dir(id)).await;
        }
        Ok(start.watch(shims, id, first)?)
    }

    /// Creates all files of the container, and returns its shim's configuration, and the server of a restore.
    async fn prepare(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        layers: &Arc<Layers>,
        mounted: &[Layers],
        first: &Instructions,
        Attempt { kept, delivery }: Attempt<'_>,
    ) -> Result<(ShimSpec, Option<memory::Server>), StartError> {
        let guards = &self.shims.guards;
        let id = &sandbox.sandbox_id;
        let image = &inputs.image;
        let dir = guards.dir(id);
        let work = self.shims.work(id);
        let network = guards.networks.planned(sandbox);
        let (overlay, supervisor) =
            self.create_directories(sandbox, inputs, layers, first, kept.cloned()).await?;
        let unpacked = match kept {
            Some(layer) => layer.container.unpacked_layers.len().min(overlay.lower.len() - 1),
            None => Box::pin(self.unpack_commits(sandbox, image, &overlay)).await?,
        };
        home::fill(sandbox, inputs, &overlay.lower, self.ids).await;
        let ids = self.ids.for_sandbox(sandbox);
        write_init_layer(dir.path(), sandbox, inputs, &network, &overlay, ids).await?;
        let program = class_of(sandbox, &self.programs)?.clone();
        let is_shifted = ids == IdMap::Shifted;
        let groups = self.shims.hierarchy.container_groups(sandbox, self.config.processes);
        let runc_group = self.own_group.as_ref().filter(|_| program.flavor == Flavor::Runc);
        // gVisor has a sysfs of its own.
        let binds_sysfs = is_shifted
            && network.namespace.is_some()
            && !sandbox.nesting()
            && program.flavor != Flavor::Runsc;
        let on_demand =
            self.images.contents_of(&sandbox.namespace, image).await.map_err(|error| start_error(&error))?;
        let mut container = ContainerSpec {
            other_groups: runc_group.map_or_default(|own| cgroup::in_every_hierarchy(&own.join(id))),
            program,
            overlay: Overlay {
                one_device: sandbox.saves_memory(),
                redirects: !overlay.rootless && !sandbox.build,
                ..overlay
            },
            layers_lock: layers.lock_path.clone(),
            disk: inputs.disk.as_ref().map(|disk| disk.dir().to_owned()),
            sysfs: binds_sysfs.then(|| work.join("sys")),
            rootfs: match (is_shifted, sandbox.nesting()) {
                (true, _) => PUBLIC_ROOTFS.into(),
                // It must not hide the sources of other mounts.
                (false, true) => work.join("rootfs"),
                (false, false) => work,
            },
            nesting: None,
            image: image.name.to_string(),
            pinned_image: if sandbox.build {
                String::new()
            } else {
                image.name.pinned(&image.digest).to_string()
            },
            unpacked_layers: Vec::new(),
            on_demand,
            whole_reason: inputs.whole_reason.clone().unwrap_or_default(),
            image_mounts: Vec::new(),
            host_dirs: Vec::new(),
            devices: None,
            restore: None,
            mount_namespace: None,
            root: ids.host(0),
            supervisor,
            reports_start: false,
            offline: sandbox.build,
            stop_signal: stop_signal(sandbox, &image.config),
            log_bytes: self.config.log_bytes,
            shown: self.affinities.assign(&self.shims, sandbox).await?,
        };
        let server =
            Box::pin(self.write_config(sandbox, inputs, mounted, &mut container, &groups, delivery)).await?;
        container.unpacked_layers = container.overlay.lower.drain(..unpacked).collect();
        Ok((self.shim_spec(sandbox, container, network.namespace, groups), server))
    }

    /// Writes the OCI spec, and completes `container` with what the shim does for it.
    async fn write_config(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        mounted: &[Layers],
        container: &mut ContainerSpec,
        groups: &[Group],
        delivery: memory::Delivery,
    ) -> Result<Option<memory::Server>, StartError> {
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        let mut config = self.config_json(sandbox, inputs, container, groups).await?;
        self.add_image_mounts(sandbox, mounted, container, &mut config).await?;
        self.add_host_mounts(sandbox, container, &mut config).await?;
        let devices = self.claim_devices(sandbox, container, &config["process"]["user"]).await?;
        if let Some(devices) = &devices {
            devices.add_edits(&mut config, container.program.flavor, &container.rootfs);
        }
        home::create_parents(sandbox, inputs, &config, self.ids).await;
        if let Some(variables) = config["process"]["env"].as_array_mut().filter(|_| sandbox.saves_memory()) {
            variables.push(format!("{}=1", supervisor::spec::SAVE_MEMORY_VARIABLE).into());
        }
        let environment = config["process"]["env"].clone();
        self.add_supervisor(sandbox, inputs, container, &mut config);
        shown_limits::add_to(&mut config, &dir, container);
        if sandbox.nesting() {
            self.nest(sandbox, inputs, container, &mut config, groups).await?;
        }
        if let Some(devices) = &devices {
            devices.add_nodes(&mut config);
        }
        let server = if sandbox.saves_memory() {
            let spec = memory::OciSpec { config: &config, environment: &environment };
            Box::pin(self.prepare_memory(sandbox, inputs, container, spec, groups, delivery)).await?
        } else {
            None
        };
        let path = dir.oci_config();
        let checked = container.clone();
        blocking(move || {
            check_mount_points(&config, &checked)?;
            Ok::<_, StartError>(fs::write(&path, config.to_string()).map_err(FileFault::of("write", &path))?)
        })
        .await?;
        Ok(server)
    }

    fn shim_spec(
        &self,
        sandbox: &SandboxSpec,
        container: ContainerSpec,
        network: Option<PathBuf>,
        groups: Vec<Group>,
    ) -> ShimSpec {
        let guards = &self.shims.guards;
        let id = &sandbox.sandbox_id;
        let marks = [(ID_VARIABLE, id.clone()), (GENERATION_VARIABLE, sandbox.generation.to_string())];
        ShimSpec {
            version: VERSION,
            sandbox: sandbox.clone(),
            boot_id: guards.boot_id.clone(),
            lease_file: guards.lease.path().to_owned(),
            argv: Vec::new(),
            envs: BTreeMap::from(marks.map(|(name, value)| (name.to_owned(), value))).into(),
            working_dir: PathBuf::new(),
            log: guards.log(id),
            network,
            resolv_conf: None,
            namespaces: true,
            groups,
            open_files: self.config.open_files,
            data: None,
            volumes: None,
            credentials: Vec::new(),
            machine: None,
            container: Some(container),
        }
    }

    /// Adds the supervisor to the descriptions of a container.
    fn add_supervisor(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        container: &mut ContainerSpec,
        config: &mut Value,
    ) {
        let copy = &container.supervisor;
        let own_network = sandbox.network != NetworkMode::Host;
        let workload_score = config["process"]["oomScoreAdj"].clone();
        let path = self.supervisors.path(copy);
        container.reports_start =
            supervisor::spec::add(config, copy, &path, sandbox.no_init, own_network, &inputs.as_docker);
        if let Some(devices) = container.devices.as_ref().filter(|_| container.reports_start) {
            supervisor::spec::set_device_groups(&mut config["process"], &devices.groups);
        }
        if container.program.flavor == Flavor::Runsc {
            // The host's kernel sees only gVisor, which gets the score of the first process.
            config["process"]["oomScoreAdj"] = workload_score;
        }
    }

    /// Returns the root file system, and the name of the supervisor's copy.
    async fn create_directories(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        layers: &Arc<Layers>,
        first: &Instructions,
        kept: Option<Arc<StoredLayer>>,
    ) -> Result<(Overlay, String), FileFault> {
        let id = &sandbox.sandbox_id;
        let ids = self.ids.for_sandbox(sandbox);
        let dir = self.shims.guards.dir(id);
        let work = self.shims.work(id);
        let log = self.shims.guards.log(id);
        let layers = Arc::clone(layers);
        let copies = Arc::clone(&self.supervisors);
        let first = first.clone();
        let on_disk = inputs.disk.as_ref().map(|disk| layers.overlay(disk.upper(), disk.work()));
        blocking(move || {
            shim_client::prepare(&dir, &first)?;
            create_empty_dir(&work)?;
            // Followers can then wait for output.
            let created = fs::File::options().append(true).create(true).mode(0o600).open(&log);
            created.map_err(FileFault::of("create", &log))?;
            if let Some(kept) = kept {
                return Ok((layer::reopen(&kept, &layers, ids)?, copies.current()?));
            }
            let overlay = on_disk.map_or_else(|| layers.scratch_overlay(&work), Ok);
            let overlay =
                overlay.and_then(|overlay| layers.inherit_root(&overlay.upper, ids).map(|()| overlay));
            Ok((overlay.map_err(FileFault::of("create a writable layer in", &work))?, copies.current()?))
        })
        .await
    }

    /// Builds the OCI spec, without the supervisor, and gives the image's user its volumes.
    pub(super) async fn config_json(
        &self,
        sandbox: &SandboxSpec,
        inputs: &Inputs,
        container: &ContainerSpec,
        groups: &[Group],
    ) -> Result<Value, StartError> {
        let guards = &self.shims.guards;
        let image = &inputs.image;
        let flavor = container.program.flavor;
        // A disk's files stay visible and read-only.
        let may_cover = sandbox.read_only_root && inputs.disk.is_none();
        let volumes = if may_cover { image_volumes(sandbox, &image.config) } else { Vec::new() };
        let copies_up = flavor != Flavor::Runsc;
        let Inspection { user, layout } =
            init_layer::inspect(sandbox, inputs, container.overlay.lower.clone(), volumes, copies_up).await?;
        self.check_mapped(&user)?;
        inputs::hand_over(&inputs.binds, &user, self.ids).await?;
        let mut cgroup =
            Path::new("/").join(self.own_group.clone().unwrap_or_default()).join(&sandbox.sandbox_id);
        if sandbox.build && flavor == Flavor::Runc {
            // runc needs an empty group for each container. The sandbox's group limits them together.
            cgroup.push(uuid::Uuid::new_v4().to_string());
        }
        let cgroup = &cgroup;
        let compiled_seccomp =
            self.compiled_seccomp.get().filter(|_| flavor == Flavor::Crun && !sandbox.nesting());
        let spec = oci_spec(&Parts {
            sandbox,
            image: &image.config,
            as_docker: &inputs.as_docker,
            user: &user,
            cgroup,
            network: None,
            volumes: &inputs.binds,
            files: init_layer::binds(
                guards.dir(&sandbox.sandbox_id).path(),
                sandbox,
                layout.odd_etc || sandbox.build,
            ),
            is_filtered: guards.networks.planned(sandbox).is_filtered,
            scratch: &layout.scratch,
            copies_up,
            ids: self.ids,
            host: &self.host,
            open_files: self.config.open_files,
            processes: self.config.processes,
            limits_swap: self.shims.hierarchy.limits_swap(),
            oom_score: oom_score::of_workload(sandbox, &self.shims.hierarchy),
            seccomp: (compiled_seccomp.is_none() && flavor != Flavor::Runsc).then_some(&self.seccomp),
        })?;
        let mut spec = serde_json::to_value(spec)
            .map_err(|error| format!("cannot build the container spec: {error}"))?;
        bundle::adapt(&mut spec, &Setup { container, groups, cgroup, ids: self.ids, compiled_seccomp });
        if self.devices.is_some() {
            devices::void_visible_devices(&mut spec);
        }
        Ok(spec)
    }

    /// Fails if the agent's user namespace lacks the image's user.
    pub(super) fn check_mapped(&self, User { uid, gid, .. }: &User) -> Result<(), StartError> {
        match self.ids {
            IdMap::Rootless(count) if *uid.max(gid) >= count => Err(StartError::Here(format!(
                "the image runs as user {uid}:{gid}, but this agent has no root and no id above {}; install the \
                 package uidmap, and give the agent's user ranges in /etc/subuid and /etc/subgid",
                count - 1
            ))),
            _ => Ok(()),
        }
    }

    /// Keeps the filter that crun has compiled for the container in `dir`, if it has left one.
    async fn remember_seccomp(&self, dir: SandboxDir) {
        if self.compiled_seccomp.get().is_none() {
            let path = dir.oci_state().join(dir.path().file_name().unwrap_or_default()).join("seccomp.bpf");
            if let Some(filter) =
                blocking(move || fs::read(path)).await.ok().filter(|filter| !filter.is_empty())
            {
                self.compiled_seccomp.get_or_init(|| BASE64_STANDARD.encode(filter));
            }
        }
    }
}

/// Writes the container's files in `/etc` and its authorities: into its writable layer, into `dir`, or both.
async fn write_init_layer(
    dir: &Path,
    sandbox: &SandboxSpec,
    inputs: &Inputs,
    network: &Attached,
    overlay: &Overlay,
    ids: IdMap,
) -> Result<(), FileFault> {
    let layers =
        init_layer::Layers { upper: overlay.upper.clone(), lower: overlay.lower.clone(), root: ids.host(0) };
    if sandbox.build || sandbox.saves_memory() {
        // A build's steps bind these files, which keeps them out of the layers. A save records what the agent had written.
        init_layer::write(dir, sandbox, inputs, network, None).await?;
    }
    if sandbox.restore.is_some() {
        // Saved memory needs its files unchanged.
        init_layer::write_trust(dir, sandbox, &inputs.image, Some(&layers)).await?;
    } else if !sandbox.build {
        init_layer::write(dir, sandbox, inputs, network, Some(layers)).await?;
    }
    Ok(())
}

/// Blocks.
fn check_mount_points(config: &Value, container: &ContainerSpec) -> Result<(), SpecRefusal> {
    let Overlay { upper, lower, .. } = &container.overlay;
    let layers_of = |source: &Path| {
        let image = container.image_mounts.iter().find(|image| image.source == source);
        image.map_or_else(|| vec![source.to_owned()], |image| image.lower.clone())
    };
    let root: Vec<_> = [upper].into_iter().chain(lower).cloned().collect();
    mount_points::check(config, &root, layers_of)
}

/// Keeps `turn` during `work`, for at most a second. A container with a tiny CPU limit must not delay the others.
async fn holding_briefly<T>(turn: impl Sized, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    let quick = tokio::time::timeout(Duration::from_secs(1), &mut work).await;
    drop(turn);
    match quick {
        Ok(result) => result,
        Err(_) => work.await,
    }
}
