//! Brings a VM from a started QEMU to a running workload, by a boot or a restore.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::net::UnixStream;
use tokio::time::timeout;

use super::guest::{Guest, unexpected};
use super::launch::Ends;
use super::record::{Recorder, StartError};
use super::spec::Spec;
use super::text::printable;
use super::{image, jail};
use crate::context::Context;
use crate::protocol::{Failure, Reply, Request};
use crate::qemu::Qmp;

/// How long a guest may take to boot and start its workload, or to continue after a restore.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// A VM whose workload runs.
pub(super) struct Vm {
    pub(super) qmp: Qmp,
    pub(super) guest: Guest,
    pub(super) storage: Option<Storage>,
}

/// The memory image and the disks that saving a VM writes, and the save's timeout.
pub(super) struct Storage {
    pub(super) image: File,
    pub(super) disks: Vec<File>,
    pub(super) timeout: Duration,
}

/// Why a boot or a restore has failed.
pub(super) enum AttemptError {
    /// The cause is known.
    Certain(StartError),
    /// QEMU's exit or the console may reveal the cause.
    Symptom(io::Error),
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Symptom(error)
    }
}

/// Starts the VM, and drops the runner's privileges before the guest runs.
pub(super) async fn start(
    spec: Spec,
    directory: &Path,
    ends: Ends,
    recorder: &mut Recorder,
) -> Result<Vm, AttemptError> {
    let Ends { monitor, port, disks, incoming } = ends;
    let limit = image::transfer_timeout(spec.memory_bytes);
    let restores = incoming.is_some();
    let loading = match (incoming, spec.restore, &spec.memory_image) {
        (Some(pipe), Some(key), Some(path)) => Some(image::load(path, key, pipe)),
        (Some(_), ..) => {
            return Err(AttemptError::Certain(StartError::Host("a restore needs a memory image".to_owned())));
        }
        (None, ..) => None,
    };
    let mut qmp = within(limit, "QEMU did not start", async {
        if let Some(loading) = loading {
            // Damage to the image comes first, since it also makes QEMU fail.
            loading.await.map_err(io::Error::from)?.map_err(AttemptError::Certain)?;
        }
        let mut qmp = Qmp::connect(into_async(monitor)?).await?;
        qmp.loaded().await?;
        Ok(qmp)
    })
    .await?;

    let host = |error: io::Error| AttemptError::Certain(StartError::Host(printable(error)));
    // This is recorded before the image is deleted, so that nobody tries to restore it again.
    if restores {
        recorder.update(|record| record.memory_consumed = true).cannot("write the record").map_err(host)?;
    }
    let mut storage = None;
    if let Some(path) = &spec.memory_image {
        let image = image::discard(path).await.map_err(host)?;
        storage = Some(Storage { image, disks, timeout: limit });
    }
    jail::confine_runner(directory, spec.uid).map_err(host)?;
    qmp.resume().await?;

    let guest = within(START_TIMEOUT, "the guest did not start", async {
        let guest = Guest::connect(into_async(port)?).await?;
        let time = SystemTime::now();
        let request = if restores {
            Request::Resume { time, identity: Some(Box::new(spec.guest.identity)) }
        } else {
            Request::Start { spec: Box::new(spec.guest), time }
        };
        match guest.session.request(request).await? {
            Reply::Done => Ok(guest),
            Reply::Failed(failure) => {
                guest.power_off().await;
                let failure = Failure { reason: printable(&failure.reason), ..failure };
                Err(AttemptError::Certain(StartError::Guest(failure)))
            }
            reply => Err(unexpected(reply).into()),
        }
    })
    .await?;
    recorder.update(|record| record.started = true).cannot("write the record").map_err(host)?;
    Ok(Vm { qmp, guest, storage })
}

async fn within<T>(
    limit: Duration,
    what: &str,
    step: impl Future<Output = Result<T, AttemptError>>,
) -> Result<T, AttemptError> {
    let late = |_| Err(io::Error::other(format!("{what} within {limit:?}")).into());
    timeout(limit, step).await.unwrap_or_else(late)
}

fn into_async(socket: StdStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}
