//! Plans the host directories of a container. Its launcher mounts them.

use rustix::fs::StatVfsMountFlags;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::host_dirs::{self, Offer};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::userns::{FIRST_HOST_ID, IdMap, MAPPED_IDS};
use sandkeeper_agent_shim::container::{ContainerSpec, MountIds, MountedHostDir};
use sandkeeper_async::blocking;
use serde_json::{Value, json};

use super::Containers;
use crate::runtime::images::StartError;

/// Where launchers mount the directories of containers with shifted ids, each in its own mount namespace. Container root
/// cannot enter the agent's data directory.
const PUBLIC_SOURCE: &str = "/run/sandkeeper-host";

/// An entry of the option `mount_hosts`, with the offer that it names.
#[derive(Debug)]
pub(super) struct Request<'a> {
    offer: &'a Offer,
    /// `NAME[/SUBDIR]`.
    source: &'a str,
    subdir: &'a str,
    path: &'a str,
    read_only: bool,
}

/// Fails unless the sandbox's namespace is offered all that it mounts. The agent does not rely on placement for this.
pub(super) fn requests<'a>(
    offers: &'a [Offer],
    sandbox: &'a SandboxSpec,
) -> Result<Vec<Request<'a>>, SpecRefusal> {
    let request = |text: &'a String| {
        if sandbox.nesting() || sandbox.saves_memory() || sandbox.build {
            return Err(
                "a host directory cannot be combined with nesting, saved memory or a build".to_owned()
            );
        }
        let parts: Vec<&str> = text.split(':').collect();
        let ([source, path] | [source, path, "ro"]) = parts[..] else {
            return Err(format!("invalid host mount {text:?}"));
        };
        let (name, subdir) = source.split_once('/').unwrap_or((source, ""));
        let namespace = &sandbox.namespace;
        let offer =
            offers.iter().find(|offer| offer.dir.name == name && offer.dir.namespaces.contains(namespace));
        let offer = offer
            .ok_or_else(|| format!("the agent offers no host directory {name} to namespace {namespace}"))?;
        Ok(Request { offer, source, subdir, path, read_only: parts.len() > 2 || !offer.dir.writable })
    };
    let mounts = sandbox.options.iter().flat_map(|options| &options.mount_hosts);
    mounts.map(request).collect::<Result<_, _>>().map_err(SpecRefusal::from)
}

impl Containers {
    /// Adds the mounts to the descriptions of a container. They come last, because nothing may be mounted inside them.
    pub(super) async fn add_host_mounts(
        &self,
        sandbox: &SandboxSpec,
        container: &mut ContainerSpec,
        config: &mut Value,
    ) -> Result<(), StartError> {
        for (index, request) in
            requests(&self.host_dirs, sandbox).map_err(StartError::here)?.iter().enumerate()
        {
            let source = match self.ids {
                IdMap::Shifted => format!("{PUBLIC_SOURCE}-{index}").into(),
                _ => self.shims.guards.dir(&sandbox.sandbox_id).path().join(format!("host-{index}")),
            };
            let host_flags = inspect(request).await?;
            let read_only = request.read_only || host_flags.contains(StatVfsMountFlags::RDONLY);
            // The OCI runtime replaces the flags of the top mount with these.
            let mut options =
                vec!["rbind", "rprivate", if read_only { "ro" } else { "rw" }, "nosuid", "nodev"];
            options.extend(host_flags.contains(StatVfsMountFlags::NOEXEC).then_some("noexec"));
            let bind = json!({ "type": "bind", "source": source.to_string_lossy(), "destination": request.path, "options": options });
            if let Some(mounts) = config["mounts"].as_array_mut() {
                mounts.push(bind);
            }
            let map = |owner: u32, key: &str| {
                let user = config["process"]["user"][key].as_u64().and_then(|id| id.try_into().ok());
                id_map(owner, user.unwrap_or(0), self.ids)
            };
            container.host_dirs.push(MountedHostDir {
                name: request.source.to_owned(),
                root: request.offer.dir.path.clone(),
                subdir: request.subdir.into(),
                source,
                read_only,
                needs_nosuid: request.offer.needs_nosuid && !read_only,
                ids: (request.offer.owner)
                    .map(|owner| MountIds { uid_map: map(owner.uid, "uid"), gid_map: map(owner.gid, "gid") }),
            });
        }
        Ok(())
    }
}

/// Returns the flags of the host's mount. A bad subdirectory is the sandbox's fault. The launcher opens it again.
async fn inspect(request: &Request<'_>) -> Result<StatVfsMountFlags, StartError> {
    let root = request.offer.dir.path.clone();
    let subdir = request.subdir.to_owned();
    let failed = format!("cannot mount the host directory {}", request.source);
    blocking(move || {
        let root =
            host_dirs::open_root(&root).map_err(|error| StartError::Here(format!("{failed}: {error}")))?;
        let flags =
            host_dirs::open(&root, subdir.as_ref()).and_then(|opened| host_dirs::mount_flags(&opened));
        flags.map_err(|error| {
            StartError::Permanent(format!("{failed}: {error}; name a directory that exists, without links"))
        })
    })
    .await
}

/// The map of a mount on which the container's `user` is stored as `owner`. Its other ids are stored as under `--userns`,
/// so none of them is the host's root.
fn id_map(owner: u32, user: u32, ids: IdMap) -> String {
    let others = [0..user.min(MAPPED_IDS), user.saturating_add(1)..MAPPED_IDS];
    let others = others.into_iter().filter(|range| !range.is_empty());
    let lines = others
        .map(|range| format!("{} {} {}", FIRST_HOST_ID + range.start, ids.host(range.start), range.len()));
    lines.chain([format!("{owner} {} 1", ids.host(user))]).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::host_dirs::HostDir;
    use sandkeeper_proto::v1;

    use super::*;

    #[test]
    fn the_agent_checks_the_namespace_itself() {
        let offer = |text| Offer {
            dir: HostDir::parse("data", text, false).unwrap(),
            owner: None,
            needs_nosuid: false,
        };
        let offers = [offer("/a:rw:namespace=writers"), offer("/b:namespace=readers")];
        let read_only = |namespace: &str, mount: &str| {
            let options = v1::SandboxOptions { mount_hosts: vec![mount.to_owned()], ..Default::default() };
            let sandbox = SandboxSpec {
                namespace: namespace.to_owned(),
                options: Some(options.into()),
                ..Default::default()
            };
            requests(&offers, &sandbox).map(|all| all[0].read_only)
        };
        assert_eq!(read_only("writers", "data/x:/mnt"), Ok(false));
        assert_eq!(read_only("writers", "data/x:/mnt:ro"), Ok(true));
        assert_eq!(read_only("readers", "data:/mnt"), Ok(true));
        assert!(read_only("default", "data:/mnt").unwrap_err().reason.contains("data to namespace default"));
        assert!(read_only("writers", "other:/mnt").is_err());
    }

    #[test]
    fn only_the_containers_user_is_stored_as_the_owner() {
        assert_eq!(id_map(501, 0, IdMap::Identity), "2000000001 1 1999999999\n501 0 1");
        assert_eq!(
            id_map(501, 1000, IdMap::Shifted),
            "2000000000 2000000000 1000\n2000001001 2000001001 1999998999\n501 2000001000 1"
        );
    }
}
