//! The files that boot a guest: the distribution's kernel, an initramfs and the program disk.
//!
//! The initramfs loads the drivers, mounts the program disk and runs [`crate::guest`] from it. The program is paged in on
//! demand, so its size does not count against the guest's memory. The same holds for the other kernel modules.
//!
//! Every function here blocks. An error's text is the whole message, and names the Debian package of what is missing.

mod cache;
mod initramfs;
mod kernel;
mod module_layer;
mod modules;
mod program;
mod tools;

pub use self::initramfs::initramfs;
pub use self::kernel::Kernel;
pub use self::program::{program_disk, program_disk_with_modules};

/// The kernel's arguments that do not depend on the machine. Skipping the self-tests of ciphers and the setup of tracing
/// saves a quarter of an emulated boot. A microvm has no PCI bus, and the search for one would print an error.
pub const KERNEL_ARGUMENTS: &str = "quiet no_timer_check cryptomgr.notests \
    initcall_blacklist=crypto_kdf108_init,init_blk_tracer,pci_arch_init,trace_eval_init,tracer_init_tracefs";

/// Returns an error for each thing that is missing in order to boot a guest. `kernel` is as for [`Kernel::find`].
pub fn missing(kernel: Option<&std::path::Path>) -> Vec<std::io::Error> {
    let modules = Kernel::find(kernel).and_then(|kernel| modules::load(&kernel));
    [modules.err(), tools::busybox().err(), tools::mkfs_erofs().err()].into_iter().flatten().collect()
}
