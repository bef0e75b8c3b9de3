//! Finds out whether KVM works. `/dev/kvm` may open on a host whose guests crash or run very slowly, so the probe boots
//! a kernel.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use serde::{Deserialize, Serialize};

use super::{Accelerator, Arguments, CpuLevel, Error, MIB, Machine, Qemu};

/// KVM needs well under a second, and TCG about three.
const BOOT_TIMEOUT: Duration = Duration::from_secs(10);
/// What a kernel without a root file system prints when it has booted.
const BOOTED: &str = "Unable to mount root fs";
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;
const CACHE_FILE: &str = "qemu-probe.json";

/// The accelerator that the operator asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum AcceleratorChoice {
    /// KVM if a test guest boots with it in time, and TCG otherwise.
    #[default]
    Auto,
    /// KVM, even if it is slow. It is an error if KVM is missing or the test guest fails.
    Kvm,
    /// TCG, without a test.
    Tcg,
}

impl fmt::Display for AcceleratorChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Kvm => Accelerator::Kvm.name(),
            Self::Tcg => Accelerator::Tcg.name(),
        })
    }
}

impl FromStr for AcceleratorChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::Auto, Self::Kvm, Self::Tcg].into_iter().find(|choice| choice.to_string() == text);
        found.ok_or_else(|| "expected kvm, tcg or auto".to_owned())
    }
}

#[derive(Debug, PartialEq, Eq)]
enum BootError {
    Failed(String),
    TimedOut,
}

/// The content of [`CACHE_FILE`].
#[derive(Serialize, Deserialize)]
struct Probe {
    boot_id: String,
    /// Why KVM could not even be tried. Loading its module or changing permissions invalidates the cache.
    obstacle: Option<String>,
    machine: Machine,
}

impl Qemu {
    /// Chooses KVM if `kernel` boots with it, and TCG otherwise. The result is kept in `cache_directory` until the host
    /// reboots or QEMU changes, unless the boot timed out. The machine has the highest CPU level that its accelerator
    /// supports. Blocks for up to 10 seconds.
    pub fn probe(&self, kernel: &Path, cache_directory: &Path) -> Result<Machine, Error> {
        self.probe_for(AcceleratorChoice::Auto, kernel, cache_directory)
    }

    /// Like [`Self::probe`], with the operator's choice.
    pub fn probe_for(
        &self,
        choice: AcceleratorChoice,
        kernel: &Path,
        cache_directory: &Path,
    ) -> Result<Machine, Error> {
        let read = |path: &str| fs::read_to_string(path).map_err(Error::file(Path::new(path)));
        let boot_id = read("/proc/sys/kernel/random/boot_id")?;
        let cpuinfo = read("/proc/cpuinfo")?;
        let obstacle = obstacle(&cpuinfo);
        let at_highest_level = |machine: Machine| {
            let cpu_level = match machine.accelerator() {
                Accelerator::Kvm => CpuLevel::of_host(field(&cpuinfo, "flags")),
                // TCG emulates AVX2 since QEMU 7.2.
                Accelerator::Tcg => CpuLevel::V3,
            };
            Machine { cpu_level, ..machine }
        };
        let vendor = field(&cpuinfo, "vendor_id").chars().filter(char::is_ascii_alphanumeric).collect();
        let machine = Machine {
            qemu: self.clone(),
            no_kvm_reason: None,
            cpu_vendor: vendor,
            tsc_khz: tsc_khz(),
            cpu_level: CpuLevel::V2,
        };
        let test = |machine: &Machine| boot(machine, kernel, BOOT_TIMEOUT);
        choose(choice, Probe { boot_id, obstacle, machine }, cache_directory, test).map(at_highest_level)
    }
}

/// Sets the accelerator of `probe.machine`. `boot` tests a machine with KVM.
fn choose(
    choice: AcceleratorChoice,
    mut probe: Probe,
    cache_directory: &Path,
    boot: impl FnOnce(&Machine) -> Result<(), BootError>,
) -> Result<Machine, Error> {
    if choice == AcceleratorChoice::Tcg {
        return Ok(Machine { no_kvm_reason: Some("--vm-accel is tcg".to_owned()), ..probe.machine });
    }
    let requires_kvm = choice == AcceleratorChoice::Kvm;
    let cache = cache_directory.join(CACHE_FILE);
    let cached = fs::read(&cache).ok().and_then(|bytes| serde_json::from_slice::<Probe>(&bytes).ok());
    if let Some(Probe { boot_id, obstacle, machine }) = cached
        && (&boot_id, &obstacle, &machine.qemu) == (&probe.boot_id, &probe.obstacle, &probe.machine.qemu)
        && (!requires_kvm || machine.accelerator() == Accelerator::Kvm)
    {
        return Ok(machine);
    }
    probe.machine.no_kvm_reason =
        match probe.obstacle.clone().map(BootError::Failed).or_else(|| boot(&probe.machine).err()) {
            None => None,
            Some(BootError::Failed(reason)) if requires_kvm => return Err(Error::NoKvm(reason)),
            Some(BootError::Failed(reason)) => Some(reason),
            // The host may only be busy, so this result is not cached.
            Some(BootError::TimedOut) => {
                let reason = format!(
                    "a test guest did not boot within {BOOT_TIMEOUT:?}; set --vm-accel kvm to use KVM anyway"
                );
                return Ok(Machine { no_kvm_reason: (!requires_kvm).then_some(reason), ..probe.machine });
            }
        };
    // A torn file does not parse, and then the probe runs again.
    let write = || -> io::Result<()> {
        fs::create_dir_all(cache_directory)?;
        fs::write(&cache, serde_json::to_vec(&probe)?)
    };
    write().map_err(Error::file(&cache))?;
    Ok(probe.machine)
}

fn field<'a>(cpuinfo: &'a str, name: &str) -> &'a str {
    let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map_or("", |(_, value)| value)
}

/// Returns why KVM is unusable, if that can be determined without booting a VM.
fn obstacle(cpuinfo: &str) -> Option<String> {
    if !field(cpuinfo, "flags").split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        return Some("the CPU has no hardware virtualization (vmx or svm)".to_owned());
    }
    let device = File::options().read(true).write(true).open("/dev/kvm");
    device.err().map(|error| format!("cannot open /dev/kvm: {error}"))
}

/// Boots `kernel` without a root file system.
fn boot(machine: &Machine, kernel: &Path, timeout: Duration) -> Result<(), BootError> {
    let failed = |error: io::Error| BootError::Failed(format!("cannot start a test guest: {error}"));
    let (reader, writer) = io::pipe().map_err(failed)?;
    let mut qemu = Command::new(&machine.qemu.program)
        .args(Arguments::new(machine, kernel, 128 * MIB, 1, "quiet").list())
        .env_clear()
        .stdin(Stdio::null())
        .stdout(writer.try_clone().map_err(failed)?)
        .stderr(writer)
        .spawn()
        .map_err(failed)?;
    let (sender, receiver) = mpsc::channel();
    // A booted kernel panics, and QEMU then exits. After a timeout, the kill ends the reading thread.
    let output = thread::scope(|scope| {
        scope.spawn(move || {
            let mut output = Vec::new();
            let _ = reader.take(MAX_OUTPUT_BYTES).read_to_end(&mut output);
            sender.send(String::from_utf8_lossy(&output).into_owned())
        });
        let output = receiver.recv_timeout(timeout);
        let _ = qemu.kill();
        let _ = qemu.wait();
        output
    });
    match output {
        Ok(output) if output.contains(BOOTED) => Ok(()),
        Ok(output) => Err(BootError::Failed(format!(
            "a test guest failed: {}",
            output.lines().last().unwrap_or("no output")
        ))),
        Err(_) => Err(BootError::TimedOut),
    }
}

/// Measures the frequency of the time stamp counter. The frequency in `/proc/cpuinfo` varies with the load.
fn tsc_khz() -> u64 {
    // A sample is exact unless the thread was preempted while taking it, so take the quickest of several.
    let sample = || {
        let samples = (0..16).map(|_| {
            let time = Instant::now();
            let ticks = sandkeeper_ioctls::timestamp_counter();
            (time.elapsed(), time, ticks)
        });
        samples.min().map_or((Instant::now(), 0), |(_, time, ticks)| (time, ticks))
    };
    let (start, first) = sample();
    thread::sleep(Duration::from_millis(20));
    let (end, last) = sample();
    (u128::from(last.wrapping_sub(first)) * 1_000_000 / (end - start).as_nanos().max(1)) as u64
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn a_cpu_without_virtualization_is_not_tried() {
        let reason = obstacle("vendor_id\t: A\nflags\t\t: fpu svm_lock hypervisor\n").unwrap();
        assert!(reason.contains("no hardware virtualization"), "{reason}");
    }

    #[test]
    fn the_choice_is_obeyed_and_a_timeout_is_not_cached() {
        let cache = tempfile::tempdir().unwrap();
        let run = |choice: &str, obstacle: Option<&str>, booted: Result<(), BootError>| {
            let machine = crate::qemu::tests::machine("7.2.22", None, 1);
            let probe = Probe { boot_id: "1".to_owned(), obstacle: obstacle.map(Into::into), machine };
            let chosen = choose(choice.parse().unwrap(), probe, cache.path(), |_| booted);
            chosen.map_or_else(|error| error.to_string(), |machine| machine.accelerator().name().to_owned())
        };
        let crash = || BootError::Failed("a crash".to_owned());
        assert_eq!(run("auto", None, Err(BootError::TimedOut)), "tcg");
        assert_eq!(run("kvm", None, Err(BootError::TimedOut)), "kvm");
        assert_eq!(run("tcg", None, Ok(())), "tcg");
        assert!(run("kvm", None, Err(crash())).starts_with("cannot use KVM: a crash;"));
        assert!(run("kvm", Some("no device"), Ok(())).starts_with("cannot use KVM: no device;"));
        assert!(!cache.path().join(CACHE_FILE).exists());

        assert_eq!(run("auto", None, Err(crash())), "tcg");
        assert_eq!(run("auto", None, Ok(())), "tcg", "a failure is cached");
        assert_eq!(run("kvm", None, Ok(())), "kvm");
        assert_eq!(run("auto", None, Err(crash())), "kvm", "a success is cached");
    }

    #[test]
    #[ignore = "needs QEMU"]
    fn the_probe_is_cached_and_tells_a_boot_from_a_failure_and_a_timeout() {
        let path = |name| env::var_os(name).map(PathBuf::from);
        let qemu = Qemu::find(path("SANDKEEPER_TEST_QEMU").as_deref()).unwrap();
        let kernel = crate::boot::Kernel::find(path("SANDKEEPER_TEST_KERNEL").as_deref()).unwrap();
        let kernel = kernel.path();
        let missing = Path::new("/nonexistent/vmlinuz");
        let cache = tempfile::tempdir().unwrap();
        let machine = qemu.probe(kernel, cache.path()).unwrap();
        assert_eq!(qemu.probe(missing, cache.path()).unwrap(), machine);

        boot(&machine, kernel, Duration::from_secs(120)).unwrap();
        let failure = boot(&machine, missing, Duration::from_secs(120)).unwrap_err();
        assert!(
            matches!(&failure, BootError::Failed(reason) if reason.contains("/nonexistent/vmlinuz")),
            "{failure:?}"
        );
        assert_eq!(boot(&machine, kernel, Duration::ZERO), Err(BootError::TimedOut));
    }
}
