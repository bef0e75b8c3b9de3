//! QEMU on the host: finding it, choosing its accelerator, its command line, and its control protocol.

mod arguments;
mod cpu;
mod probe;
mod qmp;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

pub(crate) use self::arguments::{Arguments, MIB};
pub use self::cpu::CpuLevel;
pub use self::probe::AcceleratorChoice;
pub(crate) use self::qmp::Qmp;

const PROGRAM: &str = "qemu-system-x86_64";
const OLDEST_VERSION: (u32, u32) = (7, 2);
/// The firmware of a microvm, and the option ROM that starts Linux. Both are part of saved memory.
const FIRMWARE: [&str; 2] = ["bios-microvm.bin", "linuxboot_dma.bin"];
/// Increase this with every change that makes saved memory unusable: to the devices, the CPU model, the format of the
/// image, or the protocol between runner and guest.
const REVISION: u32 = 1;

/// The most disks of a VM: three of its own, a home and eight named volumes.
///
/// A microvm has 24 slots, which are filled from the last, and each has the pin of its number on a second I/O APIC.
/// Under KVM, both I/O APICs share one route for each pin number, and the first uses pins up to 9. That leaves 14
/// slots, of which the network and the channel take one each.
pub const MAX_DISKS: usize = 12;
/// The most virtual CPUs of a VM.
pub const MAX_CPUS: u32 = 64;

/// The memory that QEMU, the runner and the host's page tables need in addition to the guest's RAM.
pub fn overhead_bytes(ram_bytes: u64) -> u64 {
    192 * MIB + ram_bytes / 128
}

/// The number of virtual CPUs for a CPU limit in thousandths of a CPU. A VM without a limit gets one.
pub fn cpus(cpu_millis: u64) -> u32 {
    cpu_millis.div_ceil(1000).clamp(1, MAX_CPUS.into()) as u32
}

/// Why QEMU cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The host is not x86-64.
    #[error(
        "the qemu runtime supports only x86-64 hosts, and this one is {}; use another runtime",
        env::consts::ARCH
    )]
    Architecture,
    /// QEMU is not installed.
    #[error("cannot find {PROGRAM} in PATH; install the Debian package qemu-system-x86, or pass --qemu PATH")]
    NotFound,
    /// The program does not run, or is not QEMU.
    #[error("cannot run {}: {reason}; install the Debian package qemu-system-x86, or pass --qemu PATH", program.display())]
    Unusable {
        /// The program.
        program: PathBuf,
        /// The cause.
        reason: String,
    },
    /// QEMU is too old.
    #[error("QEMU {0} is too old; install version {major}.{minor} or later", major = OLDEST_VERSION.0, minor = OLDEST_VERSION.1)]
    TooOld(String),
    /// A firmware file is missing.
    #[error("cannot find QEMU's firmware {0}; install the Debian packages qemu-system-data and seabios")]
    Firmware(&'static str),
    /// A file cannot be read or written.
    #[error("cannot access {}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// KVM is required, but does not work.
    #[error("cannot use KVM: {0}; enable it on this host, or set --vm-accel auto to allow emulation")]
    NoKvm(String),
}

impl Error {
    fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File { path: path.to_owned(), error }
    }
}

/// An installation of QEMU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qemu {
    pub(crate) program: PathBuf,
    version: String,
    firmware_digest: String,
}

/// How guest code is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Accelerator {
    /// By the CPU.
    Kvm,
    /// By QEMU's emulator, which is many times slower.
    Tcg,
}

impl Accelerator {
    /// `kvm` or `tcg`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }
}

/// The kind of VM that this host runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub(crate) qemu: Qemu,
    /// Why KVM is not used. `None` if it is.
    no_kvm_reason: Option<String>,
    /// The vendor of the host's CPU, which a KVM guest sees.
    cpu_vendor: String,
    /// The frequency of the host's time stamp counter, which a TCG guest sees.
    tsc_khz: u64,
    /// The guest's CPU.
    #[serde(default)]
    cpu_level: CpuLevel,
}

impl Qemu {
    /// Checks `program`, or else finds QEMU in `PATH`. Blocks.
    pub fn find(program: Option<&Path>) -> Result<Self, Error> {
        if !cfg!(target_arch = "x86_64") {
            return Err(Error::Architecture);
        }
        let program = program.map(Path::to_owned).or_else(search_path).ok_or(Error::NotFound)?;
        let unusable = |reason: String| Error::Unusable { program: program.clone(), reason };
        let resolved = program.canonicalize().map_err(|error| unusable(error.to_string()))?;
        let banner = output(&resolved, &["--version"]).map_err(&unusable)?;
        let (version, release) =
            parse_version(&banner).ok_or_else(|| unusable("it does not print a QEMU version".to_owned()))?;
        if release < OLDEST_VERSION {
            return Err(Error::TooOld(version));
        }
        let directories = output(&resolved, &["-L", "help"]).map_err(&unusable)?;
        let mut digest = Context::new(&SHA256);
        for name in FIRMWARE {
            let mut paths = directories.lines().map(|directory| Path::new(directory).join(name));
            let path = paths.find(|path| path.is_file()).ok_or(Error::Firmware(name))?;
            digest.update(&fs::read(&path).map_err(Error::file(&path))?);
        }
        let firmware_digest = hex::encode(&digest.finish().as_ref()[..8]);
        Ok(Self { program: resolved, version, firmware_digest })
    }

    /// The version, such as `7.2.22`.
    pub fn version(&self) -> &str {
        &self.version
    }
}

impl Machine {
    /// The accelerator that the probe has chosen.
    pub fn accelerator(&self) -> Accelerator {
        if self.no_kvm_reason.is_none() { Accelerator::Kvm } else { Accelerator::Tcg }
    }

    /// Why KVM is not used, if it is not.
    pub fn no_kvm_reason(&self) -> Option<&str> {
        self.no_kvm_reason.as_deref()
    }

    /// The level of the guest's CPU.
    pub fn cpu_level(&self) -> CpuLevel {
        self.cpu_level
    }

    /// This machine at each CPU level up to its own, in ascending order.
    pub fn at_each_level(&self) -> impl Iterator<Item = Self> {
        let levels = CpuLevel::ALL.into_iter().filter(|level| *level <= self.cpu_level);
        levels.map(|cpu_level| Self { cpu_level, ..self.clone() })
    }

    /// Everything that must be equal on two hosts for one to restore memory that the other has saved.
    pub fn description(&self) -> String {
        // QEMU's stable releases keep the migration format, so a security update does not strand saved memory.
        let release = self.qemu.version.splitn(3, '.').take(2).collect::<Vec<_>>().join(".");
        let accelerator = match self.accelerator() {
            Accelerator::Kvm => format!("kvm-{}", self.cpu_vendor),
            // The guest's clock would run at the wrong rate on a host with another frequency.
            Accelerator::Tcg => format!("tcg-{:.1}GHz", self.tsc_khz as f64 / 1e6),
        };
        let cpu = self.cpu_level;
        let firmware = &self.qemu.firmware_digest;
        format!("qemu-{release}/microvm-r{REVISION}/{cpu}/{accelerator}/{firmware}")
    }
}

fn search_path() -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(PROGRAM)).find(|path| {
        path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    })
}

/// Runs QEMU with an empty environment, as the runner does, and returns what it prints.
fn output(program: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).env_clear().stdin(Stdio::null()).output();
    let output = output.map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the version in the output of `--version`, and its first two numbers.
fn parse_version(banner: &str) -> Option<(String, (u32, u32))> {
    let rest = banner.strip_prefix("QEMU emulator version ")?;
    let version = rest.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((version.to_owned(), (numbers.next()??, numbers.next()??)))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn machine(version: &str, no_kvm_reason: Option<&str>, tsc_khz: u64) -> Machine {
        let qemu = Qemu { program: PROGRAM.into(), version: version.into(), firmware_digest: "0f".into() };
        let no_kvm_reason = no_kvm_reason.map(Into::into);
        Machine { qemu, no_kvm_reason, cpu_vendor: "Vendor".into(), tsc_khz, cpu_level: CpuLevel::V2 }
    }

    #[test]
    fn a_machine_includes_the_lower_cpu_levels() {
        let v2 = machine("7.2.22", None, 1);
        let v3 = Machine { cpu_level: CpuLevel::V3, ..v2.clone() };
        assert_eq!(v3.description(), "qemu-7.2/microvm-r1/x86-64-v3/kvm-Vendor/0f");
        assert!(v3.at_each_level().eq([v2.clone(), v3.clone()]));
        assert!(v2.at_each_level().eq([v2.clone()]));
    }

    #[test]
    fn the_description_covers_restore_compatibility() {
        let tcg = machine("7.2.22", Some("none"), 2_596_000).description();
        assert_eq!(tcg, "qemu-7.2/microvm-r1/x86-64-v2/tcg-2.6GHz/0f");
        assert_eq!(machine("7.2.23", Some("other"), 2_596_300).description(), tcg);
        assert_eq!(machine("10.0.2", None, 1).description(), "qemu-10.0/microvm-r1/x86-64-v2/kvm-Vendor/0f");
    }

    #[test]
    fn versions_are_parsed() {
        let banner = "QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)\nCopyright";
        assert_eq!(parse_version(banner), Some(("10.0.2".to_owned(), (10, 0))));
        assert_eq!(parse_version("QEMU emulator version 7\n"), None);
    }

    #[test]
    fn a_missing_or_wrong_program_names_the_package() {
        for program in ["/nonexistent/qemu", "/bin/true", "/bin/false"] {
            let error = Qemu::find(Some(Path::new(program))).unwrap_err().to_string();
            assert!(error.contains(program) && error.contains("package qemu-system-x86"), "{error}");
        }
    }

    #[test]
    fn cpus_cover_the_limit() {
        assert_eq!([0, 1, 1000, 1001, u64::MAX].map(cpus), [1, 1, 1, 2, MAX_CPUS]);
    }
}
