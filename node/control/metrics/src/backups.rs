//! The metrics of scheduled backups.

use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use sandkeeper_system::unix_time;

#[derive(Default)]
pub struct BackupMetrics {
    pub interval: Gauge<f64, AtomicU64>,
    pub failures: Counter,
    last_success: Gauge,
}

impl BackupMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        to.register(
            "backup_interval_seconds",
            "Interval between scheduled backups; 0 if this node would take none",
            self.interval.clone(),
        );
        to.register("backup_failures", "Attempts at a scheduled backup that failed", self.failures.clone());
        to.register(
            "backup_last_success_timestamp_seconds",
            "Unix time of the newest scheduled backup that this node has seen as leader; 0 if none",
            self.last_success.clone(),
        );
    }

    pub fn succeeded_at(&self, time: SystemTime) {
        self.last_success.set(unix_time::since_epoch(time).as_secs().cast_signed());
    }
}
