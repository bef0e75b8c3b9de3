//! The messages between the runner and process 1 of the guest.
//!
//! The runner opens every stream of a [`crate::channel`], and sends one [`Open`] first. A message is a big-endian `u32`
//! length, then JSON of that length.
//!
//! Architecture invariant: a saved VM keeps its guest program while the runner is upgraded. Never rename or remove a
//! field or a variant. A new one needs a default and a higher [`VERSION`], which the runner checks before it relies on it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::SystemTime;

use ipnet::Ipv4Net;
use sandkeeper_supervisor::trust::Trust;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The version of the protocol that this program speaks. The guest reports it in the handshake.
pub const VERSION: u32 = 1;
/// The largest message to the guest. It holds a sandbox's command and environment.
pub const MAX_REQUEST_BYTES: usize = 8 << 20;
/// The largest message from the guest.
pub const MAX_REPLY_BYTES: usize = 64 << 10;

/// The name of the virtio-serial port.
pub const PORT_NAME: &str = "sandkeeper";
/// The virtio serial number of the read-only program disk.
pub const PROGRAM_DISK: &str = "program";
/// The virtio serial number of the read-only root image (EROFS).
pub const IMAGE_DISK: &str = "image";
/// The virtio serial number of the ext4 disk with the root's writable layer: a disk volume, or the scratch disk.
pub const ROOT_DISK: &str = "root";

/// What a new stream is for.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Open {
    /// The guest sends one [`Reply`].
    Control(Request),
    /// The guest sends one [`Reply`], and then relays a connection to the supervisor.
    Task,
    /// The guest sends one [`Reply`], and then relays a connection to this port of its loopback interface.
    Tcp(u16),
    /// The guest sends the workload's standard output and error as plain bytes, until the sandbox's last process is gone.
    /// A later session continues where this one stopped.
    Output,
}

/// A request to process 1. Its reply is [`Reply::Done`] or [`Reply::Failed`], unless another is named.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Sets the clock, and starts the sandbox. The reply comes once the workload runs.
    Start {
        /// The sandbox.
        spec: Box<Spec>,
        /// The host's time.
        time: SystemTime,
    },
    /// Waits for the workload's end. The reply is [`Reply::Exited`]. By then the disks are unmounted.
    Wait,
    /// Sends a signal to the workload. SIGTERM becomes [`Spec::stop_signal`].
    Signal(i32),
    /// Writes all changed files to the disks.
    Sync,
    /// Freezes the sandbox's processes, sends their pending output and syncs. The reply is [`Reply::Frozen`].
    Freeze,
    /// Sets the clock, and thaws the sandbox's processes if they are frozen.
    Resume {
        /// The host's time.
        time: SystemTime,
        /// After a restore: the identity that the guest takes first.
        identity: Option<Box<Identity>>,
    },
    /// Kills what still runs, unmounts the disks and powers off. There is no reply.
    PowerOff,
    /// Asks whether the guest holds [`MAX_CONNECTIONS`](crate::channel::MAX_CONNECTIONS). An earlier guest fails it like
    /// any unknown request. It needs no higher [`VERSION`], so earlier runners still restore this guest.
    ManyConnections,
}

/// The guest's response. It is untrusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The request succeeded.
    Done,
    /// The request failed.
    Failed(Failure),
    /// The sandbox's processes are frozen.
    Frozen {
        /// The bytes sent on this session's [`Open::Output`] stream. Any that are unread at a save are lost.
        output_bytes: u64,
    },
    /// The workload has ended.
    Exited {
        /// Its exit code, or 128 plus the number of the signal that killed it.
        code: u8,
        /// The guest's kernel killed it for lack of memory.
        out_of_memory: bool,
    },
}

/// Why a request failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(default)]
#[error("{reason}")]
pub struct Failure {
    /// What failed, and why.
    pub reason: String,
    /// The workload's program does not exist.
    pub program_not_found: bool,
    /// The image that the root's disk was first started on, if that is not [`Spec::disk_image`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needed_image: Option<String>,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self { reason: error.to_string(), ..Self::default() }
    }
}

/// The sandbox that a guest runs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// The workload's program and arguments, or [`sandkeeper_supervisor::PAUSE`].
    pub command: Vec<String>,
    /// An absolute path. It is created if it is missing.
    pub working_dir: PathBuf,
    /// `USER` or `USER:GROUP`, each a name in the image or a number. Empty means root.
    pub user: String,
    /// The variables that a command cannot override.
    pub protected_envs: Vec<String>,
    /// What a restore may replace.
    pub identity: Identity,
    /// The volumes other than the root's disk. Parents are mounted first.
    pub volumes: Vec<Volume>,
    /// Mounts the root read-only.
    pub read_only_root: bool,
    /// The paths that get a tmpfs under a read-only root, unless the image has files there.
    pub scratch_paths: Vec<PathBuf>,
    /// Lets setuid programs gain privileges.
    pub allow_setuid: bool,
    /// Mounts storage for container engines even if none is installed. Only a boot reads it, so it needs no [`VERSION`].
    pub nesting: bool,
    /// The image's name with its digest, if the root's disk outlasts this boot. Only a boot reads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_image: Option<String>,
    /// Makes the workload process 1 of the sandbox.
    pub no_init: bool,
    /// The signal that the workload gets instead of SIGTERM.
    pub stop_signal: Option<i32>,
    /// The soft limit of open files.
    pub open_files: Option<u64>,
    /// The limit of processes and threads.
    pub processes: Option<u64>,
}

/// What distinguishes a sandbox from its clones.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Identity {
    /// The host name.
    pub hostname: String,
    /// The whole environment. `HOME` defaults to the user's home. After a restore, only later commands get it.
    pub envs: BTreeMap<String, String>,
    /// The content of `/etc/hosts`.
    pub hosts: String,
    /// The content of `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// Without one, the guest has only its loopback interface.
    pub network: Option<Network>,
    /// The guest writes this bundle of authorities, and adds its variables to `envs`. One that predates this field does
    /// neither, so the runner need not check its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
}

/// The configuration of `eth0`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The MAC address.
    pub mac: [u8; 6],
    /// The only address. Its prefix length is 32.
    pub address: Ipv4Addr,
    /// The router, which is on the link.
    pub gateway: Ipv4Addr,
    /// The destinations behind the router.
    pub routes: Vec<Ipv4Net>,
}

/// An ext4 disk whose directory `data` is mounted in the sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// The disk's virtio serial number, of at most 20 bytes.
    pub serial: String,
    /// Where the sandbox sees it.
    pub path: PathBuf,
    /// The disk is read-only.
    pub read_only: bool,
    /// The user becomes the owner of its top directory even if it has files.
    pub home: bool,
}

/// Sends one message.
pub async fn write(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    writer.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    writer.flush().await
}

/// Receives one message of at most `limit` bytes. It reads nothing beyond the message.
pub async fn read<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<T> {
    let length = reader.read_u32().await? as usize;
    if length > limit {
        let reason = format!("a message of {length} bytes exceeds the limit of {limit}");
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use serde_json::{Value, json};

    use super::*;

    fn encode(message: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        block_on(write(&mut bytes, message)).unwrap();
        bytes
    }

    fn replies() -> Value {
        json!([
            "done",
            { "failed": { "reason": "why", "program_not_found": true } },
            { "frozen": { "output_bytes": 7 } },
            { "exited": { "code": 137, "out_of_memory": true } },
        ])
    }

    /// Saved VMs use exactly this format.
    #[test]
    fn the_messages_of_a_restored_guest_of_version_1_are_unchanged() {
        let network = json!({
            "mac": [2, 0, 0, 0, 0, 1], "address": "10.0.0.2", "gateway": "10.0.0.1", "routes": ["0.0.0.0/0"],
        });
        let identity = json!({ "hostname": "a", "envs": { "A": "b" }, "hosts": "", "resolv_conf": "", "network": network });
        let time = json!({ "secs_since_epoch": 1, "nanos_since_epoch": 2 });
        let opens = json!([
            "task", "output", { "tcp": 80 }, { "control": "wait" }, { "control": { "signal": 15 } },
            { "control": "sync" }, { "control": "freeze" }, { "control": "power_off" },
            { "control": { "resume": { "time": time, "identity": identity } } },
        ]);
        assert_eq!(json!(Vec::<Open>::deserialize(&opens).unwrap()), opens);
        assert_eq!(json!(Vec::<Reply>::deserialize(replies()).unwrap()), replies());
    }

    #[test]
    fn fuzz_vm_replies() {
        let seeds = replies().as_array().unwrap().iter().map(encode).collect::<Vec<_>>();
        test_fuzz::fuzz!("vm replies", seeds, |bytes: &[u8]| {
            block_on(read::<Reply>(&mut &*bytes, MAX_REPLY_BYTES)).is_ok()
        });
    }
}
