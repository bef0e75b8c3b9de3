//! Finds out whether KVM works. `/dev/kvm` may open on a host whose guests crash or run very slowly, so the probe boots
//! a kernel.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{Accelerator, Arguments, CpuLevel, Error, MIB, Machine, Qemu};

/// KVM needs well under a second, and TCG about three.
const BOOT_TIMEOUT: Duration = Duration::from_secs(10);
/// What a kernel without a root file system prints when it has booted.
const BOOTED: &str = "Unable to mount root fs";
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;
const CACHE_FILE: &str = "qemu-probe.json";

#[derive(Serialize, Deserialize)]
struct Cached {
    boot_id: String,
    /// Why KVM could not even be tried. Loading its module or changing permissions invalidates the cache.
    obstacle: Option<String>,
    machine: Machine,
}

impl Qemu {
    /// Chooses KVM if `kernel` boots with it, and TCG otherwise. The result is kept in `cache_directory` until the host
    /// reboots or QEMU changes. The machine has the highest CPU level that its accelerator supports. Blocks for up to 10
    /// seconds.
    pub fn probe(&self, kernel: &Path, cache_directory: &Path) -> Result<Machine, Error> {
        let read = |path: &str| fs::read_to_string(path).map_err(Error::file(Path::new(path)));
        let (boot_id, cpuinfo) = (read("/proc/sys/kernel/random/boot_id")?, read("/proc/cpuinfo")?);
        let obstacle = obstacle(&cpuinfo);
        let at_highest_level = |machine: Machine| {
            let cpu_level = match machine.accelerator() {
                Accelerator::Kvm => CpuLevel::of_host(field(&cpuinfo, "flags")),
                // TCG emulates AVX2 since QEMU 7.2.
                Accelerator::Tcg => CpuLevel::V3,
            };
            Machine { cpu_level, ..machine }
        };
        let cache = cache_directory.join(CACHE_FILE);
        let cached = fs::read(&cache).ok().and_then(|bytes| serde_json::from_slice::<Cached>(&bytes).ok());
        if let Some(cached) = cached
            && (&cached.boot_id, &cached.obstacle, &cached.machine.qemu) == (&boot_id, &obstacle, self)
        {
            return Ok(at_highest_level(cached.machine));
        }
        let vendor = field(&cpuinfo, "vendor_id").chars().filter(char::is_ascii_alphanumeric).collect();
        let mut machine = Machine {
            qemu: self.clone(),
            no_kvm_reason: None,
            cpu_vendor: vendor,
            tsc_khz: tsc_khz(),
            cpu_level: CpuLevel::V2,
        };
        machine.no_kvm_reason = obstacle.clone().or_else(|| boot(&machine, kernel, BOOT_TIMEOUT).err());
        let cached = Cached { boot_id, obstacle, machine };
        // A torn file does not parse, and then the probe runs again.
        let write = || -> io::Result<()> {
            fs::create_dir_all(cache_directory)?;
            fs::write(&cache, serde_json::to_vec(&cached)?)
        };
        write().map_err(Error::file(&cache))?;
        Ok(at_highest_level(cached.machine))
    }
}

fn field<'a>(cpuinfo: &'a str, name: &str) -> &'a str {
    let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map_or("", |(_, value)| value)
}

/// What rules out KVM without a boot.
fn obstacle(cpuinfo: &str) -> Option<String> {
    if !field(cpuinfo, "flags").split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        return Some("the CPU has no hardware virtualization (vmx or svm)".to_owned());
    }
    let device = File::options().read(true).write(true).open("/dev/kvm");
    device.err().map(|error| format!("cannot open /dev/kvm: {error}"))
}

/// Boots `kernel` without a root file system.
fn boot(machine: &Machine, kernel: &Path, timeout: Duration) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot start a test guest: {error}");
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
        Ok(output) => Err(format!("a test guest failed: {}", output.lines().last().unwrap_or("no output"))),
        Err(_) => Err(format!("a test guest did not boot within {timeout:?}")),
    }
}

/// Measures the frequency of the time stamp counter. The frequency in `/proc/cpuinfo` varies with the load.
fn tsc_khz() -> u64 {
    // A sample is exact unless the thread was preempted while taking it, so take the quickest of several.
    let sample = || {
        let samples = (0..16).map(|_| {
            let (time, ticks) = (Instant::now(), sandkeeper_ioctls::timestamp_counter());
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
    #[ignore = "needs QEMU"]
    fn the_probe_is_cached_and_tells_a_boot_from_a_failure_and_a_timeout() {
        let path = |name| env::var_os(name).map(PathBuf::from);
        let qemu = Qemu::find(path("SANDKEEPER_TEST_QEMU").as_deref()).unwrap();
        let kernel = crate::boot::Kernel::find(path("SANDKEEPER_TEST_KERNEL").as_deref()).unwrap();
        let (kernel, missing) = (kernel.path(), Path::new("/nonexistent/vmlinuz"));
        let cache = tempfile::tempdir().unwrap();
        let machine = qemu.probe(kernel, cache.path()).unwrap();
        assert_eq!(qemu.probe(missing, cache.path()).unwrap(), machine);

        boot(&machine, kernel, Duration::from_secs(120)).unwrap();
        let failure = boot(&machine, missing, Duration::from_secs(120)).unwrap_err();
        assert!(failure.contains("/nonexistent/vmlinuz"), "{failure}");
        assert!(boot(&machine, kernel, Duration::ZERO).unwrap_err().contains("did not boot within"));
    }
}
