//! QEMU's command line. A change to the guest's hardware needs a new [`REVISION`](super::REVISION).

use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;

use super::{Accelerator, Machine};

pub(crate) const MIB: u64 = 1 << 20;

const SECCOMP: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";

/// The arguments for one VM. The serial console goes to standard output. Devices get their addresses in the order in
/// which they are added.
pub(crate) struct Arguments {
    list: Vec<OsString>,
    descriptors: Vec<OwnedFd>,
}

impl Arguments {
    /// A VM without devices, whose QEMU exits when the kernel panics or reboots.
    pub(crate) fn new(machine: &Machine, kernel: &Path, memory_bytes: u64, cpus: u32, extra: &str) -> Self {
        let (accelerator, clock) = match machine.accelerator() {
            Accelerator::Kvm => ("kvm", String::new()),
            // The kernel often hangs while it calibrates an emulated counter, and distrusts it with several CPUs.
            Accelerator::Tcg => ("tcg,tb-size=64", format!("tsc_early_khz={} tsc=reliable", machine.tsc_khz)),
        };
        let list = ["-nodefaults", "-no-user-config", "-no-reboot"].map(OsString::from).into();
        let mut arguments = Self { list, descriptors: Vec::new() };
        arguments
            .option("-machine", "microvm,rtc=on,mem-merge=off,dump-guest-core=off,suppress-vmdesc=on")
            .option("-accel", accelerator)
            .option("-cpu", machine.cpu_level.model())
            .option("-smp", cpus.to_string())
            .option("-m", format!("{}M", memory_bytes.div_ceil(MIB)))
            .option("-display", "none")
            .option("-serial", "stdio")
            .option("-sandbox", SECCOMP)
            .option("-kernel", kernel)
            .option("-append", format!("console=ttyS0 panic=-1 reboot=t {clock} {extra}"));
        arguments
    }

    fn option(&mut self, name: &str, value: impl Into<OsString>) -> &mut Self {
        self.list.extend([name.into(), value.into()]);
        self
    }

    fn inherit(&mut self, descriptor: OwnedFd) -> RawFd {
        let number = descriptor.as_raw_fd();
        self.descriptors.push(descriptor);
        number
    }

    pub(crate) fn initramfs(&mut self, path: &Path) {
        self.option("-initrd", path);
    }

    /// Serves QMP on a connected socket.
    pub(crate) fn monitor(&mut self, socket: OwnedFd) {
        let socket = self.inherit(socket);
        self.option("-chardev", format!("socket,id=qmp,fd={socket}"))
            .option("-mon", "chardev=qmp,mode=control");
    }

    /// Connects a virtio-serial port to a connected socket.
    pub(crate) fn port(&mut self, socket: OwnedFd, name: &str) {
        let socket = self.inherit(socket);
        self.option("-chardev", format!("socket,id=port,fd={socket}"))
            .option("-device", "virtio-serial-device,max_ports=2")
            .option("-device", format!("virtserialport,chardev=port,name={name}"));
    }

    /// Adds a raw disk. I/O errors, including a full host disk, are reported to the guest instead of pausing it.
    pub(crate) fn disk(&mut self, file: OwnedFd, read_only: bool, serial: &str) {
        let file = self.inherit(file);
        // Read-only files are shared, so a lock taken by one QEMU must not keep the others from starting.
        let access = if read_only { "read-only=on,locking=off" } else { "discard=unmap" };
        let serial = serial.replace(',', ",,");
        // By default, a restore would evict images that other VMs share from the host's page cache.
        let node =
            format!("driver=file,node-name=disk{file},filename=/dev/fdset/{file},drop-cache=off,{access}");
        let device =
            format!("virtio-blk-device,drive=disk{file},serial={serial},werror=report,rerror=report");
        self.option("-add-fd", format!("fd={file},set={file}"))
            .option("-blockdev", node)
            .option("-device", device);
    }

    /// Adds a network card. A restored VM does not announce its saved MAC address, which may now belong to another VM.
    pub(crate) fn network(&mut self, tap: OwnedFd, mac: [u8; 6]) {
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        let tap = self.inherit(tap);
        self.option("-netdev", format!("tap,id=net,fd={tap}"))
            .option("-device", format!("virtio-net-device,netdev=net,mac={mac}"))
            .option("-global", "migration.announce-rounds=0");
    }

    /// Keeps the CPUs stopped until QMP continues them.
    pub(crate) fn paused(&mut self) {
        self.list.push("-S".into());
    }

    /// Loads a migration stream instead of booting.
    pub(crate) fn incoming(&mut self, stream: OwnedFd) {
        let stream = self.inherit(stream);
        self.option("-incoming", format!("fd:{stream}"));
    }

    pub(crate) fn list(&self) -> &[OsString] {
        &self.list
    }

    /// The descriptors that QEMU must inherit.
    pub(crate) fn descriptors(&self) -> &[OwnedFd] {
        &self.descriptors
    }
}
