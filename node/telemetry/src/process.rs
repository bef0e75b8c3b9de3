//! The `process_*` metrics, with the names that Prometheus client libraries use, and the machine's clock.

use std::fmt;

use procfs::process::{LimitValue, Process};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use sandkeeper_system::unix_time;

/// Reads `/proc/self` at each scrape. It leaves out what it cannot read.
#[derive(Debug)]
pub(crate) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Ok(process) = Process::myself() else { return Ok(()) };
        let Ok(stat) = process.stat() else { return Ok(()) };
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let cpu = ConstCounter::new(seconds(stat.utime + stat.stime));
        let help = "User and system CPU time";
        cpu.encode(encoder.encode_descriptor("process_cpu_seconds", help, None, cpu.metric_type())?)?;

        let started = procfs::boot_time_secs().ok().map(|boot| boot as f64 + seconds(stat.starttime));
        let resident = stat.rss * procfs::page_size();
        let open_files = process.fd_count().ok().map(|count| count as f64);
        let max_files = process.limits().ok().and_then(|limits| match limits.max_open_files.soft_limit {
            LimitValue::Value(limit) => Some(limit as f64),
            LimitValue::Unlimited => None,
        });
        let now = unix_time::now().as_secs_f64();
        for (name, help, value) in [
            ("sandkeeper_wall_clock_seconds", "Unix time by this machine's clock", Some(now)),
            ("process_start_time_seconds", "Unix time at which the process started", started),
            ("process_resident_memory_bytes", "Resident memory", Some(resident as f64)),
            ("process_virtual_memory_bytes", "Virtual memory", Some(stat.vsize as f64)),
            ("process_threads", "Operating system threads", Some(stat.num_threads as f64)),
            ("process_open_fds", "Open file descriptors", open_files),
            ("process_max_fds", "Limit on open file descriptors", max_files),
        ] {
            let Some(gauge) = value.map(ConstGauge::new) else { continue };
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}
