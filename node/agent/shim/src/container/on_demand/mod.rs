//! Mounts an image whose files arrive when they are first opened (`docs/develop/decisions/099-images-on-demand.md`).
//!
//! Each placeholder names its content. overlayfs looks for that name in these data-only layers, until one has it:
//!
//! ```text
//! fetch/      FUSE: waits until the content is there, and then reports that it has no such file
//! contents    the agent's directories
//! fail/       FUSE: an I/O error, so that a content that did not arrive never looks like a missing file
//! ```
//! No data passes through FUSE. The shim serves it, so it lasts exactly as long as the container.

mod file_system;
mod requests;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use fuser::{Config, Session, SessionACL};
use nix::mount::{MntFlags, umount2};
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};
use sandkeeper_agent_base::overlay::{Overlay, mount_with_data};

use self::file_system::{FAIL, FETCH, LookupFs};
use self::requests::Requests;
pub use self::requests::{Hello, Request, Response};
use crate::ShimSpec;
use crate::container_spec::{ContainerSpec, OnDemand};

/// A container's FUSE file system, which is in no mount table yet.
pub(super) struct Lookups {
    connection: Connection,
    requests: Arc<Requests>,
}

struct Connection {
    device: File,
    mount: OwnedFd,
}

impl Connection {
    fn open() -> io::Result<Self> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let fuse = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&fuse, "fd", device.as_raw_fd().to_string())?;
        for (key, value) in [("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
            fsconfig_set_string(&fuse, key, value)?;
        }
        fsconfig_set_flag(&fuse, "allow_other")?;
        fsconfig_create(&fuse)?;
        let mount = fsmount(&fuse, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        Ok(Self { device, mount })
    }
}

/// Fails if this host cannot serve lookups. Blocks.
pub fn check_fuse() -> io::Result<()> {
    Connection::open().map(drop)
}

impl Lookups {
    /// `None`: no file of the container can be missing.
    pub(super) fn open(spec: &ShimSpec, container: &ContainerSpec) -> io::Result<Option<Self>> {
        let Some(OnDemand { contents, socket: Some(socket) }) = &container.on_demand else { return Ok(None) };
        let hello = Hello {
            sandbox_id: spec.sandbox.sandbox_id.clone(),
            namespace: spec.sandbox.namespace.clone(),
            image: container.image.clone(),
            top_layer: container.layers_lock.clone(),
        };
        let requests = Arc::new(Requests::new(contents.clone(), socket.clone(), hello));
        Ok(Some(Self { connection: Connection::open()?, requests }))
    }

    /// The launcher's part. It must not keep the device, or its own lookups would wait for ever if the shim died.
    pub(super) fn into_mount(self) -> OwnedFd {
        self.connection.mount
    }

    /// The shim's part. Its threads end with the process.
    pub(super) fn serve(self) -> io::Result<()> {
        self.requests.start()?;
        let file_system = LookupFs(self.requests);
        let session =
            Session::from_fd(file_system, self.connection.device.into(), SessionACL::All, Config::default())?;
        // If it fails, the device is closed, and the kernel fails the lookups of missing contents.
        std::thread::Builder::new().name("lookups".to_owned()).spawn(move || session.run()).map(drop)
    }
}

/// Mounts `overlay`, whose lower layers have placeholders. Mount points are created in `scratch`. See [`Overlay::mount`].
///
/// A writable overlay that followed placeholders itself would create more of them, and its layer could not be copied.
pub fn mount(
    overlay: &Overlay,
    source: &OnDemand,
    lookups: Option<&OwnedFd>,
    scratch: &Path,
    target: &Path,
) -> io::Result<()> {
    let view = scratch.join("image");
    let fuse = scratch.join("lookups");
    let mut data = source.contents.clone();
    if let Some(lookups) = lookups {
        fs::create_dir_all(&fuse)?;
        move_mount(lookups, "", CWD, &fuse, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        data.insert(0, fuse.join(FETCH));
        data.push(fuse.join(FAIL));
    }
    fs::create_dir_all(&view)?;
    mount_with_data(&overlay.lower, &data, &view)?;
    // The layers are now on two file systems. Programs such as `du -x` must still see one device.
    Overlay { lower: vec![view.clone()], one_device: true, ..overlay.clone() }.mount(target)?;
    // An overlay has its own references to its layers.
    for mounted in [Some(&view), lookups.map(|_| &fuse)].into_iter().flatten() {
        umount2(mounted, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}
