//! What devices change in a container, completed with the facts of the host.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, major, minor};

use crate::error::Defect;
use crate::file::{ContainerEdits, DeviceNode, Hook, Mount, Number, Stage};

/// The mode of a node that neither its file nor the host describes, as with runc and crun.
const DEFAULT_MODE: u32 = 0o666;

/// What a container gets with some devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edits {
    /// Variables as `NAME=VALUE`. A later one replaces an earlier one.
    pub env: Vec<String>,
    /// The device nodes.
    pub nodes: Vec<Node>,
    /// The mounts.
    pub mounts: Vec<Mount>,
    /// The hooks, in their order.
    pub hooks: Vec<Hook>,
    /// Supplementary groups of the container's processes.
    pub groups: BTreeSet<u32>,
}

/// A device node of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its path in the container.
    pub path: PathBuf,
    /// The host's node of the same device, if there is one.
    pub host_path: Option<PathBuf>,
    /// The device.
    pub id: NodeId,
    /// Its permission bits.
    pub mode: u32,
    /// Its owner in the container. `None`: the container's user.
    pub uid: Option<u32>,
    /// Its group in the container. `None`: that user's.
    pub gid: Option<u32>,
    /// The container may open it for reading.
    pub read: bool,
    /// The container may open it for writing.
    pub write: bool,
    /// No other device has this node, unlike a driver's control node or the GPU of a partition.
    pub is_exclusive: bool,
}

/// What the kernel knows a device node by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId {
    /// Its type.
    pub r#type: NodeType,
    /// Its major number. 0 for a FIFO.
    pub major: u32,
    /// Its minor number. 0 for a FIFO.
    pub minor: u32,
}

/// The types of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeType {
    /// A block device.
    Block,
    /// A character device.
    Char,
    /// A named pipe.
    Fifo,
}

impl Edits {
    /// Fails if the host lacks a node, the source of a mount or the program of a hook.
    pub(crate) fn resolve(edits: &ContainerEdits) -> Result<Self, Defect> {
        if !edits.net_devices.is_empty() {
            return Err(Defect::Unsupported("netDevices"));
        }
        if edits.intel_rdt.is_some() {
            return Err(Defect::Unsupported("intelRdt"));
        }
        // The program of that stage is the container's.
        for hook in edits.hooks.iter().filter(|hook| hook.stage != Stage::StartContainer) {
            fs::metadata(&hook.path).map_err(missing("hook", &hook.path))?;
        }
        Ok(Self {
            env: edits.env.clone(),
            nodes: edits.device_nodes.iter().map(resolve_node).collect::<Result<_, _>>()?,
            mounts: edits.mounts.iter().map(resolve_mount).collect::<Result<_, _>>()?,
            hooks: edits.hooks.clone(),
            // The specification ignores the group of root.
            groups: edits.additional_gids.iter().map(|Number(gid)| *gid).filter(|gid| *gid != 0).collect(),
        })
    }

    /// Adds later edits. Their nodes and mounts replace those with the same path.
    pub(crate) fn append(&mut self, later: &Self) {
        self.env.extend_from_slice(&later.env);
        for node in &later.nodes {
            self.nodes.retain(|earlier| earlier.path != node.path);
            self.nodes.push(node.clone());
        }
        for mount in &later.mounts {
            self.mounts.retain(|earlier| earlier.container_path != mount.container_path);
            self.mounts.push(mount.clone());
        }
        self.hooks.extend_from_slice(&later.hooks);
        self.groups.extend(&later.groups);
    }

    /// The devices of its nodes.
    pub(crate) fn node_ids(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().map(|node| node.id).filter(|id| id.r#type != NodeType::Fifo).collect()
    }
}

fn missing(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Defect {
    move |cause| Defect::Missing { what, path: path.to_owned(), cause }
}

fn resolve_mount(mount: &Mount) -> Result<Mount, Defect> {
    let mut mount = mount.clone();
    let binds = |mount: &Mount| mount.options.iter().any(|option| option == "bind" || option == "rbind");
    if binds(&mount) || matches!(mount.r#type.as_str(), "" | "bind") {
        mount.host_path =
            mount.host_path.canonicalize().map_err(missing("mount source", &mount.host_path))?;
        "bind".clone_into(&mut mount.r#type);
        if !mount.host_path.is_dir() {
            // Recursion means nothing for a file, and the agent refuses mounts whose links lead to a recursive one.
            mount.options.retain(|option| option != "rbind");
        }
        if !binds(&mount) {
            mount.options.push("bind".to_owned());
        }
    }
    Ok(mount)
}

/// A node that the host has.
struct HostNode {
    id: NodeId,
    mode: u32,
}

impl HostNode {
    fn find(path: &Path) -> io::Result<Self> {
        let found = fs::metadata(path)?;
        let r#type = match FileType::from_raw_mode(found.mode()) {
            FileType::BlockDevice => NodeType::Block,
            FileType::CharacterDevice => NodeType::Char,
            FileType::Fifo => NodeType::Fifo,
            _ => return Err(io::Error::other("it is not a device node")),
        };
        Ok(Self {
            id: NodeId { r#type, major: major(found.rdev()), minor: minor(found.rdev()) },
            mode: found.mode(),
        })
    }
}

/// Takes from the host what the file omits. NVIDIA's files may have only the path.
fn resolve_node(node: &DeviceNode) -> Result<Node, Defect> {
    let host_path = Path::new(if node.host_path.is_empty() { &node.path } else { &node.host_path });
    let r#type = match node.r#type.as_str() {
        "" => None,
        "b" => Some(NodeType::Block),
        "p" => Some(NodeType::Fifo),
        _ => Some(NodeType::Char),
    };
    let numbered = |r#type| NodeId { r#type, major: node.major.0, minor: node.minor.0 };
    let described = r#type.filter(|r#type| node.major.0 != 0 || *r#type == NodeType::Fifo).map(numbered);
    let failed = missing("device node", host_path);
    let (id, host) = match (HostNode::find(host_path), described) {
        (Ok(host), Some(id)) => (id, Some(host)),
        (Ok(host), None) if r#type.is_some_and(|r#type| r#type != host.id.r#type) => {
            return Err(failed(io::Error::other("it has another type than the file says")));
        }
        (Ok(host), None) if node.major.0 != 0 => (numbered(host.id.r#type), Some(host)),
        (Ok(host), None) => (host.id, Some(host)),
        // A file may describe a node in full that only containers have.
        (Err(_), Some(id)) if node.host_path.is_empty() && is_known_to_kernel(id) => (id, None),
        (Err(cause), _) => return Err(failed(cause)),
    };
    let mode = node.file_mode.map(|Number(mode)| mode).or(host.as_ref().map(|host| host.mode));
    let allows = |access: char| node.permissions.is_empty() || node.permissions.contains(access);
    Ok(Node {
        path: node.path.clone().into(),
        host_path: host.filter(|host| host.id == id).map(|_| host_path.to_owned()),
        id,
        mode: mode.unwrap_or(DEFAULT_MODE) & 0o777,
        uid: node.uid.map(|Number(uid)| uid),
        gid: node.gid.map(|Number(gid)| gid),
        read: allows('r'),
        write: allows('w'),
        is_exclusive: false,
    })
}

fn is_known_to_kernel(NodeId { r#type, major, minor }: NodeId) -> bool {
    let class = match r#type {
        NodeType::Block => "block",
        NodeType::Char => "char",
        NodeType::Fifo => return true,
    };
    Path::new(&format!("/sys/dev/{class}/{major}:{minor}")).exists()
}
